//! `roster list`, `roster services` and `roster namespaces`.

use std::time::SystemTime;

use clap::Args;
use roster_api::v1;

use super::{
    failure::Failure,
    instance, lost,
    select::{ReadArgs, SelectArgs},
    session::Session,
    suggest::{self, with_hint},
    table::Table,
};

/// Lists instances
///
/// The result is a consistent snapshot at a single revision. A service without instances yields an empty list, not an
/// error.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster list                              # all instances in the namespace
  roster list web --serving --zone a       # instances in zone a that accept traffic
  roster list --prefix pay. -o wide
  roster list web --stale --max-age 5s     # also works without a quorum
  roster list web -o json | jq -r '.instances[].address'")]
pub struct ListArgs {
    #[command(flatten)]
    select: SelectArgs,
}

impl ListArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let mut read = self.select.source.read().options()?;
        if let Some(after) = &self.select.after {
            read.min_revision = after.revision;
        }
        let request = v1::ListRequest {
            selector: Some(v1::Selector {
                only_readable: true,
                ..self.select.selector(session)?
            }),
            read: Some(read),
            ..Default::default()
        };
        let response = session.client.list_all(request).await?;
        if let Some(cluster_id) = self.select.after.as_ref().and_then(|after| after.cluster_id.as_ref())
            && let Some(header) = &response.header
            && !header.cluster_id.eq_ignore_ascii_case(cluster_id)
        {
            return Err(Failure::Other(format!(
                "invalid --after: the revision is from cluster {cluster_id}, but this is cluster {}",
                header.cluster_id
            )));
        }
        let (with_namespace, wide) = (self.select.all_namespaces, session.output.is_wide());
        let render = || instance::table(&response.instances, with_namespace, wide, SystemTime::now()).lines();
        session.output.print_instances(&response, render)?;
        note_restriction(session, response.restricted)?;
        if response.instances.is_empty() && !session.output.is_json() {
            session.output.flush()?;
            let hint = match self.select.local_service() {
                Some(name) => suggest::for_service(session, name).await,
                None => None,
            };
            session.output.print_note(&with_hint("no instances match", hint));
        }
        Ok(())
    }
}

/// Lists services and their instance counts by status
///
/// SERVING counts the instances that callers can reach, and FAILURES those that failed or expired in the last hour. A
/// service whose last instance has expired or failed is lost, and only listed with --lost. That ends when an instance
/// registers, with `roster dismiss`, or after 72 hours.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster services
  roster services -A
  roster services --lost
  roster services -o json | jq -r '.services[] | select(.serving == 0) | .service'")]
pub struct ServicesArgs {
    /// Include all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// List the services whose last instance has expired or failed instead
    #[arg(long)]
    lost: bool,
    #[command(flatten)]
    read: ReadArgs,
}

impl ServicesArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let lost_request = v1::ListLostServicesRequest {
            only_readable: true,
            namespace: session.namespace_unless(self.all_namespaces)?,
            all_namespaces: self.all_namespaces,
            read: Some(self.read.options()?),
            ..Default::default()
        };
        if self.lost {
            return lost::print_list(session, lost_request).await;
        }
        let request = v1::ListServicesRequest {
            only_readable: true,
            namespace: session.namespace_unless(self.all_namespaces)?,
            all_namespaces: self.all_namespaces,
            read: Some(self.read.options()?),
            ..Default::default()
        };
        let response = session.client.list_all_services(request).await?;
        let has_kept = response.services.iter().any(|summary| summary.kept > 0);
        let wide = session.output.is_wide();
        let has_health = response.services.iter().any(|summary| summary.serving.is_some());
        session
            .output
            .print_read_response(&response, response.header.as_ref(), || {
                Table::new(&response.services)
                    .column_if(self.all_namespaces, "NAMESPACE", |summary| &summary.namespace)
                    .column("SERVICE", |summary| &summary.service)
                    .column("UP", |summary| summary.up)
                    .column("STARTING", |summary| summary.starting)
                    .column("DRAINING", |summary| summary.draining)
                    .column("DOWN", |summary| summary.down)
                    .column_if(has_kept, "KEPT", |summary| summary.kept)
                    .column_if(wide, "REVISION", |summary| summary.mod_revision)
                    .column_if(has_health, "SERVING", |summary| summary.serving.unwrap_or(summary.up))
                    .column_if(has_health, "FAILURES", |summary| summary.failures)
                    .column_if(has_health, "HEALTH", health)
                    .lines()
            })?;
        session.output.flush()?;
        note_restriction(session, response.restricted)?;
        if response.services.is_empty() && !session.output.is_json() {
            let hint = (!self.all_namespaces).then(|| "-A lists all namespaces".into());
            session.output.print_note(&with_hint("no service has instances", hint));
        }
        lost::print_hint(session, lost_request).await;
        Ok(())
    }
}

/// Returns the word that the web UI has for a service.
fn health(summary: &v1::ServiceSummary) -> &'static str {
    const UNSTABLE_FAILURES_MIN: i32 = 3;
    let instances = summary.up + summary.starting + summary.draining + summary.down;
    if summary.serving.unwrap_or(summary.up) == 0 {
        "unavailable"
    } else if summary.failures >= UNSTABLE_FAILURES_MIN.max(instances) {
        "unstable"
    } else if summary.down + summary.kept > 0 {
        "degraded"
    } else if summary.starting + summary.draining > 0 {
        "changing"
    } else {
        "healthy"
    }
}

/// Lists the namespaces that have instances
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster namespaces")]
pub struct NamespacesArgs {
    #[command(flatten)]
    read: ReadArgs,
}

impl NamespacesArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = v1::ListNamespacesRequest {
            only_readable: true,
            read: Some(self.read.options()?),
            ..Default::default()
        };
        let response = session.client.list_all_namespaces(request).await?;
        session
            .output
            .print_read_response(&response, response.header.as_ref(), || {
                Table::new(&response.namespaces)
                    .column("NAMESPACE", |summary| &summary.namespace)
                    .column("SERVICES", |summary| summary.services)
                    .column("INSTANCES", |summary| summary.instances)
                    .lines()
            })?;
        note_restriction(session, response.restricted)
    }
}

pub(super) fn note_restriction(session: &mut Session, is_restricted: bool) -> Result<(), Failure> {
    if is_restricted && !session.output.is_json() {
        session.output.flush()?;
        session
            .output
            .print_note("only the services that this token may read are included");
    }
    Ok(())
}
