//! The names of release 9021821. See `docs/compatibility.md`.

use std::path::Path;

use roster_api::renamed;

use super::{Config, ConfigError, Settings};

impl Settings {
    renamed! {
        fn read(path: &Path) -> Result<Self, ConfigError> = Self::from_file;
        fn over(self: Self, fallback: Self) -> Self = Self::with_fallback;
        fn check(self: &Self) -> Result<Config, ConfigError> = Self::validate;
    }
}
