//! The names of release 9021821. See `docs/compatibility.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
};

use roster_api::renamed;

#[doc(hidden)]
pub use super::LeaseMode as Hold;
use super::{KeyParts, LeaseId, LogIndex, Metadata, NameError, Tags, Text};

renamed! {
    type Names = KeyParts;
}

impl LeaseId {
    renamed! {
        const FIRST_OF_CALLERS: Self = Self::FIRST_CALLER_CHOSEN;
    }
}

impl NameError {
    renamed! {
        const Edge: Self = Self::InvalidStartOrEnd;
    }
}

impl LogIndex {
    #[deprecated = "add 1 to the field"]
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Tags {
    renamed! {
        fn new() -> Self = Self::default;
    }

    #[deprecated = "collect a new value from an iterator"]
    pub fn insert(&mut self, tag: impl Into<Text>) -> bool {
        let count = self.len();
        self.extend([tag]);
        self.len() > count
    }

    #[deprecated = "collect a new value from an iterator"]
    pub fn remove(&mut self, tag: &str) -> bool {
        let count = self.len();
        *self = self.iter().filter(|other| other.as_str() != tag).cloned().collect();
        self.len() < count
    }

    #[deprecated = "collect a new value from an iterator"]
    pub fn retain(&mut self, mut keep: impl FnMut(&Text) -> bool) {
        *self = self.iter().filter(|tag| keep(tag)).cloned().collect();
    }
}

impl<T: Into<Text>> Extend<T> for Tags {
    fn extend<I: IntoIterator<Item = T>>(&mut self, tags: I) {
        *self = self.iter().cloned().chain(tags.into_iter().map(T::into)).collect();
    }
}

impl<T: Into<Text>, const N: usize> From<[T; N]> for Tags {
    fn from(tags: [T; N]) -> Self {
        Self::from_iter(tags)
    }
}

impl From<BTreeSet<String>> for Tags {
    fn from(tags: BTreeSet<String>) -> Self {
        Self::from_iter(tags)
    }
}

impl<'a> IntoIterator for &'a Tags {
    type Item = &'a Text;
    type IntoIter = slice::Iter<'a, Text>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl Metadata {
    renamed! {
        fn new() -> Self = Self::default;
    }

    #[deprecated = "collect a new value from an iterator"]
    pub fn insert(&mut self, key: impl Into<Text>, value: impl Into<Text>) -> Option<Text> {
        let key: Text = key.into();
        let previous = self.get(&key).cloned();
        self.extend([(key, value)]);
        previous
    }

    #[deprecated = "collect a new value from an iterator"]
    pub fn remove(&mut self, key: &str) -> Option<Text> {
        let previous = self.get(key).cloned();
        *self = self
            .iter()
            .filter(|(other, _)| other.as_str() != key)
            .cloned()
            .collect();
        previous
    }

    #[deprecated = "collect a new value from an iterator"]
    pub fn retain(&mut self, mut keep: impl FnMut(&Text, &Text) -> bool) {
        *self = self.iter().filter(|(key, value)| keep(key, value)).cloned().collect();
    }
}

impl<K: Into<Text>, V: Into<Text>> Extend<(K, V)> for Metadata {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        let added = Self::from_iter(entries);
        *self = self.iter().chain(added.iter()).cloned().collect();
    }
}

impl<K: Into<Text>, V: Into<Text>, const N: usize> From<[(K, V); N]> for Metadata {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl From<BTreeMap<String, String>> for Metadata {
    fn from(entries: BTreeMap<String, String>) -> Self {
        Self::from_iter(entries)
    }
}

impl From<&Metadata> for BTreeMap<String, String> {
    fn from(metadata: &Metadata) -> Self {
        metadata
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect()
    }
}

impl<'a> IntoIterator for &'a Metadata {
    type Item = &'a (Text, Text);
    type IntoIter = slice::Iter<'a, (Text, Text)>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
