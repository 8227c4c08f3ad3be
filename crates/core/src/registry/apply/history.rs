//! Records the events of services, and dismisses lost ones (docs/design/keys.md).

use std::sync::Arc;

use super::Applier;
use crate::{
    model::{Instance, InstanceSpec, Revision, ServiceKey, Text},
    registry::{Command, Failure, Format, KeyWrite, Outcome, RemoveReason, ServiceEvent, ServiceEventKind, State},
};

impl State {
    /// Returns true if the history may name the author of this command. Other commands don't need to carry one.
    pub fn may_record(&self, command: &Command) -> bool {
        let is_lost = |spec: &InstanceSpec| self.service_history.loss(&spec.key.service_key()).is_some();
        let has_timeline = self.format.number >= Format::FOURTH;
        self.format.number >= Format::THIRD
            && match command {
                Command::Register(register) => is_lost(&register.instance),
                Command::BatchRegister(batch) => batch.instances.iter().any(is_lost),
                Command::Txn(txn) => self.may_add_version(&txn.success) || self.may_add_version(&txn.failure),
                Command::Deregister(_)
                | Command::BatchDeregister(_)
                | Command::RevokeLease { .. }
                | Command::Dismiss(_) => true,
                Command::Update(update) => has_timeline && (update.incarnation.0 == 0 || update.weight.is_some()),
                Command::Drain(_)
                | Command::Undrain(_)
                | Command::SetRule { .. }
                | Command::ClearRule(_)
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
        instance: &Instance,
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
