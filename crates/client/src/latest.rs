//! A value that can be replaced while it is borrowed.

use std::{iter::successors, sync::OnceLock};

/// Keeps all earlier values, so it is only for those that seldom change, such as the host's address.
#[derive(Debug)]
pub struct Latest<T> {
    value: T,
    next: OnceLock<Box<Self>>,
}

impl<T> Latest<T> {
    /// Starts with `value`.
    pub fn new(value: T) -> Self {
        Self {
            value,
            next: OnceLock::new(),
        }
    }

    /// Returns the newest value.
    pub fn get(&self) -> &T {
        &self.last().value
    }

    /// Makes `value` the newest one.
    pub fn set(&self, value: T) {
        let mut link = Box::new(Self::new(value));
        while let Err(refused) = self.last().next.set(link) {
            link = refused;
        }
    }

    fn last(&self) -> &Self {
        successors(Some(self), |link| link.next.get().map(Box::as_ref))
            .last()
            .unwrap_or(self)
    }
}
