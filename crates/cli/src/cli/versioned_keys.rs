//! The syntax of the cluster setting `versioned-keys`.

use roster_api::{limits::VERSIONED_PREFIX_DEFAULT, v1};

pub(super) const SETTING: &str = "versioned-keys";
const OFF: &str = "off";

/// Parses `off` or `PREFIX,…`. As in a grant, a prefix may end with `*`.
pub(super) fn parse(text: &str) -> Result<v1::KeyPrefixes, String> {
    if text.trim().eq_ignore_ascii_case(OFF) {
        return Ok(v1::KeyPrefixes::default());
    }
    let parse_prefix = |item: &str| {
        let prefix = item.strip_suffix('*').unwrap_or(item);
        if item.is_empty() || item.eq_ignore_ascii_case(OFF) || prefix.contains('*') {
            return Err(format!(
                "invalid prefix {item:?}: expected a list such as config/,flags/, or * for all keys, or off"
            ));
        }
        Ok(prefix.to_owned())
    };
    let prefixes = text
        .split(',')
        .map(str::trim)
        .map(parse_prefix)
        .collect::<Result<_, _>>()?;
    Ok(v1::KeyPrefixes { prefixes })
}

pub(super) fn format(prefixes: &[String]) -> String {
    if prefixes.is_empty() {
        return OFF.into();
    }
    let items = prefixes.iter().map(|prefix| {
        let needs_star = prefix.is_empty() || prefix.eq_ignore_ascii_case(OFF);
        format!("{prefix}{}", if needs_star { "*" } else { "" })
    });
    Vec::from_iter(items).join(",")
}

/// Returns the prefixes of the setting, or its default.
pub(super) fn prefixes(settings: &v1::Settings) -> Vec<String> {
    match &settings.versioned_keys {
        Some(list) => list.prefixes.clone(),
        None => vec![VERSIONED_PREFIX_DEFAULT.into()],
    }
}

/// Returns a message if a change of the setting erases versions.
pub(super) fn describe_erasure(mut before: Vec<String>, after: &[String]) -> Option<String> {
    before.retain(|old| !after.iter().any(|new| old.starts_with(new)));
    let is_narrowed = after.iter().any(|new| before.iter().any(|old| new.starts_with(old)));
    let exception = if is_narrowed {
        ", except under the new prefixes"
    } else {
        ""
    };
    (!before.is_empty()).then(|| {
        let prefixes = format(&before);
        format!("this would erase the versions of the keys under {prefixes}{exception}; --force allows that")
    })
}
