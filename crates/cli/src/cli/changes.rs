//! `roster changes`: prints the timeline of the cluster.

use std::{
    ffi::OsString,
    os::unix::ffi::OsStrExt as _,
    time::{Duration, SystemTime},
};

use clap::Args;
use prost_types::Timestamp;
use roster_api::v1;
use roster_client::Error;
use tokio::time::sleep;
use tonic::Code;

use super::{failure::Failure, history::time_or_dash, lookalikes, select::ReadArgs, session::Session, timeline};
use crate::wire::past_time::parse_past_time;

const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// Lists what has changed in the cluster, when, and who did it
///
/// Lists outages, removals, drains, operators' changes and changes of versioned keys, oldest first. An admin also sees
/// changes of tokens, members and settings. Equal changes in a row are folded into one line. Covers all namespaces,
/// unless --namespace is given.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster changes --since 12h
  roster changes --since 2027-01-04T02:00Z --author deployer
  roster changes --service web --prefix config/web/    # a service and its configuration
  roster changes --follow -o json                      # one row on each line
  roster changes --stale                               # also works without a quorum")]
pub struct ChangesArgs {
    /// Only changes since this time: an age such as 12h, a date in UTC, or a time with its zone
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_past_time(text, SystemTime::now()))]
    since: Option<Timestamp>,
    /// Only changes by the token with this name
    #[arg(long, value_name = "NAME")]
    author: Option<String>,
    /// Only changes of this service, and those that --prefix selects
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Only changes of the keys with this prefix, and those that --service selects
    #[arg(long)]
    prefix: Option<OsString>,
    /// Accept a prefix that ends in *, which is no wildcard
    #[arg(long)]
    literal: bool,
    /// List only this many of the newest lines
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Go on printing new changes, until interrupted
    #[arg(long, short)]
    follow: bool,
    #[command(flatten)]
    read: ReadArgs,
}

impl ChangesArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = self.request(session)?;
        let response = timeline::read(&session.client, request.clone(), self.limit as usize).await?;
        if self.follow {
            return follow(session, request, response).await;
        }
        let (is_wide, output) = (session.output.is_wide(), &mut session.output);
        let render = || timeline::lines(&response.rows, is_wide);
        output.print_read_response(&response, response.header.as_ref(), render)?;
        output.flush()?;
        if !output.is_json() {
            for note in notes(&request, &response) {
                output.print_note(&note);
            }
        }
        Ok(())
    }

    fn request(&self, session: &Session) -> Result<v1::ListTimelineRequest, Failure> {
        if let Some(prefix) = self.prefix.as_ref().filter(|_| !self.literal) {
            lookalikes::check_prefix(prefix.as_bytes())?;
        }
        let service = self.service.clone().unwrap_or_default();
        let (namespace, service) = match (service.split_once('/'), session.namespace.clone()) {
            (None, _) if service.is_empty() => (session.namespace_flag().unwrap_or_default().into(), service),
            (None, namespace) => (namespace.unwrap_or_default(), service),
            // The list itself names services in this form.
            (Some((namespace, name)), _) if session.namespace_flag().is_none_or(|it| it == namespace) => {
                (namespace.into(), name.into())
            }
            (Some(_), _) => {
                return Err(Failure::Usage(format!(
                    "{service} isn't in the namespace of --namespace"
                )));
            }
        };
        Ok(v1::ListTimelineRequest {
            since: self.since,
            author: self.author.clone().unwrap_or_default(),
            namespace,
            service,
            prefix: self.prefix.as_ref().map(|it| it.as_bytes().into()),
            read: Some(self.read.options()?),
            ..Default::default()
        })
    }
}

async fn follow(
    session: &mut Session,
    mut request: v1::ListTimelineRequest,
    mut response: v1::ListTimelineResponse,
) -> Result<(), Failure> {
    let (client, output) = (&session.client, &mut session.output);
    let cluster_id = |response: &v1::ListTimelineResponse| response.header.as_ref().map(|it| it.cluster_id.clone());
    let (first_cluster, mut has_heading) = (cluster_id(&response), false);
    for note in notes(&request, &response) {
        output.print_note(&note);
    }
    loop {
        if response.cursor == 0 && !response.rows.is_empty() {
            return Err(Failure::Other(
                "--follow needs log format 5; finish the upgrade first".into(),
            ));
        }
        if output.is_json() {
            response.rows.iter().rev().try_for_each(|row| output.print_json(row))?;
        } else if !response.rows.is_empty() {
            let lines = timeline::lines(&response.rows, output.is_wide());
            output.print_lines(lines.into_iter().skip(usize::from(has_heading)))?;
            has_heading = true;
        }
        output.flush()?;
        // A stale read may come from a node that is behind.
        request.after = request.after.max(response.cursor);
        let mut has_failed = false;
        response = loop {
            sleep(FOLLOW_INTERVAL).await;
            match timeline::read(client, request.clone(), usize::MAX).await {
                Ok(response) => break response,
                Err(error) if !is_transient(&error) => return Err(error.into()),
                Err(_) if std::mem::replace(&mut has_failed, true) => {}
                Err(error) => output.print_recoverable_error("trying again", &error),
            }
        };
        if cluster_id(&response) != first_cluster {
            let message = "the cluster was replaced or restored, so its timeline doesn't continue this one";
            return Err(Failure::Other(message.into()));
        }
    }
}

fn is_transient(error: &Error) -> bool {
    matches!(
        error.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted
    )
}

fn notes(request: &v1::ListTimelineRequest, response: &v1::ListTimelineResponse) -> Vec<String> {
    let mut notes = Vec::new();
    if response.rows.is_empty() {
        notes.push("no changes match".into());
        if request.prefix.is_some() {
            let unversioned = "only the keys under the cluster setting versioned-keys (config/ by default) are listed";
            notes.push(unversioned.into());
        }
        if !request.namespace.is_empty() && !request.service.is_empty() {
            let (namespace, service) = (&request.namespace, &request.service);
            notes.push(format!(
                "{service} is read as a service in the namespace {namespace}; for an instance, use `roster explain \
                 SERVICE/ID`"
            ));
        }
    }
    if !request.namespace.is_empty() && request.service.is_empty() {
        let namespace = &request.namespace;
        notes.push(format!(
            "only the services in the namespace {namespace} are listed, because it is set"
        ));
    }
    if response.restricted {
        notes.push("only the changes that this token may read are listed".into());
    }
    notes.push(match response.complete_since {
        _ if !response.next_page_token.is_empty() => "there are older changes; increase --limit to see them".into(),
        Some(_) => format!(
            "the timeline is complete since {}",
            time_or_dash(response.complete_since)
        ),
        None => "the timeline is complete since the cluster was created".into(),
    });
    notes
}
