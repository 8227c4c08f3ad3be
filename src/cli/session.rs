//! The context in which commands run: a client, a namespace and the output.

use std::time::Duration;

use roster_client::{Client, Options};

use super::{arguments::GlobalArgs, output::Output};

/// The context in which one command runs.
pub(super) struct Session {
    pub(super) client: Client,
    /// The namespace given on the command line. `None` means `default`.
    pub(super) namespace: Option<String>,
    /// The timeout given on the command line.
    pub(super) timeout: Option<Duration>,
    pub(super) output: Output,
}

impl Session {
    pub(super) fn new(global: GlobalArgs, output: Output) -> Self {
        let defaults = Options::default();
        let options = Options {
            timeout: global.timeout.unwrap_or(defaults.timeout),
            // Users expect the first endpoint to be tried first.
            spread: false,
            ..defaults
        };
        Self {
            client: Client::new(global.endpoints, options),
            namespace: global.namespace,
            timeout: global.timeout,
            output,
        }
    }

    /// Returns the namespace for requests, where an empty string means `default`.
    pub(super) fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_default()
    }
}
