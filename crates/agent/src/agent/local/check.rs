//! The checks of a local service: probes that the agent runs, and TTL checks that the service updates.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use crate::health_check::{FLAPPING_REASON, Health, HealthCheck};

/// The status of a check. The variant names match Consul's. Only `Critical` takes an instance out of service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::agent) enum CheckStatus {
    Passing,
    Warning,
    #[default]
    Critical,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::agent) enum CheckKind {
    Probe(HealthCheck),
    /// A check that becomes critical unless its status is refreshed within this TTL.
    Ttl(Duration),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::agent) struct CheckSpec {
    pub(in crate::agent) id: String,
    pub(in crate::agent) name: String,
    pub(in crate::agent) notes: String,
    pub(in crate::agent) kind: CheckKind,
    /// The initial status, which is reported until the check produces its first result.
    pub(in crate::agent) status: CheckStatus,
    /// The service is deregistered once the check has been critical for this long.
    pub(in crate::agent) deregister_after: Option<Duration>,
}

impl CheckSpec {
    pub(in crate::agent) fn new(id: String, kind: CheckKind) -> Self {
        Self {
            name: id.clone(),
            id,
            notes: String::new(),
            kind,
            status: CheckStatus::default(),
            deregister_after: None,
        }
    }
}

#[derive(Debug)]
struct State {
    status: CheckStatus,
    output: String,
    /// False until the first probe has finished, or the first TTL update has arrived.
    has_result: bool,
    updated_at: Instant,
    critical_since: Option<Instant>,
    /// The last time that the check's service was registered.
    registered_at: Instant,
}

impl State {
    fn set(&mut self, status: CheckStatus, output: String) {
        let now = Instant::now();
        self.critical_since = (status == CheckStatus::Critical).then(|| self.critical_since.unwrap_or(now));
        (self.status, self.output, self.has_result, self.updated_at) = (status, output, true, now);
    }

    fn set_health(&mut self, health: &Health) {
        match health {
            Health::Up => self.set(CheckStatus::Passing, String::new()),
            Health::Down(reason) | Health::Starting(Some(reason)) => self.set(CheckStatus::Critical, reason.clone()),
            Health::Starting(None) => {}
        }
        // A flapping instance is held DOWN even if its probes succeed, so don't count that time towards
        // `deregister_after`.
        if self.output == FLAPPING_REASON {
            self.critical_since = None;
        }
    }
}

/// A running health check. Serializing a check saves its spec and current status, and deserializing restarts the check.
/// The check stops when its last clone is dropped.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "CheckSpec", into = "CheckSpec")]
pub(in crate::agent) struct Check {
    pub(in crate::agent) spec: Arc<CheckSpec>,
    state: watch::Sender<State>,
    _probes: Option<Arc<AbortOnDropHandle<()>>>,
}

impl From<CheckSpec> for Check {
    fn from(spec: CheckSpec) -> Self {
        let now = Instant::now();
        let state = watch::Sender::new(State {
            status: spec.status,
            output: String::new(),
            has_result: false,
            updated_at: now,
            critical_since: (spec.status == CheckStatus::Critical).then_some(now),
            registered_at: now,
        });
        let probes = match &spec.kind {
            CheckKind::Probe(check) => Some(tokio::spawn(run_probes(check.clone(), state.clone()))),
            CheckKind::Ttl(_) => None,
        };
        Self {
            spec: Arc::new(spec),
            state,
            _probes: probes.map(|task| Arc::new(AbortOnDropHandle::new(task))),
        }
    }
}

impl From<Check> for CheckSpec {
    fn from(check: Check) -> Self {
        Self {
            status: check.status().0,
            ..Self::clone(&check.spec)
        }
    }
}

async fn run_probes(check: HealthCheck, state: watch::Sender<State>) {
    match check
        .run(|health| state.send_modify(|state| state.set_health(health)))
        .await {}
}

impl Check {
    /// Returns true if `spec` equals this check's spec, ignoring the `status` field.
    pub(super) fn has_spec(&self, spec: &CheckSpec) -> bool {
        let status = self.spec.status;
        *self.spec == CheckSpec { status, ..spec.clone() }
    }

    /// Returns the time at which this check's TTL expired, or `None` if the TTL hasn't expired or this isn't a TTL
    /// check.
    fn expired_at(&self) -> Option<Instant> {
        let CheckKind::Ttl(ttl) = self.spec.kind else {
            return None;
        };
        let deadline = self.state.borrow().updated_at.checked_add(ttl);
        deadline.filter(|deadline| *deadline < Instant::now())
    }

    /// Returns the status and the output.
    pub(in crate::agent) fn status(&self) -> (CheckStatus, String) {
        if self.expired_at().is_some() {
            return (CheckStatus::Critical, "TTL expired".into());
        }
        let state = self.state.borrow();
        (state.status, state.output.clone())
    }

