//! The arguments that select a key or a range of keys.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

use clap::Args;

use crate::{
    cli::{etcd::one_key, failure::Failure, lookalikes},
    model::KeyRange,
};

/// Selects one key, or all keys with a prefix.
#[derive(Args, Debug)]
pub(super) struct KeysArgs {
    /// The key, or a key prefix if --prefix is set
    pub(super) key: OsString,
    /// Select all keys that start with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// Take KEY as written, even a prefix that ends in *, or a missing key that is the directory of others
    #[arg(long)]
    pub(super) literal: bool,
}

impl KeysArgs {
    pub(super) fn check_prefix(&self) -> Result<(), Failure> {
        if self.prefix && !self.literal {
            lookalikes::check_prefix(self.key.as_bytes())?;
        }
        Ok(())
    }

    pub(super) fn keys(&self) -> Result<KeyRange, Failure> {
        self.check_prefix()?;
        if self.prefix {
            return Ok(KeyRange::with_prefix(self.key.as_bytes()));
        }
        nonempty_key(&self.key).map(one_key)
    }
}

pub(super) fn nonempty_key(key: &OsString) -> Result<&[u8], Failure> {
    if key.is_empty() {
        return Err(Failure::Usage("invalid key: must not be empty".into()));
    }
    Ok(key.as_bytes())
}
