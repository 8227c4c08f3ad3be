//! Parsers for the values that people type. Flags, environment variables, TOML, URLs and JSON share them, so a value is
//! spelled the same way everywhere. Durations are in [`crate::time`].

pub mod address;
pub mod boolean;
pub mod text_file;
