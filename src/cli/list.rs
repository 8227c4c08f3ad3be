//! `roster list`: lists the selected instances.

use std::time::SystemTime;

use clap::Args;
use roster_api::v1;

use super::{failure::Failure, instance, select::SelectArgs, session::Session};

/// Lists instances
///
/// All pages are read at one revision. A service without instances yields an empty list, not an error.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster list                              # all instances in the namespace
  roster list web --serving --zone a       # those in zone a that accept traffic
  roster list --prefix pay. -o wide
  roster list web --stale --max-age 5s     # also works without a quorum
  roster list web -o json | jq -r '.instances[].address'")]
pub(super) struct ListArgs {
    #[command(flatten)]
    select: SelectArgs,
}

impl ListArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let mut read = self.select.read.options()?;
        if let Some(after) = &self.select.after {
            read.min_revision = after.revision;
        }
        let request = v1::ListRequest {
            selector: Some(self.select.selector(session)?),
            read: Some(read),
            ..Default::default()
        };
        let response = session.client.list_all(request).await?;
        if let Some(cluster_id) = self.select.after.and_then(|after| after.cluster_id)
            && let Some(header) = &response.header
            && !header.cluster_id.eq_ignore_ascii_case(&cluster_id)
        {
            return Err(Failure::Failed(format!(
                "invalid position: --after refers to cluster {cluster_id}, but this is cluster {}",
                header.cluster_id
            )));
        }
        let (with_namespace, wide) = (self.select.all_namespaces, session.output.is_wide());
        let render = || instance::table(&response.instances, with_namespace, wide, SystemTime::now()).lines();
        session.output.read_result(&response, response.header.as_ref(), render)
    }
}
