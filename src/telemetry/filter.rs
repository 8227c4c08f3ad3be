//! Parses the value of `--log`.

use tracing_subscriber::{EnvFilter, filter::LevelFilter};

/// The default log filter, which suppresses noise from dependencies. For example, openraft warns about an unreachable
/// node many times per second, and h2 warns about every invalid frame from a client. openraft's management module is
/// silenced entirely. It logs an error for each interrupted membership change, even though Roster completes such changes
/// automatically. Roster reports the errors of rustls and kube itself, with their context.
const DEFAULT_FILTER: &str = "info,h2=error,hyper=error,tower=warn,openraft=error,openraft::raft::api::management=off,\
    rustls=off,kube=off";

/// The names that other programs use for the levels.
const LEVEL_ALIASES: [(&str, &str); 4] = [
    ("warning", "warn"),
    ("err", "error"),
    ("fatal", "error"),
    ("none", "off"),
];
/// The prefixes of the targets that log.
const TARGETS: [&str; 11] = [
    "roster", "audit", "openraft", "h2", "hyper", "tonic", "tower", "axum", "rustls", "tokio", "kube",
];

/// Returns the default filter, extended with directives such as `info,roster=debug`.
pub(crate) fn parse_filter(directives: &str) -> Result<EnvFilter, String> {
    let mut filter = DEFAULT_FILTER.to_owned();
    for directive in directives.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        filter.push(',');
        filter.push_str(&normalize(directive)?);
    }
    EnvFilter::try_new(filter).map_err(|error| error.to_string())
}

/// Resolves the alias of a level. Rejects a misspelled level, which `EnvFilter` would take for the name of a module.
fn normalize(directive: &str) -> Result<String, String> {
    let (target, level) = directive.split_at(directive.rfind('=').map_or(0, |index| index + 1));
    let alias = LEVEL_ALIASES
        .iter()
        .find(|(alias, _)| alias.eq_ignore_ascii_case(level));
    let level = alias.map_or(level, |(_, name)| name);
    let is_module = directive.contains([':', '[']) || TARGETS.iter().any(|name| directive.starts_with(name));
    if target.is_empty() && !is_module && level.parse::<LevelFilter>().is_err() {
        return Err(format!(
            "invalid level {level:?}: expected off, error, warn, info, debug or trace, or MODULE=LEVEL"
        ));
    }
    Ok(format!("{target}{level}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_are_resolved_and_modules_kept() {
        assert_eq!(normalize("WARNING").as_deref(), Ok("warn"));
        assert_eq!(normalize("roster::raft=warning").as_deref(), Ok("roster::raft=warn"));
        for directive in [
            "Debug",
            "roster",
            "audit",
            "h2",
            "other::module",
            "other=debug",
            "[call{a=b}]",
        ] {
            assert_eq!(normalize(directive).as_deref(), Ok(directive));
        }
    }

    #[test]
    fn misspelled_level_is_rejected() {
        assert!(parse_filter("info, roster=debug,").is_ok());
        assert!(parse_filter("verbose").unwrap_err().contains("invalid level"));
    }
}
