//! Tokens, and the grants that say what their holders may do.

use std::fmt;

use sha2::{Digest as _, Sha256};

use super::{KeyRange, Namespace, ServiceName, TokenName};

/// A level of access. Each role includes the permissions of the roles listed before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Read,
    Write,
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "administer",
        })
    }
}

/// A pattern that matches either an exact name or all names with a given prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Pattern {
    Exact(String),
    Prefix(String),
}

impl Pattern {
    pub const ALL: Self = Self::Prefix(String::new());

    pub fn parse(text: &str) -> Result<Self, String> {
        let (name, is_prefix) = text.strip_suffix('*').map_or((text, false), |prefix| (prefix, true));
        match (name, is_prefix) {
            _ if name.contains('*') => Err("may have '*' only at the end".into()),
            ("", false) => Err("must not be empty".into()),
            (name, false) => Ok(Self::Exact(name.into())),
            (prefix, true) => Ok(Self::Prefix(prefix.into())),
        }
    }

    pub fn matches(&self, name: &[u8]) -> bool {
        match self {
            Self::Exact(exact) => name == exact.as_bytes(),
            Self::Prefix(prefix) => name.starts_with(prefix.as_bytes()),
        }
    }

    /// Returns true if the pattern matches all keys of the range.
    pub fn covers_range(&self, range: &KeyRange) -> bool {
        let ends_within = || match self {
            Self::Exact(key) => range.end.strip_prefix(key.as_bytes()) == Some(&[0]),
            Self::Prefix(prefix) if prefix.is_empty() => true,
            Self::Prefix(prefix) => {
                range.end != KeyRange::UNBOUNDED && range.end <= KeyRange::with_prefix(prefix.as_bytes()).end
            }
        };
        self.matches(&range.start) && (range.is_single_key() || ends_within())
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => f.write_str(name),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

/// All services, or some services of one namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ServicePattern {
    All,
    Within(Namespace, Pattern),
}

impl ServicePattern {
    /// Parses `*` or `[NAMESPACE/]PATTERN`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (namespace, services) = match text.split_once('/') {
            _ if text == "*" => return Ok(Self::All),
            Some((namespace, services)) => (Namespace::parse(namespace), services),
            None => (Ok(Namespace::default()), text),
        };
        let namespace = namespace.map_err(|error| format!("has an invalid namespace: it {error}"))?;
        let services = Pattern::parse(services)?;
        let example = match &services {
            Pattern::Exact(name) => ServiceName::parse(name),
            Pattern::Prefix(prefix) => ServiceName::parse(&format!("{prefix}0")),
        };
        example.map_err(|error| format!("has an invalid service: it {error}"))?;
        Ok(Self::Within(namespace, services))
    }

    /// Returns true if the pattern matches `service`. If `namespace` is `None`, the pattern must match the service in
    /// every namespace.
    pub fn covers_service(&self, namespace: Option<&Namespace>, service: &ServiceName) -> bool {
        match self {
            Self::All => true,
            Self::Within(own, services) => namespace == Some(own) && services.matches(service.as_str().as_bytes()),
        }
    }

    /// Like [`Self::covers_service`], for all services whose names start with `prefix`.
    pub fn covers_prefix(&self, namespace: Option<&Namespace>, prefix: &str) -> bool {
        match self {
            Self::All => true,
            Self::Within(own, Pattern::Prefix(own_prefix)) => namespace == Some(own) && prefix.starts_with(own_prefix),
            Self::Within(_, Pattern::Exact(_)) => false,
        }
    }
}

impl fmt::Display for ServicePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("*"),
            Self::Within(namespace, services) => write!(f, "{namespace}/{services}"),
        }
    }
}

/// A permission. The `Services` and `Keys` variants never contain [`Role::Admin`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grant {
    Services(Role, ServicePattern),
    Keys(Role, Pattern),
    Admin,
    /// Allows saving backups, and covers no service or key.
    Backups,
}

impl Grant {
    pub fn role(&self) -> Role {
        match self {
            Self::Services(role, _) | Self::Keys(role, _) => *role,
            Self::Admin => Role::Admin,
            Self::Backups => Role::Read,
        }
    }

    /// Returns the grants that give a caller `role` on all services and keys.
    pub fn for_everything(role: Role) -> &'static [Self] {
        static READ: [Grant; 2] = [
            Grant::Services(Role::Read, ServicePattern::All),
            Grant::Keys(Role::Read, Pattern::ALL),
        ];
        static WRITE: [Grant; 2] = [
            Grant::Services(Role::Write, ServicePattern::All),
            Grant::Keys(Role::Write, Pattern::ALL),
        ];
        static ADMIN: [Grant; 1] = [Grant::Admin];
        match role {
            Role::Read => &READ,
            Role::Write => &WRITE,
            Role::Admin => &ADMIN,
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Services(role, pattern) => write!(f, "{role} {pattern}"),
            Self::Keys(role, pattern) => write!(f, "{role} keys {pattern}"),
            Self::Admin => f.write_str("admin"),
            Self::Backups => f.write_str("backups"),
        }
    }
}

