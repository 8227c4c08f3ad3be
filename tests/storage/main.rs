//! Tests storage on a real disk: acknowledged writes survive, corruption is detected, and I/O errors stop the store.
#![cfg(feature = "server")]

// `cfg(test)` makes clippy treat the helper functions in these modules as test code.
#[cfg(test)]
mod corruption;
#[cfg(test)]
mod directory;
#[cfg(test)]
mod failure;
#[cfg(test)]
mod log;
#[cfg(test)]
mod snapshot;
#[cfg(test)]
mod support;
