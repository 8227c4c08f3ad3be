//! Decides what the probes of a check may reach, from who has registered it.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use tokio_util::task::AbortOnDropHandle;

use super::check::Check;
use crate::{
    agent::{anonymous::Anonymous, config::Config},
    health_check::{Credentials, Dialer, Health, HealthCheck, Reach},
};

pub(in crate::agent) struct Dialers {
    own_host: String,
    local: Arc<Prober>,
    remote: Arc<Prober>,
    _reload_task: Option<AbortOnDropHandle<Infallible>>,
}

/// Runs the probes for one kind of caller.
pub(super) enum Prober {
    Local(Dialer),
    Remote {
        anonymous: Anonymous,
        while_open: Dialer,
        while_closed: Dialer,
    },
}

impl Prober {
    /// Like Consul, doesn't damp a check that flaps.
    pub(super) async fn run(&self, check: &HealthCheck, mut on_change: impl FnMut(&Health)) -> Infallible {
        let (anonymous, while_open, while_closed) = match self {
            Self::Local(dialer) => return check.run_with(dialer, false, on_change).await,
            Self::Remote {
                anonymous,
                while_open,
                while_closed,
            } => (anonymous, while_open, while_closed),
        };
        loop {
            let is_closed = anonymous.wait_for_answer().await.is_closed();
            let dialer = if is_closed { while_closed } else { while_open };
            tokio::select! {
                never = check.run_with(dialer, false, &mut on_change) => return never,
                _ = anonymous.wait_for(|level| level.is_closed() != is_closed) => {}
            }
        }
    }
}

impl Dialers {
    /// Takes the addresses that the agent's ports are bound to.
    pub(in crate::agent) fn new(
        config: &Config,
        listeners: Vec<SocketAddr>,
        credentials: Option<Arc<Credentials>>,
    ) -> Self {
        let dialer = |reach| Dialer::new(reach, credentials.clone());
        let local = Arc::new(Prober::Local(dialer(Reach::Anywhere)));
        let remote = Arc::new(Prober::Remote {
            anonymous: config.policy.anonymous.clone(),
            while_open: dialer(Reach::NoWritesTo(listeners)),
            while_closed: dialer(Reach::OtherHosts),
        });
        let reload = credentials.map(Credentials::reload_periodically);
        Self {
            own_host: config.name.clone(),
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
            check.start_probes(if is_remote { &self.remote } else { &self.local });
        }
    }
}
