//! Records the beginning and the end of each outage (docs/design/keys.md). The text in this file is part of log format 5.
//!
//! A split never empties a service, so an instance counts as serving if it would without one.

use std::sync::Arc;

use super::{
    Applier,
    differences::{shorten, status_name},
};
use crate::{
    model::{Instance, NODES_SERVICE, Revision, ServiceKey, Status, Text, annotations::EXPIRED},
    registry::{Format, TimelineKind, summary::status_index},
};

pub(super) const LEASE_EXPIRED: &str = "lease expired";
/// The key of the metadata in which a check says why it fails.
const FAILED_CHECK_KEY: &str = "check";
/// The longest time between the status DOWN and the deregistration of one stop. Eureka's clients send both.
const STOP_MAX_MS: u64 = 30_000;

/// The change of an instance that may begin or end an outage.
#[derive(Debug)]
pub(super) struct Turn {
    service: ServiceKey,
    instance: Arc<Instance>,
    revision: Revision,
    kind: TurnKind,
}

#[derive(Debug, PartialEq, Eq)]
enum TurnKind {
    Serves,
    /// It has served, and was asked to stop.
    Stops,
    /// It has served, and no longer does for this cause.
    Drops(Text),
    /// It hasn't served, and has failed or expired for this cause.
    Fails(Text),
    /// It has reported DOWN by itself, and was then asked to stop.
    Leaves,
}

impl Applier<'_> {
    pub(super) fn has_outages(&self) -> bool {
        self.state.format.number >= Format::FIFTH
    }

    pub(super) fn note_put(&mut self, before: Option<&Arc<Instance>>, after: &Arc<Instance>) {
        let kind = match (before.is_some_and(|it| it.could_serve()), after.could_serve()) {
            (false, true) if self.state.timeline.has_outage(&after.key().service_key()) => TurnKind::Serves,
            (true, false) if is_stopping(after) => TurnKind::Stops,
            (true, false) => TurnKind::Drops(cause_of(after)),
            // Consul registers an instance as critical until its first probe.
            (false, false) if before.is_some_and(|it| it.spec != after.spec) && after.status() == Status::Down => {
                TurnKind::Fails(cause_of(after))
            }
            _ => return,
        };
        self.add_turn(after, after.mod_revision, kind);
    }

    /// `failure` is the cause of a removal that nobody has asked for.
    pub(super) fn note_removal(&mut self, instance: &Arc<Instance>, failure: Option<Text>) {
        let kind = match (instance.could_serve(), failure) {
            (true, Some(cause)) => TurnKind::Drops(cause),
            (true, None) => TurnKind::Stops,
            (false, Some(cause)) => TurnKind::Fails(cause),
            (false, None) if instance.status() == Status::Down && cause_of(instance) == "status DOWN" => {
                TurnKind::Leaves
            }
            (false, None) => return,
        };
        self.add_turn(instance, self.state.revision, kind);
    }

    /// Corrects the turn of the last put, which wasn't its owner's.
    pub(super) fn note_operators_status(&mut self) {
        if let Some(turn) = self.turns.last_mut().filter(|it| it.kind == TurnKind::Stops) {
            turn.kind = TurnKind::Drops(cause_of(&turn.instance));
        }
    }

    fn add_turn(&mut self, instance: &Arc<Instance>, revision: Revision, kind: TurnKind) {
        if self.has_outages() && instance.key().service.as_str() != NODES_SERVICE {
            self.turns.push(Turn {
                service: instance.key().service_key(),
                instance: Arc::clone(instance),
                revision,
                kind,
            });
        }
    }

    /// Judges a whole command, so that one that replaces all instances of a service is no outage.
    pub(super) fn settle_outages(&mut self) {
        let mut turns = std::mem::take(&mut self.turns);
        turns.sort_by(|a, b| a.service.cmp(&b.service));
        for turns in turns.chunk_by(|a, b| a.service == b.service) {
            if let Some((turn, kind, cause)) = self.judge(turns) {
                let entry = self.instance_entry(&turn.instance.spec, kind, cause, turn.revision);
                self.record(entry);
            } else if let Some(turn) = turns.iter().find(|it| it.kind == TurnKind::Leaves)
                && self.state.summaries.count_in_service(turn.instance.key()) == 0
            {
                let since_ms = self.wall_ms.saturating_sub(STOP_MAX_MS);
                self.state.timeline.withdraw_outage(turn.instance.key(), since_ms);
            }
        }
    }

    fn judge<'t>(&self, turns: &'t [Turn]) -> Option<(&'t Turn, TimelineKind, Text)> {
        let service = &turns[0].service;
        let counts = self.state.summaries.services.get(service);
        if let Some(serving @ 1..) = counts.map(|it| it.could_serve as usize) {
            // Log format 4 didn't record the end of an outage that took over 72 hours.
            let new = Vec::from_iter(turns.iter().filter(|it| it.kind == TurnKind::Serves));
            return (new.len() == serving).then(|| (new[0], TimelineKind::Returned, Text::new()));
        }
        let all_stop =
            counts.is_none_or(|it| it.by_status[status_index(Status::Draining)] == it.by_status.iter().sum::<u32>());
        let (turn, cause) = turns.iter().rev().find_map(|turn| match &turn.kind {
            TurnKind::Drops(cause) => Some((turn, cause.clone())),
            TurnKind::Stops if !all_stop => Some((turn, "stopped while no other instance was up".into())),
            TurnKind::Fails(cause) if !self.state.timeline.has_outage(service) => Some((turn, cause.clone())),
            _ => None,
        })?;
        Some((turn, TimelineKind::Lost, cause))
    }
}

/// A process announces its stop with DRAINING. A permanent instance has none, and the protocols that write annotations
/// use that status for maintenance.
fn is_stopping(instance: &Instance) -> bool {
    instance.spec.status == Status::Draining && instance.lease.is_some() && instance.spec.annotations.is_empty()
}

fn cause_of(instance: &Instance) -> Text {
    let spec = &instance.spec;
    match spec.status {
        Status::Up if spec.weight == 0 => "weight 0".into(),
        Status::Up if instance.marks.has_own_drain() => "drained".into(),
        Status::Up => "drained by a rule".into(),
        _ if spec.annotations.get(EXPIRED).is_some() => LEASE_EXPIRED.into(),
        Status::Down | Status::Starting if let Some(reason) = spec.metadata.get(FAILED_CHECK_KEY) => {
            format!("failed its check: {}", shorten(reason)).into()
        }
        status => format!("status {}", status_name(status)).into(),
    }
}
