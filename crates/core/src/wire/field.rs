//! Validates the fields of messages, and collects all violations with their paths.
//!
//! A method of [`Validator`] takes a field and its [`Path`]. It returns the validated value, or it records a violation
//! and returns `None`. Paths are built on the stack and only formatted for violations, so a valid request allocates no
//! path strings.

use std::{fmt, net::IpAddr};

use roster_api::input::address::{is_wildcard, normalize_host};

use super::{ApiError, Reason};
use crate::model::{LeaseId, limits::ADDRESS_MAX_BYTES};

/// The maximum number of violations that an error lists. Further violations are counted but not listed.
pub const VIOLATIONS_MAX: usize = 32;
/// The limit on the total size of the field violations listed in one error. Violations are sent in an HTTP/2 trailer,
/// and some gRPC libraries limit trailers to 8 KiB.
pub const VIOLATIONS_MAX_BYTES: usize = 4 << 10;
/// The maximum length of a request value that is quoted in an error message.
const QUOTE_MAX_CHARS: usize = 64;

/// The path of a field in a request, such as `instance.ports[2].number`.
#[derive(Clone, Copy, Debug)]
pub enum Path<'a> {
    /// The message itself.
    Root,
    Field(&'a Path<'a>, &'a str),
    Item(&'a Path<'a>, usize),
    Entry(&'a Path<'a>, &'a str),
}

impl<'a> Path<'a> {
    pub fn field(&'a self, name: &'a str) -> Self {
        Self::Field(self, name)
    }

    pub fn item(&'a self, index: usize) -> Self {
        Self::Item(self, index)
    }

    pub fn entry(&'a self, key: &'a str) -> Self {
        Self::Entry(self, key)
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Field(Path::Root, name) => f.write_str(name),
            Self::Field(parent, name) => write!(f, "{parent}.{name}"),
            Self::Item(parent, index) => write!(f, "{parent}[{index}]"),
            Self::Entry(parent, key) => write!(f, "{parent}[{}]", quote(key)),
        }
    }
}

/// Quotes, escapes and truncates client-supplied text for an error message.
pub(super) fn quote(text: &str) -> String {
    let mut truncated: String = text.chars().take(QUOTE_MAX_CHARS).collect();
    if truncated.len() < text.len() {
        truncated.push('…');
    }
    format!("{truncated:?}")
}

/// An invalid field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub path: String,
    /// The reason why the field is invalid, such as "must not be empty".
    pub description: String,
}

/// The validation errors of one message. Never empty when returned as an error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldErrors {
    violations: Vec<Violation>,
    bytes: usize,
    omitted_count: usize,
}

impl FieldErrors {
    pub fn single(path: &Path<'_>, description: impl fmt::Display) -> Self {
        let mut errors = Self::default();
        errors.push(path, description);
        errors
    }

    /// Returns up to [`VIOLATIONS_MAX`] violations.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    fn push(&mut self, path: &Path<'_>, description: impl fmt::Display) {
        // Check the limit first, so that a request with a million invalid fields doesn't format a million violations.
        if self.violations.len() >= VIOLATIONS_MAX || self.bytes >= VIOLATIONS_MAX_BYTES {
            self.omitted_count += 1;
            return;
        }
        let violation = Violation {
            path: path.to_string(),
            description: description.to_string(),
        };
        self.bytes += violation.path.len() + violation.description.len();
        self.violations.push(violation);
    }
}

impl fmt::Display for FieldErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(first) = self.violations.first() else {
            return f.write_str("invalid field");
        };
        write!(f, "{}: {}", first.path, first.description)?;
        match self.violations.len() - 1 + self.omitted_count {
            0 => Ok(()),
            others => write!(f, " (and {others} more)"),
        }
    }
}

impl std::error::Error for FieldErrors {}

impl From<FieldErrors> for ApiError {
    /// Returns an INVALID_FIELD error. For a write, the caller must set the outcome.
    fn from(errors: FieldErrors) -> Self {
        let mut detail = Self::new(Reason::InvalidField, errors.to_string());
        let to_pair = |violation: &Violation| (violation.path.clone(), violation.description.clone());
        detail.violations = errors.violations().iter().map(to_pair).collect();
        detail
    }
}

/// Validates the fields of one message, and collects the violations.
#[derive(Debug, Default)]
pub(super) struct Validator {
    errors: FieldErrors,
    /// True if the API limits aren't enforced. See [`Self::run_without_api_limits`].
    skip_limits: bool,
}

