//! Records the events of services, and dismisses lost ones (docs/design/keys.md).

use std::sync::Arc;

use super::{Applier, outages::LEASE_EXPIRED};
use crate::{
    model::{Instance, InstanceSpec, LeaseMode, Revision, ServiceKey, Status, Text},
    registry::{Command, Failure, Format, KeyWrite, Outcome, RemoveReason, ServiceEvent, ServiceEventKind, State},
};

impl State {
    /// Returns true if the history may name the author of this command. Other commands don't need to carry one.
    pub fn may_record(&self, command: &Command) -> bool {
        let has_outages = self.format.number >= Format::FIFTH;
        let is_notable = |spec: &InstanceSpec, lease_mode: LeaseMode| {
            let service = spec.key.service_key();
            self.service_history.loss(&service).is_some()
                || has_outages
                    && (lease_mode == LeaseMode::Permanent
                        || (spec.status != Status::Up || spec.weight == 0)
                        || self.timeline.has_outage(&service)
                        || self.instance(&spec.key).is_some_and(|it| it.lease.is_none()))
        };
        let has_timeline = self.format.number >= Format::FOURTH;
        self.format.number >= Format::THIRD
            && match command {
                Command::Register(register) => is_notable(&register.instance, register.lease_mode),
                Command::BatchRegister(batch) => batch.instances.iter().any(|it| is_notable(it, batch.lease_mode)),
                Command::Txn(txn) => self.may_add_version(&txn.success) || self.may_add_version(&txn.failure),
                Command::Deregister(_)
                | Command::BatchDeregister(_)
                | Command::RevokeLease { .. }
                | Command::Zookeeper(_)
                | Command::Dismiss(_) => true,
                Command::Update(update) => {
                    has_timeline && (update.incarnation.0 == 0 || update.weight.is_some())
                        || has_outages && update.status.is_some()
                }
                Command::Drain(_)
                | Command::Undrain(_)
                | Command::SetRule { .. }
                | Command::ClearRule { .. }
                | Command::ChangeSettings(_)
                | Command::ChangeAccess(_)
                | Command::AnnounceMemberChange(_) => has_timeline,
                _ => false,
            }
    }

    fn may_add_version(&self, writes: &[KeyWrite]) -> bool {
        writes.iter().any(|write| match write {
            KeyWrite::Put(put) => self.is_versioned(&put.key),
            KeyWrite::Delete(_) | KeyWrite::Nested(_) => true,
            KeyWrite::NextRevision => false,
        })
    }
}

impl Applier<'_> {
    pub(super) fn record_removal(
        &mut self,
        instance: &Arc<Instance>,
        reason: RemoveReason,
        was_last: bool,
        failure: Option<&Failure>,
    ) {
        let (reason, cause) = match failure.filter(|_| self.has_timeline()) {
            Some(failure) if failure.is_overdue => (RemoveReason::Expired, failure.cause.clone()),
            Some(failure) => (reason, failure.cause.clone()),
            None => (reason, Text::new()),
        };
        let kind = ServiceEventKind::Removed { reason, was_last };
        let expiry = (reason == RemoveReason::Expired).then(|| LEASE_EXPIRED.into());
        self.note_removal(instance, Some(cause.clone()).filter(|it| !it.is_empty()).or(expiry));
        self.record_event(kind, self.state.revision, instance, cause);
    }

    fn record_event(&mut self, kind: ServiceEventKind, revision: Revision, instance: &Instance, failure: Text) {
        if self.state.format.number < Format::THIRD {
            return;
        }
        self.push_event(ServiceEvent {
            kind,
            revision,
            wall_ms: self.wall_ms,
            recorded_at: self.state.clock,
            author: self.author.clone(),
            key: instance.key().clone(),
            address: instance.spec.host().into(),
            port: instance.spec.ports.first().map_or(0, |port| port.number),
            registered_at_ms: instance.registered_at_ms,
            failure,
        });
    }

    fn push_event(&mut self, event: ServiceEvent) {
        self.note_service_event(&event);
        self.state.service_history.push(Arc::new(event));
    }

    pub(super) fn record_first_instance(&mut self, instance: &Instance) {
        if self.state.service_history.loss(&instance.key().service_key()).is_some() {
            self.record_event(ServiceEventKind::Returned, instance.mod_revision, instance, Text::new());
        }
    }

    pub(super) fn dismiss(&mut self, service: &ServiceKey) -> Outcome {
        let Some(loss) = self.state.service_history.loss(service) else {
            return Outcome::Dismissed { changed: false };
        };
        let event = ServiceEvent {
            kind: ServiceEventKind::Dismissed,
            revision: self.next_revision(),
            wall_ms: self.wall_ms,
            recorded_at: self.state.clock,
            author: self.author.clone(),
            failure: Text::new(),
            ..ServiceEvent::clone(loss)
        };
        self.state.revision = event.revision;
        self.push_event(event);
        Outcome::Dismissed { changed: true }
    }
}
