//! The context in which commands run: a client, a namespace and the output.

use std::{process::ExitCode, time::Duration};

use roster_client::{Client, Options};

use super::{arguments::Global, output::Output};

/// The default time limit for a call.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The exit code of a command that didn't fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Exit(pub(super) u8);

impl Exit {
    pub(super) const DONE: Self = Self(0);
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.0)
    }
}

/// The context in which one command runs.
pub(super) struct Session {
    pub(super) client: Client,
    /// The namespace given on the command line. `None` means `default`.
    pub(super) namespace: Option<String>,
    /// The time limit given on the command line.
    pub(super) timeout: Option<Duration>,
    pub(super) output: Output,
}

impl Session {
    pub(super) fn new(global: &Global, output: Output) -> Self {
        let options = Options {
            timeout: global.timeout.unwrap_or(TIMEOUT),
            // Users expect the first endpoint to be tried first.
            spread: false,
            ..Options::default()
        };
        Self {
            client: Client::new(global.endpoints.clone(), options),
            namespace: global.namespace.clone(),
            timeout: global.timeout,
            output,
        }
    }

    /// Returns the namespace for requests, where an empty string means `default`.
    pub(super) fn namespace(&self) -> String {
        self.namespace.clone().unwrap_or_default()
    }
}
