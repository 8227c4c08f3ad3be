//! Compact strings, tags and metadata for records.
//!
//! Tags and metadata are stored as sorted slices, because most records have only a few entries. A `BTreeMap` would
//! allocate space for eleven elements even to store just one.

use std::ops::Deref;

/// A string that stores up to 15 bytes inline. Clones of longer strings share one allocation.
pub type Text = ecow::EcoString;

/// An immutable, sorted set of tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tags(Box<[Text]>);

impl Deref for Tags {
    type Target = [Text];

    fn deref(&self) -> &[Text] {
        &self.0
    }
}

impl<T: Into<Text>> FromIterator<T> for Tags {
    fn from_iter<I: IntoIterator<Item = T>>(tags: I) -> Self {
        let mut tags: Vec<Text> = tags.into_iter().map(T::into).collect();
        tags.sort_unstable();
        tags.dedup();
        Self(tags.into())
    }
}

/// An immutable map of metadata, sorted by key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata(Box<[(Text, Text)]>);

impl Metadata {
    pub fn get(&self, key: &str) -> Option<&Text> {
        let index = self.0.binary_search_by_key(&key, |(key, _)| key).ok()?;
        Some(&self.0[index].1)
    }
}

impl Deref for Metadata {
    type Target = [(Text, Text)];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K: Into<Text>, V: Into<Text>> FromIterator<(K, V)> for Metadata {
    /// Collects entries. If a key occurs several times, its last value wins.
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let entries = entries.into_iter().map(|(key, value)| (key.into(), value.into()));
        let mut entries: Vec<(Text, Text)> = entries.collect();
        // The last value of a duplicate key must win, but `dedup_by` keeps the first. Reverse the entries before the
        // stable sort, so that the last value comes first.
        entries.reverse();
        entries.sort_by(|(a, _), (b, _)| a.cmp(b));
        entries.dedup_by(|(a, _), (b, _)| a == b);
        Self(entries.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_sorted_and_unique() {
        assert_eq!(*Tags::from_iter(["b", "ä", "a", "b"]), ["a", "b", "ä"]);
    }

    #[test]
    fn last_value_of_a_metadata_key_wins() {
        let metadata = Metadata::from_iter([("b", "1"), ("a", "2"), ("b", "3")]);
        assert_eq!(*metadata, [("a".into(), "2".into()), ("b".into(), "3".into())]);
        assert_eq!(metadata.get("b").unwrap(), "3");
        assert_eq!(metadata.get("c"), None);
    }
}
