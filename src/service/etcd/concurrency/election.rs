//! etcd's Election service.

use tonic::{Request, Response, Status};

use super::{
    candidate::campaign,
    generated::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
        ResignRequest, ResignResponse, election_server::Election,
    },
    local_client::{LocalClient, delete, pop_key, put, read_oldest},
    queue::{Queue, candidates_of},
};
use crate::{
    model::{KeyRange, Role},
    service::{
        call::{RpcResult, deadline},
        etcd::{EtcdApi, range::stored_key_value, require_leader},
        shared::{
            stream::{Sender, spawn_stream},
            stream_body::{PlaceholderStream, respond},
            watches::UNTHROTTLED_MESSAGE_MAX_BYTES,
        },
    },
    wire::etcd::{Compare, compare::CompareTarget},
};

#[tonic::async_trait]
impl Election for EtcdApi {
    async fn campaign(&self, request: Request<CampaignRequest>) -> RpcResult<CampaignResponse> {
        let name = request.get_ref().name.clone();
        campaign(self, request, |header, kv| CampaignResponse {
            header,
            leader: Some(LeaderKey {
                name,
                key: kv.key,
                rev: kv.create_revision,
                lease: kv.lease,
            }),
        })
        .await
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> RpcResult<ProclaimResponse> {
        let client = LocalClient::new(self, &request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(missing_leader)?;
        let lease = client.lease_or_default(leader.lease).await?;
        let response = client
            .txn(Some(still_exists(&leader)), vec![put(leader.key, value, lease)])
            .await?;
        if !response.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(ProclaimResponse {
            header: response.header,
        }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> RpcResult<LeaderResponse> {
        let read = read_oldest(candidates_of(&request.get_ref().name));
        let mut response = LocalClient::new(self, &request).txn(None, vec![read]).await?;
        let kv = pop_key(&mut response).ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(LeaderResponse {
            header: response.header,
            kv: Some(kv),
        }))
    }

    type ObserveStream = PlaceholderStream<LeaderResponse>;

    async fn observe(&self, request: Request<LeaderRequest>) -> RpcResult<Self::ObserveStream> {
        let queue = Queue::open(self, &request, &request.get_ref().name, Role::Read)?;
        let requires_leader = require_leader::is_requested(request.metadata().as_ref());
        let call = queue.call.clone();
        call.linearizable_state(deadline(request.metadata())).await?;
        let responses = spawn_stream(call.caller.clone(), 1, |tx| async move {
            require_leader::run_stream(&call.node, requires_leader, send_leaders(queue, tx)).await
        });
        Ok(respond(call.caller, responses))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> RpcResult<ResignResponse> {
        let client = LocalClient::new(self, &request);
        let leader = request.into_inner().leader.ok_or_else(missing_leader)?;
        let header = client
            .txn(Some(still_exists(&leader)), vec![delete(leader.key)])
            .await?
            .header;
        Ok(Response::new(ResignResponse { header }))
    }
}

fn missing_leader() -> Status {
    Status::unknown(r#""leader" field must be provided"#)
}

fn still_exists(leader: &LeaderKey) -> Compare {
    Compare {
        key: leader.key.clone(),
        target: CompareTarget::Create.into(),
        create_revision: leader.rev,
        ..Default::default()
    }
}

/// Sends the leader and each value that it proclaims. When it is gone, continues with the current leader.
async fn send_leaders(mut queue: Queue, tx: Sender<LeaderResponse>) -> Result<(), Status> {
    let (mut leader, mut revision) = queue.leader().await?;
    let mut last_sent = None;
    loop {
        if let Some(stored) = leader.as_ref().filter(|_| leader != last_sent) {
            let bytes = stored.key.len() + stored.value.len();
            if bytes > UNTHROTTLED_MESSAGE_MAX_BYTES {
                drop(queue.call.caller.limits().wait_for_memory().await);
            }
            let response = LeaderResponse {
                header: queue.call.header(revision),
                kv: Some(stored_key_value(stored)),
            };
            tx.send("observer", bytes, response).await?;
        }
        let range = match &leader {
            Some(stored) => KeyRange::new(&stored.key, &[]),
            None => queue.range.clone(),
        };
        last_sent = leader;
        (leader, revision) = match queue.next_change(&range, revision).await? {
            Some(change) if change.after.is_some() => (change.after, change.revision),
            _ => queue.leader().await?,
        };
        tokio::task::yield_now().await;
    }
}
