//! The etcd backend, which handles setup and cleanup for a run.

use std::time::Duration;

use etcd_client::{PutOptions, ResponseHeader};
use futures_util::{StreamExt as _, TryStreamExt as _};
use roster_bench::{
    Failure,
    backend::{Backend, Connection as _, Lease, Member},
    measure::CallError,
    transport_endpoint,
};
use roster_client::{Endpoint, Endpoints};
use tokio::sync::mpsc;
use tonic::transport::Channel;

use super::{connection::EtcdConnection, error::with_timeout, keepalive::Renewal, plain_keys::PlainKeyWriter};

/// The timeout for setup calls.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// An etcd cluster.
#[derive(Clone)]
pub(super) struct Etcd {
    endpoints: Endpoints,
    /// The connection for setup calls, which all go to the first node.
    setup_connection: EtcdConnection,
    plain_keys: Option<PlainKeyWriter>,
}

impl Etcd {
    pub(super) async fn new(endpoints: Endpoints, plain_keys: Option<PlainKeyWriter>) -> Result<Self, Failure> {
        let setup_connection = connect(&endpoints.as_slice()[0]).await?;
        Ok(Self {
            endpoints,
            setup_connection,
            plain_keys,
        })
    }
}

async fn connect(endpoint: &Endpoint) -> Result<EtcdConnection, Failure> {
    let uri = transport_endpoint(endpoint).map_err(|error| Failure::Usage(format!("--endpoints: {error}")))?;
    EtcdConnection::new(uri.connect_lazy(), SETUP_TIMEOUT, None).await
}

impl Backend for Etcd {
    type Connection = EtcdConnection;

    const IDS_PER_RENEWAL_MAX: usize = 1;

    fn endpoints(&self) -> &[Endpoint] {
        self.endpoints.as_slice()
    }

    async fn member(&self, endpoint: &Endpoint) -> Result<Member, Failure> {
        let status = with_timeout(SETUP_TIMEOUT, connect(endpoint).await?.client.status()).await;
        let status = status.map_err(|error| error.into_failure("read the node status"))?;
        Ok(Member {
            endpoint: endpoint.clone(),
            name: endpoint.to_string(),
            is_leader: status.header().map(ResponseHeader::member_id) == Some(status.leader()),
        })
    }

    async fn connection(&self, channel: Channel, timeout: Duration) -> Result<EtcdConnection, Failure> {
        EtcdConnection::new(channel, timeout, self.plain_keys.clone()).await
    }

    async fn grant(&self, ttl: Duration) -> Result<i64, Failure> {
        let result = self.setup_connection.clone().grant(ttl).await;
        result.map_err(|error| error.into_failure("grant a lease"))
    }

    async fn renew(&self, lease_ids: &[i64]) -> Result<usize, Failure> {
        let (requests, queue) = mpsc::channel(lease_ids.len().max(1));
        for &id in lease_ids {
            requests
                .try_send(Renewal { seq: 0, id })
                .expect("the queue has capacity for all leases");
        }
        let to_failure = |error: CallError| error.into_failure("renew");
        let responses = self
            .setup_connection
            .clone()
            .keep_alive(queue)
            .await
            .map_err(to_failure)?;
        let responses: Vec<_> = responses
            .take(lease_ids.len())
            .try_collect()
            .await
            .map_err(to_failure)?;
        Ok(responses.iter().filter(|response| response.renewed > 0).count())
    }

    /// Does nothing. etcd can take a minute to revoke 10,000 leases, and the `compare` command discards the cluster
    /// after each run anyway.
    async fn revoke(&self, _: i64) -> Result<(), Failure> {
        Ok(())
    }

    async fn populate(&self, service: &str, count: usize, lease_id: i64) -> Result<i64, Failure> {
        let mut client = self.setup_connection.client.kv_client();
        let mut revision = 0;
        for id in 0..count {
            let (key, value, _) =
                self.setup_connection
                    .registration(service, id.to_string(), None, Lease::Shared(lease_id));
            let put = client.put(key, value, Some(PutOptions::new().with_lease(lease_id)));
            let response = with_timeout(SETUP_TIMEOUT, put)
                .await
                .map_err(|error| error.into_failure("put"))?;
            revision = response.header().map_or(0, ResponseHeader::revision);
        }
        Ok(revision)
    }
}