impl Validator {
    /// Runs `validate`, and returns its value or the violations that it recorded.
    pub(super) fn run<T>(validate: impl FnOnce(&mut Self) -> Option<T>) -> Result<T, FieldErrors> {
        let mut validator = Self::default();
        let value = validate(&mut validator);
        value
            .filter(|_| validator.errors.violations.is_empty())
            .ok_or(validator.errors)
    }

    /// Like [`Self::run`], but for a message from the log, a snapshot or another node. Skips the API limits, because a
    /// release with higher limits may have accepted the message.
    pub(super) fn run_without_api_limits<T>(validate: impl FnOnce(&mut Self) -> Option<T>) -> Result<T, FieldErrors> {
        Self::run(|validator| {
            validator.skip_limits = true;
            validate(validator)
        })
    }

    pub(super) fn enforces_limits(&self) -> bool {
        !self.skip_limits
    }

    /// Runs `check` and records the violation that it returns, if any. Does nothing if the API limits are disabled.
    pub(super) fn enforce_limit<P: fmt::Display>(
        &mut self,
        path: &Path<'_>,
        check: impl FnOnce() -> Option<P>,
    ) -> Option<()> {
        match self.enforces_limits().then(check).flatten() {
            None => Some(()),
            Some(description) => self.reject(path, description),
        }
    }

    /// Records a violation.
    pub(super) fn reject<T>(&mut self, path: &Path<'_>, description: impl fmt::Display) -> Option<T> {
        self.errors.push(path, description);
        None
    }

    /// Returns the value if it is `Ok`. Otherwise, records the error as a violation at `path`.
    pub(super) fn ok_or_reject<T, E: fmt::Display>(&mut self, path: &Path<'_>, value: Result<T, E>) -> Option<T> {
        match value {
            Ok(value) => Some(value),
            Err(description) => self.reject(path, description),
        }
    }

    pub(super) fn required<T>(&mut self, path: &Path<'_>, value: Option<T>) -> Option<T> {
        self.ok_or_reject(path, value.ok_or("must be set"))
    }

    /// Validates that a number isn't negative.
    pub(super) fn non_negative(&mut self, path: &Path<'_>, value: i64) -> Option<u64> {
        self.ok_or_reject(
            path,
            u64::try_from(value).map_err(|_| format!("must not be negative, got {value}")),
        )
    }

    /// Validates a required lease id.
    pub(super) fn lease_id(&mut self, path: &Path<'_>, id: i64) -> Option<LeaseId> {
        match u64::try_from(id) {
            Ok(id) if id > 0 => Some(LeaseId(id)),
            _ => self.reject(path, format_args!("must be positive, got {id}")),
        }
    }

    /// Decodes an enum, rejecting values that this release doesn't know.
    pub(super) fn enum_value<E: TryFrom<i32>>(&mut self, path: &Path<'_>, value: i32) -> Option<E> {
        let known = E::try_from(value).map_err(|_| format!("has unknown value {value}"));
        self.ok_or_reject(path, known)
    }

