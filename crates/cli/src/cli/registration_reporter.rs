//! The notes that `roster run` and `roster register --hold` print about their registration.

use std::sync::Arc;

use roster_api::{
    error::Reason,
    v1::{self, register_response::Outcome},
};
use roster_client::RegistrationState;

use super::{
    instance::{self, InstanceArgs},
    output::Output,
};

/// Prints registration state changes, suppressing duplicate messages.
#[derive(Debug, Default)]
pub(super) struct RegistrationReporter {
    is_lost: bool,
    is_retrying: bool,
    /// The most recently reported Register response.
    last_response: Option<Arc<v1::RegisterResponse>>,
    /// The note for two processes with the same key, until it has been printed.
    slash_hint: Option<String>,
}

impl RegistrationReporter {
    pub(super) fn for_args(args: &InstanceArgs) -> Self {
        Self {
            slash_hint: args.slash_hint(),
            ..Self::default()
        }
    }

    /// Like [`Self::report`], but prints the instance's `name` and status each time the instance is registered.
    pub(super) fn report_with_status(&mut self, output: &mut Output, name: &str, state: &RegistrationState) {
        let RegistrationState::Registered { response, .. } = state else {
            return self.report(output, state);
        };
        let status = response.instance.as_ref().map(v1::Instance::status).unwrap_or_default();
        if self
            .last_response
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(last, response))
        {
            output.print_note(&format!("{name} is still registered"));
        } else {
            output.print_note(&format!("{name} is registered, {}", status.as_str_name()));
        }
        self.on_registered(output, response);
    }

    /// Records a `response` that has been printed, and says if it replaced another process's record.
    pub(super) fn on_registered(&mut self, output: &mut Output, response: &Arc<v1::RegisterResponse>) {
        if self.last_response.is_none() && response.outcome() == Outcome::TookOver {
            output.print_note("replaced a record with the same id; if its process still runs, it is no longer listed");
            self.print_slash_hint(output);
        }
        self.is_lost = false;
        self.is_retrying = false;
        self.last_response = Some(Arc::clone(response));
    }

    pub(super) fn print_slash_hint(&mut self, output: &mut Output) {
        if let Some(hint) = self.slash_hint.take() {
            output.print_note(&hint);
        }
    }

    pub(super) fn report(&mut self, output: &mut Output, state: &RegistrationState) {
        match state {
            RegistrationState::Registered { response, .. } => {
                // If the lease was lost and quickly replaced, we may have missed the intermediate states.
                let is_new = matches!(&self.last_response, Some(previous) if !Arc::ptr_eq(previous, response));
                let cluster_id = |response: &v1::RegisterResponse| Some(response.header.as_ref()?.cluster_id.clone());
                if is_new && self.last_response.as_deref().and_then(cluster_id) != cluster_id(response) {
                    output.print_note("the cluster has been restored or replaced; registering again");
                } else if is_new && !self.is_lost && !self.is_retrying {
                    output.print_note("the lease may have expired; registering again");
                }
                if is_new || self.is_lost || self.is_retrying {
                    let key = response.instance.as_ref().and_then(|instance| instance.key.clone());
                    let key = instance::format_key(&key.unwrap_or_default());
                    output.print_note(&format!("{key} is registered"));
                }
                self.on_registered(output, response);
            }
            RegistrationState::Lost => {
                if !std::mem::replace(&mut self.is_lost, true) {
                    output.print_note("the lease was not renewed in time and may have expired; trying again");
                }
            }
            RegistrationState::Registering { last_error: None } => {
                if !std::mem::replace(&mut self.is_lost, true) {
                    output.print_note("the lease expired or was revoked; registering again");
                }
            }
            RegistrationState::Registering {
                last_error: Some(error),
            } if error.reason() == Some(Reason::Fenced) => {
                let consequence = "another process has taken over the instance; registering again once it is gone";
                output.print_recoverable_error(consequence, error);
            }
            RegistrationState::Registering {
                last_error: Some(error),
            } => {
                if !std::mem::replace(&mut self.is_retrying, true) {
                    output.print_recoverable_error("trying again", error);
                }
            }
            RegistrationState::Failed(error) if error.reason() == Some(Reason::Fenced) => {
                let consequence = "another process has taken over or removed the instance, so it is no longer \
                    registered; restart this process (to run both processes, give each its own --id)";
                output.print_recoverable_error(consequence, error);
                self.print_slash_hint(output);
            }
            RegistrationState::Failed(error) => {
                output.print_recoverable_error("the instance is not registered", error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{
        super::output::{Format, tests::SharedBuffer},
        *,
    };
    use roster_client::Clock;

    #[test]
    fn lease_loss_is_reported_even_if_lost_state_was_missed() {
        let (first, second) = (Arc::default(), Arc::default());
        let registered_state = |response: &Arc<v1::RegisterResponse>| RegistrationState::Registered {
            response: Arc::clone(response),
            valid_until: Clock::default().now(),
        };
        let notes = |states: &[RegistrationState]| {
            let stderr = SharedBuffer::default();
            let mut output = Output::new(Format::Table, io::sink(), stderr.clone());
            let mut reporter = RegistrationReporter::default();
            reporter.on_registered(&mut output, &first);
            for state in states {
                reporter.report(&mut output, state);
            }
            stderr.text()
        };
        assert_eq!(notes(&[registered_state(&first)]), "");
        let text = notes(&[registered_state(&second), registered_state(&second)]);
        assert_eq!(text.matches("may have expired; registering again").count(), 1, "{text}");
        assert_eq!(text.matches("is registered").count(), 1, "{text}");
        let text = notes(&[RegistrationState::Lost, registered_state(&second)]);
        assert_eq!(text.lines().count(), 2, "{text}");
    }
}
