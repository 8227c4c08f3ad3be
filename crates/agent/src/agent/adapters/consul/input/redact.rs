//! Removes credentials from the output of a check that another program has run. Consul quotes the check's URL there,
//! and every reader of the service would see it.

use std::{borrow::Cow, sync::LazyLock};

use regex_lite::Regex;

/// Removes the user and the password of each URL.
pub(super) fn without_users(output: &str) -> Cow<'_, str> {
    static USER: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"://[^\s"/?#]*@"#).expect("the pattern is valid"));
    USER.replace_all(output, "://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_users_of_urls_are_removed() {
        for (output, expected) in [
            ("HTTP GET http://u:p@ss@h:1/a: 200", "HTTP GET http://h:1/a: 200"),
            (r#"Get "https://key@h": EOF"#, r#"Get "https://h": EOF"#),
            ("http://h/@a down? ask a@b", "http://h/@a down? ask a@b"),
        ] {
            assert_eq!(without_users(output), expected);
        }
    }
}