    /// Returns a short reason if the check is critical. The reason omits the output that a client has set for a TTL
    /// check, because that output may differ with each update.
    pub(super) fn failure_reason(&self) -> Option<String> {
        let (status, output) = self.status();
        (status == CheckStatus::Critical).then(|| match self.spec.kind {
            CheckKind::Probe(_) if output.is_empty() => "no result yet".into(),
            CheckKind::Ttl(_) if self.expired_at().is_none() => "TTL check is critical".into(),
            _ => output,
        })
    }

    /// Returns true if the check's first probe hasn't finished yet.
    pub(super) fn is_pending(&self) -> bool {
        matches!(self.spec.kind, CheckKind::Probe(_)) && !self.state.borrow().has_result
    }

    pub(super) async fn wait_for_result(&self) {
        if self.is_pending() {
            // The channel can't close, because `self` owns a sender.
            let _ = self.state.subscribe().wait_for(|state| state.has_result).await;
        }
    }

    /// Returns true if the check has been critical for so long that its service must be deregistered.
    pub(super) fn is_due_for_deregistration(&self) -> bool {
        let State {
            critical_since,
            registered_at,
            ..
        } = *self.state.borrow();
        let since = critical_since
            .or_else(|| self.expired_at())
            .map(|since| since.max(registered_at));
        (since.zip(self.spec.deregister_after)).is_some_and(|(since, limit)| since.elapsed() > limit)
    }

    /// Restarts the `deregister_after` period, for a service that has registered again.
    pub(super) fn restart_deregistration_timer(&self) {
        self.state.send_modify(|state| state.registered_at = Instant::now());
    }

    /// Makes the check critical, unless it has been probed or updated since it was loaded.
    pub(super) fn discard_saved_status(&self) {
        self.state.send_modify(|state| match self.spec.kind {
            _ if state.has_result => {}
            CheckKind::Ttl(_) => state.set(CheckStatus::Critical, "no update since the agent started".into()),
            CheckKind::Probe(_) => state.status = CheckStatus::Critical,
        });
    }

    /// Sets the status of a TTL check, and restarts its TTL. Returns true if the status may differ from the saved one.
    pub(super) fn update(&self, status: CheckStatus, output: String) -> bool {
        let is_changed = self.status().0 != status || self.expired_at().is_some();
        self.state.send_modify(|state| state.set(status, output));
        is_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health_check::Probe;

    #[tokio::test(start_paused = true)]
    async fn expired_ttl_fails_and_later_deregisters() {
        let seconds = Duration::from_secs;
        let check = Check::from(CheckSpec {
            deregister_after: Some(seconds(60)),
            ..CheckSpec::new("a".into(), CheckKind::Ttl(seconds(10)))
        });
        assert_eq!(check.failure_reason().as_deref(), Some("TTL check is critical"));
        assert!(check.update(CheckStatus::Warning, "slow".into()));
        for (elapsed, failure, is_due_for_deregistration) in [
            (9, None, false),
            (60, Some("TTL expired"), false),
            (2, Some("TTL expired"), true),
        ] {
            tokio::time::advance(seconds(elapsed)).await;
            assert_eq!(
                (check.failure_reason().as_deref(), check.is_due_for_deregistration()),
                (failure, is_due_for_deregistration)
            );
        }
        check.restart_deregistration_timer();
        assert!(!check.is_due_for_deregistration());
        tokio::time::advance(seconds(61)).await;
        assert!(check.is_due_for_deregistration());
    }

    #[tokio::test]
    async fn saved_status_of_a_pending_probe_is_discarded() {
        let (probe, second) = (Probe::Tcp { address: "h:1".into() }, Duration::from_secs(1));
        // The probe doesn't run, because this test never yields.
        let check = Check::from(CheckSpec {
            status: CheckStatus::Passing,
            ..CheckSpec::new("a".into(), CheckKind::Probe(HealthCheck::new(probe, second, second)))
        });
        check.discard_saved_status();
        assert_eq!(check.failure_reason().as_deref(), Some("no result yet"));
    }

    #[test]
    fn ttl_update_is_not_discarded_with_the_saved_status() {
        let [saved, updated] = ["saved", "updated"].map(|id| {
            Check::from(CheckSpec {
                status: CheckStatus::Passing,
                ..CheckSpec::new(id.into(), CheckKind::Ttl(Duration::MAX))
            })
        });
        updated.update(CheckStatus::Passing, String::new());
        saved.discard_saved_status();
        updated.discard_saved_status();
        assert_eq!(
            (saved.status().0, updated.status().0),
            (CheckStatus::Critical, CheckStatus::Passing)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn flapping_does_not_deregister() {
        let check = Check::from(CheckSpec {
            deregister_after: Some(Duration::from_secs(60)),
            ..CheckSpec::new("a".into(), CheckKind::Ttl(Duration::MAX))
        });
        for (reason, is_due) in [(FLAPPING_REASON, false), ("timeout", true)] {
            check
                .state
                .send_modify(|state| state.set_health(&Health::Down(reason.into())));
            tokio::time::advance(Duration::from_secs(61)).await;
            assert_eq!(check.is_due_for_deregistration(), is_due);
        }
    }
}