/// The SHA-256 hash of a token's secret. Secrets have 256 random bits, so they need no salt and no slow hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecretHash(pub [u8; 32]);

impl SecretHash {
    pub fn of(secret: &[u8]) -> Self {
        Self(Sha256::digest(secret).into())
    }
}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash(..)")
    }
}

/// Identifies the token that owns a lease. The value is derived from the token's secret, so a new token with the same
/// name doesn't inherit the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseOwner(pub u64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub name: TokenName,
    pub secret_hash: SecretHash,
    pub grants: Vec<Grant>,
    /// The creation time in Unix milliseconds, according to the leader's wall clock.
    pub created_at_ms: u64,
    /// The lifetime, or `None` if the token never expires.
    pub valid_for_ms: Option<u64>,
}

impl Token {
    /// The prefix of all generated secrets, which makes them recognizable to people and to secret scanners.
    pub const SECRET_PREFIX: &str = "roster_";

    pub fn format_secret(name: &TokenName, random: [u8; 32]) -> String {
        let digits = hex::encode(random);
        format!("{}{name}_{digits}", Self::SECRET_PREFIX)
    }

    /// Returns the Unix time in milliseconds from which the token is refused.
    pub fn expires_at_ms(&self) -> Option<u64> {
        Some(self.created_at_ms.saturating_add(self.valid_for_ms?))
    }

    pub fn is_expired_at(&self, wall_ms: u64) -> bool {
        self.expires_at_ms().is_some_and(|end| end <= wall_ms)
    }

    pub fn as_lease_owner(&self) -> LeaseOwner {
        let start = self.secret_hash.0.first_chunk().expect("the hash has 32 bytes");
        LeaseOwner(u64::from_be_bytes(*start))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn service_patterns_are_parsed_and_normalized() {
        let valid = [
            ("*", "*"),
            ("web", "default/web"),
            ("w*", "default/w*"),
            ("a/b-*", "a/b-*"),
        ];
        for (text, expected) in valid {
            assert_eq!(ServicePattern::parse(text).unwrap().to_string(), expected);
        }
        for text in ["", "/", "a/", "*/web", "a/*b", "a/b/c", "a/-*", "a/b-", "**", "a b"] {
            assert!(ServicePattern::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn service_pattern_covers_nothing_wider_than_itself() {
        let [prod, other] = ["prod", "prod2"].map(|name| Namespace::parse(name).unwrap());
        let [exact, prefix] = ["prod/pay", "prod/pay*"].map(|text| ServicePattern::parse(text).unwrap());
        let payroll = ServiceName::parse("payroll").unwrap();
        assert!(prefix.covers_service(Some(&prod), &payroll) && prefix.covers_prefix(Some(&prod), "pay"));
        assert!(!exact.covers_service(Some(&prod), &payroll) && !exact.covers_prefix(Some(&prod), "pay"));
        assert!(!prefix.covers_service(Some(&other), &payroll) && !prefix.covers_service(None, &payroll));
        assert!(!prefix.covers_prefix(Some(&prod), "pa") && !prefix.covers_prefix(None, "pay"));
    }

    #[test]
    fn key_pattern_covers_its_own_prefix_range() {
        let pattern = Pattern::parse("app/*").unwrap();
        assert!(pattern.covers_range(&KeyRange::with_prefix(b"app/")));
        assert!(pattern.covers_range(&KeyRange::with_prefix(b"app/\xff")));
        assert!(!pattern.covers_range(&KeyRange::with_prefix(b"app")));
        assert!(!pattern.covers_range(&KeyRange::new(b"app/", KeyRange::UNBOUNDED)));
        assert!(Pattern::ALL.covers_range(&KeyRange::with_prefix(b"")));
    }

    proptest! {
        #[test]
        fn covered_range_has_only_matching_keys(
            pattern in "[ab]{1,2}\\*?",
            [start, end, key] in [(); 3].map(|()| vec(prop::sample::select(&b"\0abc\xff"[..]), 0..4)),
        ) {
            let (pattern, range) = (Pattern::parse(&pattern).unwrap(), KeyRange::new(&start, &end));
            for key in [key.clone(), [start, key].concat()] {
                prop_assert!(!(pattern.covers_range(&range) && range.contains(&key)) || pattern.matches(&key));
            }
        }
    }
}
