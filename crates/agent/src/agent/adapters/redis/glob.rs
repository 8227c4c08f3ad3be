//! Redis' patterns for keys and channels.

use crate::agent::error::{Error, Result};

pub(super) const PATTERN_MAX_BYTES: usize = 512;

pub(super) fn check_length(name: &str) -> Result<()> {
    if name.len() > PATTERN_MAX_BYTES {
        return Err(Error::Invalid(format!(
            "channel or pattern too long: at most {PATTERN_MAX_BYTES} bytes are allowed"
        )));
    }
    Ok(())
}

/// Returns true if `text` matches a glob pattern. Supports `*`, `?`, `[a-z]`, `[^a]` and `\` escapes.
pub fn matches_glob(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.as_bytes(), text.as_bytes());
    // Backtracking to the most recent `*` is enough, which keeps the running time polynomial.
    let mut last_star = None;
    loop {
        match (pattern, text) {
            ([], []) => return true,
            ([b'*', rest @ ..], _) => (pattern, last_star) = (rest, Some((rest, text))),
            (_, [byte, remaining @ ..]) if let Some(rest) = match_byte(pattern, *byte) => {
                (pattern, text) = (rest, remaining);
            }
            _ => match last_star {
                Some((rest, [_, remaining @ ..])) => {
                    (pattern, text, last_star) = (rest, remaining, Some((rest, remaining)));
                }
                _ => return false,
            },
        }
    }
}

/// Returns the rest of the pattern if its first element matches the byte.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [b'?', rest @ ..] => Some(rest),
        [b'[', rest @ ..] if let Some(end) = rest.iter().position(|byte| *byte == b']') => {
            let negated = rest[..end].strip_prefix(b"^");
            let class = negated.unwrap_or(&rest[..end]);
            (class_contains(class, byte) != negated.is_some()).then_some(&rest[end + 1..])
        }
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
        [] => None,
    }
}

/// Returns true if a character class without its brackets, such as `a-z_`, contains `byte`.
fn class_contains(mut class: &[u8], byte: u8) -> bool {
    loop {
        let (first, last, rest) = match class {
            [first, b'-', last, rest @ ..] => (first, last, rest),
            [single, rest @ ..] => (single, single, rest),
            [] => return false,
        };
        if (first.min(last)..=first.max(last)).contains(&&byte) {
            return true;
        }
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_as_in_redis() {
        for pattern in ["*", "a:b:c", "a:*", "*:c", "a*b*c*", "?:[a-c]:[^x]", r"a\:b:c"] {
            assert!(matches_glob(pattern, "a:b:c"), "{pattern}");
        }
        for pattern in ["", "a:b", "a:b:c?", "*b", "a:[^b]:c", r"a:b:\*", "[a"] {
            assert!(!matches_glob(pattern, "a:b:c"), "{pattern}");
        }
    }

    #[test]
    fn range_does_not_contain_its_dash() {
        assert!(!matches_glob("[a-z]", "-") && matches_glob("[^a-z]", "-") && matches_glob("[-a]", "-"));
        assert!(!matches_glob("[a-c-e]", "d") && matches_glob("[z-a]", "d"));
    }
}
