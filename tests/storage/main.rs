//! Tests storage on a real disk: acknowledged writes survive, corruption is detected, and I/O errors stop the store.
#![cfg(feature = "server")]

// `cfg(test)` tells clippy that helper functions in here are tests too.
#[cfg(test)]
mod damage;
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
