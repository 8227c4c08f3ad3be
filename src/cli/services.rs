//! `roster services` and `roster namespaces`.

use clap::Args;
use roster_api::v1;

use super::{failure::Failure, select::ReadArgs, session::Session, table::Table};

/// Lists services, with the number of their instances in each status
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster services
  roster services -A
  roster services -o json | jq -r '.services[] | select(.up == 0) | .service'")]
pub(super) struct ServicesArgs {
    /// Include all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    #[command(flatten)]
    read: ReadArgs,
}

impl ServicesArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = v1::ListServicesRequest {
            namespace: session.namespace(),
            all_namespaces: self.all_namespaces,
            read: Some(self.read.options()?),
            ..Default::default()
        };
        let response = session.client.list_all_services(request).await?;
        let wide = session.output.is_wide();
        session.output.read_result(&response, response.header.as_ref(), || {
            Table::new(&response.services)
                .column_if(self.all_namespaces, "NAMESPACE", |summary| &summary.namespace)
                .column("SERVICE", |summary| &summary.service)
                .column("UP", |summary| summary.up)
                .column("STARTING", |summary| summary.starting)
                .column("DRAINING", |summary| summary.draining)
                .column("DOWN", |summary| summary.down)
                .column_if(wide, "REVISION", |summary| summary.mod_revision)
                .lines()
        })
    }
}

/// Lists the namespaces that have instances
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster namespaces")]
pub(super) struct NamespacesArgs {
    #[command(flatten)]
    read: ReadArgs,
}

impl NamespacesArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let request = v1::ListNamespacesRequest {
            read: Some(self.read.options()?),
            ..Default::default()
        };
        let response = session.client.list_all_namespaces(request).await?;
        session.output.read_result(&response, response.header.as_ref(), || {
            Table::new(&response.namespaces)
                .column("NAMESPACE", |summary| &summary.namespace)
                .column("SERVICES", |summary| summary.services)
                .column("INSTANCES", |summary| summary.instances)
                .lines()
        })
    }
}
