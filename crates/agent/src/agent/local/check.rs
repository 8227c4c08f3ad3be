//! The checks of a local service: probes that the agent runs, and TTL checks that the service updates.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::dialers::Prober;
use crate::{
    agent::consul_model::{CheckKind, CheckSpec, CheckState, CheckStatus, OUTPUT_MAX_BYTES},
    health_check::{Health, HealthCheck},
};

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
            Health::Warning(reason) => self.set(CheckStatus::Warning, reason.clone()),
            Health::Down(reason) | Health::Starting(Some(reason)) => self.set(CheckStatus::Critical, reason.clone()),
            Health::Starting(None) => {}
        }
    }
}

/// A health check. Serializing it saves its spec and current status. Its probes run from [`Self::start_probes`] until
/// its last clone is dropped.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "CheckSpec", into = "CheckSpec")]
pub(in crate::agent) struct Check {
    pub(in crate::agent) spec: Arc<CheckSpec>,
    state: watch::Sender<State>,
    probes: Arc<OnceLock<AbortOnDropHandle<()>>>,
}

impl From<CheckSpec> for Check {
    fn from(spec: CheckSpec) -> Self {
        Self::with_output(spec, String::new())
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

async fn run_probes(check: HealthCheck, prober: Arc<Prober>, state: watch::Sender<State>) {
    let report = |health: &Health| state.send_modify(|state| state.set_health(health));
    match prober.run(&check, report).await {}
}

impl Check {
    /// Starts a check. It keeps the status of the check `old` that it replaces, and reuses that if nothing has changed.
    pub(super) fn start(spec: CheckSpec, old: Option<&Self>) -> Self {
        let Some(old) = old else { return spec.into() };
        if old.has_spec(&spec) {
            old.restart_deregistration_timer();
            return old.clone();
        }
        let (status, output) = old.status();
        // A probe's output becomes the reason in the record, so it must not be a client's text.
        let is_ttl = matches!(spec.kind, CheckKind::Ttl(_));
        Self::with_output(
            CheckSpec { status, ..spec },
            if is_ttl { output } else { String::new() },
        )
    }

    fn with_output(spec: CheckSpec, output: String) -> Self {
        let now = Instant::now();
        let state = watch::Sender::new(State {
            status: spec.status,
            output,
            has_result: false,
            updated_at: now,
            critical_since: (spec.status == CheckStatus::Critical).then_some(now),
            registered_at: now,
        });
        Self {
            spec: Arc::new(spec),
            state,
            probes: Arc::default(),
        }
    }

    /// Starts the probes, unless the check has none, or they are already running.
    pub(super) fn start_probes(&self, prober: &Arc<Prober>) {
        if let CheckKind::Probe(check) = &self.spec.kind {
            let fall = if self.spec.has_default_fall { 1 } else { check.fall };
            let probes = run_probes(
                HealthCheck { fall, ..check.clone() },
                Arc::clone(prober),
                self.state.clone(),
            );
            self.probes.get_or_init(|| AbortOnDropHandle::new(tokio::spawn(probes)));
        }
    }

    pub(super) fn to_state(&self, is_node_check: bool) -> CheckState<'_> {
        let (status, output) = self.status();
        CheckState {
            id: self.spec.id.as_str().into(),
            name: self.spec.name.as_str().into(),
            status,
            kind: self.spec.kind.name().into(),
            notes: self.spec.notes.as_str().into(),
            output: output.into(),
            is_node_check,
            definition: None,
        }
    }

    /// Returns true if `spec` equals this check's spec, ignoring the `status` field.
    fn has_spec(&self, spec: &CheckSpec) -> bool {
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
            CheckKind::Alias { .. } => "aliased check is critical".into(),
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
    fn restart_deregistration_timer(&self) {
        self.state.send_modify(|state| state.registered_at = Instant::now());
    }

    /// Makes the check critical, unless it has been probed or updated since it was loaded.
    pub(super) fn discard_saved_status(&self) {
        self.state.send_modify(|state| match self.spec.kind {
            _ if state.has_result => {}
            CheckKind::Ttl(_) => state.set(CheckStatus::Critical, "no update since the agent started".into()),
            CheckKind::Probe(_) | CheckKind::Alias { .. } => state.status = CheckStatus::Critical,
        });
    }

    /// Sets the status and the output, and restarts any TTL. Returns true if the status may differ from the saved one.
    pub(super) fn update(&self, status: CheckStatus, mut output: String) -> bool {
        let limit = self.spec.output_max_bytes.unwrap_or(OUTPUT_MAX_BYTES);
        output.truncate(output.floor_char_boundary(limit));
        output.shrink_to_fit();
        let is_changed = self.status().0 != status || self.expired_at().is_some();
        self.state.send_modify(|state| state.set(status, output));
        is_changed
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
}
