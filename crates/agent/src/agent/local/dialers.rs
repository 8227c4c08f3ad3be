//! Decides what the probes of a check may reach, from who has registered it.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use tokio_util::task::AbortOnDropHandle;

use super::check::Check;
use crate::{
    agent::config::Config,
    health_check::{Credentials, Dialer, Reach},
};

pub(in crate::agent) struct Dialers {
    own_host: String,
    is_damped: bool,
    local: Arc<Dialer>,
    remote: Arc<Dialer>,
    _reload_task: Option<AbortOnDropHandle<Infallible>>,
}

impl Dialers {
    /// Takes the addresses that the agent's ports are bound to.
    pub(in crate::agent) fn new(
        config: &Config,
        listeners: Vec<SocketAddr>,
        credentials: Option<Arc<Credentials>>,
    ) -> Self {
        let remote_reach = if config.policy.is_closed() {
            Reach::OtherHosts
        } else {
            Reach::NoWritesTo(listeners)
        };
        let dialer = |reach| Arc::new(Dialer::new(reach, credentials.clone()));
        let (local, remote) = (dialer(Reach::Anywhere), dialer(remote_reach));
        let reload = credentials.map(Credentials::reload_periodically);
        Self {
            own_host: config.name.clone(),
            is_damped: !config.consul_defaults,
            local,
            remote,
            _reload_task: reload.map(tokio::spawn).map(AbortOnDropHandle::new),
        }
    }

    /// Starts the probes of a host's checks, unless they are already running.
    pub(super) fn start_probes<'a>(&self, host: &str, checks: impl IntoIterator<Item = &'a Check>) {
        for check in checks {
            // For a check that an earlier release has saved, only the host tells.
            let is_remote = check.spec.is_remote || host != self.own_host;
            check.start_probes(if is_remote { &self.remote } else { &self.local }, self.is_damped);
        }
    }
}