    /// Validates the length and every element of a list. Returns `None` if any element is invalid.
    pub(super) fn list<T, U>(
        &mut self,
        path: &Path<'_>,
        items: Vec<T>,
        limit: usize,
        validate: impl Fn(&mut Self, &Path<'_>, T) -> Option<U>,
    ) -> Option<Vec<U>> {
        let count = items.len();
        self.check_max_len(path, count, limit)?;
        let mut valid = Vec::with_capacity(count);
        for (index, item) in items.into_iter().enumerate() {
            valid.extend(validate(self, &path.item(index), item));
        }
        (valid.len() == count).then_some(valid)
    }

    /// Validates a `bool` in a `oneof`, which must be true if set.
    pub(super) fn must_be_true(&mut self, path: &Path<'_>, value: bool) -> Option<()> {
        self.ok_or_reject(path, value.then_some(()).ok_or("must be true or omitted"))
    }

    pub(super) fn check_max_len(&mut self, path: &Path<'_>, count: usize, limit: usize) -> Option<()> {
        self.enforce_limit(path, || {
            (count > limit).then(|| format!("has {count} elements; at most {limit} are allowed"))
        })
    }

    /// Validates free text. It must not contain control characters, but may be empty.
    pub(super) fn text(&mut self, path: &Path<'_>, text: String, max_bytes: usize) -> Option<String> {
        self.enforce_limit(path, || text_violation(&text, max_bytes))?;
        Some(text)
    }

    pub(super) fn non_empty_text(&mut self, path: &Path<'_>, text: String, max_bytes: usize) -> Option<String> {
        if text.is_empty() {
            self.reject(path, "must not be empty")
        } else {
            self.text(path, text, max_bytes)
        }
    }

    /// Validates an IPv4 address, IPv6 address or host name. Normalizes a client's address, but never a replicated one.
    pub(super) fn address(&mut self, path: &Path<'_>, mut text: String) -> Option<String> {
        if self.enforces_limits() {
            normalize_address(&mut text);
        }
        self.enforce_limit(path, || address_violation(&text))?;
        Some(text)
    }
}

/// Applies [`normalize_host`] in place.
pub(super) fn normalize_address(address: &mut String) {
    let host = normalize_host(address);
    if host.len() != address.len() {
        *address = host.to_owned();
    }
}

pub(super) fn text_violation(text: &str, max_bytes: usize) -> Option<String> {
    if text.len() > max_bytes {
        return Some(format!("is {} bytes long; at most {max_bytes} are allowed", text.len()));
    }
    let control = text.chars().find(|c| c.is_control())?;
    Some(format!("contains the control character {control:?}"))
}

/// Returns the reason why an address is invalid, or `None` if it is valid. Host names follow RFC 1123, except that `_`
/// is allowed because container names use it.
pub fn address_violation(text: &str) -> Option<&'static str> {
    const INVALID_ADDRESS: &str = "must be an IPv4 address, an IPv6 address or a host name, without a scheme or port";
    if text.is_empty() {
        return Some("must not be empty");
    }
    if text.len() > ADDRESS_MAX_BYTES {
        return Some("is too long; at most 253 bytes are allowed");
    }
    if text.parse::<IpAddr>().is_ok() {
        return is_wildcard(text).then_some("must be an address that other hosts can connect to, not 0.0.0.0 or ::");
    }
    let is_valid_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // The last label of a host name can't consist of digits only: `10.0.0.256` is a mistyped IPv4 address.
    let last_is_number = text
        .rsplit('.')
        .next()
        .is_some_and(|label| label.bytes().all(|b| b.is_ascii_digit()));
    if text.split('.').all(is_valid_label) && !last_is_number {
        None
    } else {
        Some(INVALID_ADDRESS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_display_like_field_accesses() {
        let root = Path::Root;
        assert_eq!(
            root.field("instance")
                .field("ports")
                .item(2)
                .field("number")
                .to_string(),
            "instance.ports[2].number"
        );
        assert_eq!(root.field("metadata").entry("a\nb").to_string(), r#"metadata["a\nb"]"#);
        let long = "x".repeat(100);
        assert_eq!(
            root.field("m").entry(&long).to_string(),
            format!("m[\"{}…\"]", "x".repeat(64))
        );
    }

    #[test]
    fn address_must_be_ip_or_host_name() {
        for text in [
            "127.0.0.1",
            "::1",
            "2001:db8::7",
            "localhost",
            "node-1.example.org",
            "my_db",
            "a.b.c9",
            "9p.net",
        ] {
            assert_eq!(address_violation(text), None, "{text}");
        }
        let long_label = format!("{}.org", "x".repeat(64));
        let long = "a.".repeat(126) + "ab";
        for text in [
            "",
            " ",
            "1.2.3",
            "10.0.0.256",
            "10.0.0.1:80",
            "[::1]",
            "fe80::1%eth0",
            "a..b",
            ".a",
            "a.",
            "-a",
            "a-",
            "a/b",
            "http://a",
            "ä.de",
            "a\0",
            "a b",
            "1",
            &long_label,
            &long,
        ] {
            assert!(address_violation(text).is_some(), "{text:?}");
        }
    }

    #[test]
    fn violations_beyond_limit_are_omitted() {
        let errors = Validator::run::<()>(|validator| {
            for index in 0..10_000 {
                validator.reject::<()>(&Path::Root.field("tags").item(index), "is wrong");
            }
            None
        })
        .unwrap_err();
        assert_eq!(errors.violations().len(), VIOLATIONS_MAX);
        assert_eq!(errors.omitted_count, 10_000 - VIOLATIONS_MAX);
        assert_eq!(errors.to_string(), "tags[0]: is wrong (and 9999 more)");
    }
}
