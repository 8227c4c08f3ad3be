//! `roster bench list`: lists the instances of one service.

use std::time::Duration;

use clap::{Args, ValueEnum};
use tonic::transport::Channel;

use super::{
    super::{failure::Failure, session::Session},
    closed_loop::{ClosedLoopResult, closed_loop},
    measure::{CallError, Caller, OperationStats, Report},
    options::{LoadArgs, between},
    run::Bench,
    target::with_timeout,
};
use crate::{
    model::limits::{BATCH_MAX, PAGE_MAX},
    wire::{
        unread::registry_client::RegistryClient,
        v1::{self, batch_register_request::Hold, read_options::Consistency as Read},
    },
};

/// The consistency of the lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Consistency {
    /// Includes every acknowledged write; needs a quorum
    Linearizable,
    /// Shows the state of the called node; works without a quorum
    Stale,
}

/// Lists the instances of a service
///
/// Registers the instances first, under a lease that is revoked at the end. A list that lacks some of them counts as an
/// error (INCOMPLETE). The clients count the records without decoding them, so that the result depends on the nodes and
/// not on this process.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster bench list --clients 16
  roster bench list --consistency stale --to follower
  roster bench list --instances 5000")]
pub(in super::super) struct ListBench {
    /// Number of instances, all on one page
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = |text: &str| between(text, 1, PAGE_MAX))]
    instances: usize,
    /// Consistency of the lists
    #[arg(long, value_enum, value_name = "HOW", default_value = "linearizable")]
    consistency: Consistency,
    #[command(flatten)]
    load: LoadArgs,
}

impl ListBench {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let mut bench = Bench::begin(session, &self.load.common, self.load.connections()).await?;
        let found = self.measure(&mut bench).await;
        bench.finish(found).await
    }

    async fn measure(&self, bench: &mut Bench<'_>) -> Result<Report, Failure> {
        let revision = self.register(bench).await?;
        let consistency = match self.consistency {
            Consistency::Linearizable => Read::Linearizable,
            Consistency::Stale => Read::Stale,
        };
        let request = v1::ListRequest {
            selector: Some(bench.record_factory().selector(&bench.service(0))),
            read: Some(v1::ReadOptions {
                consistency: consistency.into(),
                ..Default::default()
            }),
            page_size: i32::try_from(self.instances).unwrap_or(i32::MAX),
            ..Default::default()
        };
        self.wait_for_all(bench, &request, revision).await?;
        let callers = (0..self.load.clients)
            .map(|number| ListClient {
                client: RegistryClient::new(bench.target.channel(number)),
                request: request.clone(),
                instances: self.instances,
                limit: bench.timeout,
            })
            .collect();
        let ClosedLoopResult { tally, around, .. } = closed_loop(bench, "list", self.load.span, callers).await?;
        let mut parameters = self.load.parameters();
        parameters.insert("instances".into(), self.instances.into());
        let consistency = consistency.as_str_name().to_ascii_lowercase();
        parameters.insert("consistency".into(), consistency.into());
        let main = OperationStats {
            name: "list",
            tally,
            duration: around.duration,
        };
        Ok(bench.report("list", parameters, around, main))
    }

    /// Registers the instances, and returns the revision that contains all of them.
    async fn register(&self, bench: &mut Bench<'_>) -> Result<i64, Failure> {
        let lease_id = bench.grant(1, self.load.span.lease_ttl()).await?.remove(0);
        let (client, record_factory, service) = (bench.client(), bench.record_factory(), bench.service(0));
        let numbers: Vec<usize> = (0..self.instances).collect();
        let work = async move {
            let mut revision = 0;
            for batch in numbers.chunks(BATCH_MAX) {
                let instances = batch
                    .iter()
                    .map(|number| record_factory.instance(&service, number.to_string()));
                let request = v1::BatchRegisterRequest {
                    instances: instances.collect(),
                    hold: Some(Hold::LeaseId(lease_id)),
                    request_id: roster_client::request_id(),
                };
                let answer = client.batch_register(request).await?;
                revision = answer.header.unwrap_or_default().revision;
            }
            Ok(revision)
        };
        bench.set_up("registering instances", work).await
    }

    /// Waits until each called node has all instances. Before that, a stale list may lack some without being wrong.
    async fn wait_for_all(
        &self,
        bench: &mut Bench<'_>,
        request: &v1::ListRequest,
        revision: i64,
    ) -> Result<(), Failure> {
        let mut request = request.clone();
        request.read.get_or_insert_default().min_revision = revision;
        let (target, limit) = (bench.target.clone(), bench.timeout);
        let work = async move {
            for number in 0..target.connections() {
                let mut client = RegistryClient::new(target.channel(number));
                let answer = client.list(with_timeout(request.clone(), limit)).await;
                answer.map_err(|status| CallError::from(status).failure("list"))?;
            }
            Ok(())
        };
        bench.set_up("waiting for the nodes", work).await
    }
}

struct ListClient {
    client: RegistryClient<Channel>,
    request: v1::ListRequest,
    instances: usize,
    limit: Duration,
}

impl Caller for ListClient {
    async fn call(&mut self) -> Result<u64, CallError> {
        let answer = self
            .client
            .list(with_timeout(self.request.clone(), self.limit))
            .await?
            .into_inner();
        if answer.instances.len() == self.instances && answer.next_page_token.is_empty() {
            Ok(1)
        } else {
            let message = format!("got {} instances, expected {}", answer.instances.len(), self.instances);
            Err(CallError::new("INCOMPLETE", message))
        }
    }
}
