//! `roster datacenters`.

use clap::Args;

use super::{
    failure::Failure,
    session::Session,
    table::{Table, duration_or_dash},
};

/// Shows one node's mirrors of the remote datacenters
///
/// Each node has its own mirrors, so pass a single node in --endpoints to check that one. Works without a quorum.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster datacenters
  roster datacenters -o wide")]
pub struct DatacentersArgs {}

impl DatacentersArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let response = session.client.datacenters().await?;
        let (remotes, is_wide) = (&response.remotes, session.output.is_wide());
        session.output.print_response(&response, || {
            let node = response.header.as_ref().map_or("this node", |header| &header.node);
            let title = format!("{node} is in the datacenter {}", response.local);
            if remotes.is_empty() {
                return vec![format!("{title}, and has no remotes")];
            }
            let table = Table::new(remotes)
                .column("REMOTE", |remote| &remote.name)
                .column("STATE", |remote| remote.state().as_str_name())
                .column("AGE", |remote| duration_or_dash(remote.age))
                .column("MAX AGE", |remote| duration_or_dash(remote.max_age))
                .column("INSTANCES", |remote| remote.instances)
                .column("IMPORT", |remote| &remote.imported_services)
                .column_if(is_wide, "ENDPOINTS", |remote| remote.endpoints.join(","))
                .column_if(
                    remotes.iter().any(|remote| !remote.error.is_empty()),
                    "ERROR",
                    |remote| &remote.error,
                );
            [vec![title], table.lines()].concat()
        })
    }
}
