//! `roster services --lost` and `roster dismiss`.

use std::{
    io::{self, IsTerminal as _},
    time::SystemTime,
};

use clap::Args;
use roster_api::v1;

use super::{
    failure::Failure,
    history::{describe_failure, event_endpoint, time_or_dash},
    instance::format_service,
    session::{Session, WARNING_TIMEOUT},
    table::{Table, age_or_dash},
};

/// The maximum number of services that a hint names.
const HINT_NAMES_MAX: i32 = 5;

pub(super) async fn print_list(session: &mut Session, request: v1::ListLostServicesRequest) -> Result<(), Failure> {
    let (with_namespace, wide) = (request.all_namespaces, session.output.is_wide());
    let response = session.client.list_all_lost_services(request).await?;
    let now = SystemTime::now();
    let expiry = |lost: &v1::LostService| lost.expiry.clone().unwrap_or_default();
    let render = || {
        Table::new(&response.services)
            .column_if(with_namespace, "NAMESPACE", |lost| &lost.namespace)
            .column("SERVICE", |lost| &lost.service)
            .column("SINCE", |lost| time_or_dash(expiry(lost).time))
            .column("FOR", |lost| age_or_dash(expiry(lost).time, now))
            .column("ID", |lost| expiry(lost).id)
            .column("ENDPOINT", |lost| event_endpoint(&expiry(lost)))
            .column_if(wide, "REVISION", |lost| expiry(lost).revision)
            .column("CAUSE", |lost| {
                describe_failure(&expiry(lost)).unwrap_or_else(|| "expired".into())
            })
            .lines()
    };
    session
        .output
        .print_read_response(&response, response.header.as_ref(), render)?;
    super::list::note_restriction(session, response.restricted)
}

/// Tells a person at a terminal about the lost services, which a list of services leaves out.
pub(super) async fn print_hint(session: &mut Session, mut request: v1::ListLostServicesRequest) {
    if session.output.is_json() || !io::stderr().is_terminal() {
        return;
    }
    request.page_size = HINT_NAMES_MAX;
    let client = session.client.with_timeout(WARNING_TIMEOUT);
    // The list has been printed, so the command must not fail any more.
    let page = client.list_lost_services(request).await.unwrap_or_default();
    let mut names = Vec::from_iter(
        page.services
            .iter()
            .map(|it| format_service(&it.namespace, &it.service)),
    );
    if !page.next_page_token.is_empty() {
        names.push("and more".into());
    }
    if !names.is_empty() {
        let note = format!(
            "lost, and not listed here: {}; add --lost for details",
            names.join(", ")
        );
        session.output.print_note(&note);
    }
}

/// Stops reporting a service as lost
///
/// Use it for a service that isn't coming back. Its history stays. Succeeds even if the service isn't lost.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster dismiss web
  roster dismiss web --namespace prod")]
pub struct DismissArgs {
    /// A service that `roster services --lost` lists
    service: String,
}

impl DismissArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        if self.service.contains('/') {
            return Err(Failure::Usage(format!(
                "invalid service {:?}: pass only its name, and use --namespace for a namespace",
                self.service
            )));
        }
        let name = format_service(&session.namespace(), &self.service);
        let request = v1::DismissLostServiceRequest {
            namespace: session.namespace(),
            service: self.service,
            ..Default::default()
        };
        let response = session.client.dismiss_lost_service(request).await?;
        let line = if response.changed {
            format!("dismissed {name}")
        } else {
            format!("{name} was not lost")
        };
        session.output.print_response(&response, || [line])
    }
}
