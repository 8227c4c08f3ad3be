//! Names of namespaces, services and instances.
//!
//! A name has 1 to 253 ASCII characters: letters, digits, `-`, `.` and `_`. It starts and ends with a letter or digit,
//! and is case-sensitive. An instance id may also contain `:`, so `10.0.0.7:8080` and most IPv6 addresses without
//! brackets are valid.

use std::{
    cmp::Ordering,
    fmt,
    str::FromStr,
    sync::{Arc, LazyLock},
};

use super::{Text, limits::NAME_MAX_BYTES};

/// The rule that an invalid name violates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text is empty.
    #[error("must not be empty")]
    Empty,
    /// The text is longer than [`NAME_MAX_BYTES`].
    #[error("is {0} bytes long; at most {NAME_MAX_BYTES} are allowed")]
    TooLong(usize),
    /// The text contains a character that isn't allowed.
    #[error("contains {0:?}; only letters, digits, '-', '.', '_' are allowed{1}")]
    InvalidCharacter(char, &'static str),
    /// The text starts or ends with something other than a letter or digit.
    #[error("must start and end with a letter or digit")]
    InvalidStartOrEnd,
}

fn validate(text: &str, allow_colon: bool) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > NAME_MAX_BYTES {
        return Err(NameError::TooLong(text.len()));
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_') || (allow_colon && c == ':');
    if let Some(c) = text.chars().find(|&c| !allowed(c)) {
        return Err(NameError::InvalidCharacter(
            c,
            if allow_colon { " (and ':' in an id)" } else { "" },
        ));
    }
    let is_alphanumeric = |b: Option<u8>| b.is_some_and(|b| b.is_ascii_alphanumeric());
    if is_alphanumeric(text.bytes().next()) && is_alphanumeric(text.bytes().last()) {
        Ok(())
    } else {
        Err(NameError::InvalidStartOrEnd)
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident($inner:ty), allow_colon: $allow_colon:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Hash)]
        pub struct $name($inner);

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// Parses a name.
            pub fn parse(text: &str) -> Result<Self, NameError> {
                validate(text, $allow_colon)?;
                Ok(Self(text.into()))
            }

            /// Returns the name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::parse(text)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name! {
    /// The name of a namespace. Services with the same name in different namespaces are unrelated.
    Namespace(Arc<str>), allow_colon: false
}
name! {
    /// The name of a service.
    ServiceName(Arc<str>), allow_colon: false
}
name! {
    /// The name of an instance within its service.
    InstanceId(Text), allow_colon: true
}

// Names are interned, so most comparisons can stop at pointer equality. `Arc` already has this fast path for `Eq`.
macro_rules! impl_ord_with_ptr_eq {
    ($name:ident) => {
        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                if Arc::ptr_eq(&self.0, &other.0) {
                    return Ordering::Equal;
                }
                self.0.cmp(&other.0)
            }
        }
    };
}

impl_ord_with_ptr_eq!(Namespace);
impl_ord_with_ptr_eq!(ServiceName);

impl Ord for InstanceId {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.as_str().cmp(other.0.as_str())
    }
}

impl Default for Namespace {
    /// Returns the namespace `default`, which applies if a request omits the namespace. All copies share one
    /// allocation, because most keys contain it.
    fn default() -> Self {
        static DEFAULT: LazyLock<Namespace> = LazyLock::new(|| Namespace("default".into()));
        DEFAULT.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_are_accepted() {
        for text in ["a", "helloworld.Greeter", "api-v2", "a_b", "0", &"x".repeat(253)] {
            assert!(ServiceName::parse(text).is_ok(), "{text}");
        }
        assert!(InstanceId::parse("10.0.0.7:8080").is_ok());
    }

    #[test]
    fn invalid_names_report_the_violated_rule() {
        assert_eq!(ServiceName::parse(""), Err(NameError::Empty));
        assert_eq!(ServiceName::parse(&"x".repeat(254)), Err(NameError::TooLong(254)));
        assert_eq!(ServiceName::parse("-a"), Err(NameError::InvalidStartOrEnd));
        assert_eq!(ServiceName::parse("a."), Err(NameError::InvalidStartOrEnd));
        for text in ["a/b", "a b", "a:b", "ä", "a\0b", "a\nb", "ａ"] {
            assert!(
                matches!(ServiceName::parse(text), Err(NameError::InvalidCharacter(..))),
                "{text:?}"
            );
        }
    }
}
