//! Names of namespaces, services, instances, nodes and tokens.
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

/// The reason why a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("must not be empty")]
    Empty,
    #[error("is {0} bytes long; at most {NAME_MAX_BYTES} are allowed")]
    TooLong(usize),
    #[error("contains {0:?}; only ASCII letters, digits, '-', '.', '_' are allowed{1}")]
    InvalidCharacter(char, &'static str),
    #[error("must start and end with a letter or digit")]
    InvalidStartOrEnd,
}

fn validate(text: &str, also: &str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if text.len() > NAME_MAX_BYTES {
        return Err(NameError::TooLong(text.len()));
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_') || also.contains(c);
    if let Some(c) = text.chars().find(|&c| !allowed(c)) {
        let hint = match also {
            "" => "",
            ":" => " (and ':' in an id)",
            _ => " (and '@' and '+' in a token's name)",
        };
        return Err(NameError::InvalidCharacter(c, hint));
    }
    if !text.starts_with(char::is_alphanumeric) || !text.ends_with(char::is_alphanumeric) {
        return Err(NameError::InvalidStartOrEnd);
    }
    Ok(())
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident($inner:ty), also: $also:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Hash)]
        pub struct $name($inner);

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                // Fast path for interned names. `Arc` short-circuits on pointer equality for `Eq`, but not for `Ord`.
                if std::ptr::eq(self.as_str(), other.as_str()) {
                    return Ordering::Equal;
                }
                self.as_str().cmp(other.as_str())
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            pub fn parse(text: &str) -> Result<Self, NameError> {
                validate(text, $also)?;
                Ok(Self(text.into()))
            }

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
    Namespace(Arc<str>), also: ""
}
name! {
    ServiceName(Arc<str>), also: ""
}
name! {
    /// The name of an instance within its service.
    InstanceId(Text), also: ":"
}
name! {
    /// The name of a node, such as `n1`.
    NodeName(Arc<str>), also: ""
}

name! {
    /// The name of a token, which may be an e-mail address.
    TokenName(Arc<str>), also: "@+"
}

impl TokenName {
    /// Returns true for a name that the formats before 5 can't store.
    pub fn needs_fifth_format(&self) -> bool {
        self.as_str().contains(['@', '+'])
    }
}

impl Default for Namespace {
    /// Returns the `default` namespace, which is used if a request doesn't specify one. Most keys contain it, so all
    /// copies share one allocation.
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
