//! The names of release 9021821. See `docs/compatibility.md`.

use tracing_subscriber::EnvFilter;

use super::{install_subscriber, parse_filter};

fn parse(filter: Option<&str>) -> Result<EnvFilter, String> {
    let directives = filter.unwrap_or("info");
    parse_filter(directives).map_err(|error| format!("--log {directives}: {error}"))
}

/// Validates a log filter.
#[deprecated = "use the `tracing-subscriber` crate"]
pub fn check(filter: Option<&str>) -> Result<(), String> {
    parse(filter).map(drop)
}

/// Starts logging to stderr, without a buffer.
#[deprecated = "use the `tracing-subscriber` crate"]
pub fn start(filter: Option<&str>, json: bool) -> Result<(), String> {
    install_subscriber(parse(filter)?, json).map_err(|error| error.to_string())
}
