//! Serves the calls that followers forward to the leader.

use std::{fmt::Display, time::Duration};

use tracing::Instrument as _;

use super::{
    Node,
    error::Failure,
    forwarder::{CALL_TIMEOUT, nanos},
};
use crate::{
    model::{LogIndex, NodeId, Term},
    wire::{
        deltas,
        internal::{
            ForwardFailure, ForwardRequest, ForwardResponse, forward_request::Request, forward_response::Response,
        },
        reply,
        request::Write,
    },
};

impl Node {
    /// Serves a forwarded request locally. All requests except `ConfirmLeader` fail unless this node is the leader in
    /// the request's term.
    pub async fn forwarded(&self, from: NodeId, request: ForwardRequest) -> ForwardResponse {
        let ForwardRequest { seq, term, request } = request;
        let response = match request {
            Some(request) => {
                let span = tracing::debug_span!("forwarded", %from, term, seq);
                self.handle_forwarded(from, Term(term), request).instrument(span).await
            }
            None => Err(Failure::NotLeader),
        };
        let response = response.unwrap_or_else(|failure| Response::Failure(ForwardFailure { kind: failure.into() }));
        ForwardResponse {
            seq,
            response: Some(response),
            clock_ns: nanos(self.now()),
        }
    }

    async fn handle_forwarded(&self, from: NodeId, term: Term, request: Request) -> Result<Response, Failure> {
        let is_leader = self.term() == term && self.leader_id() == Some(self.node_id());
        match request {
            Request::ConfirmLeader(_) => match self.raft().confirm_leader(term, from) {
                Some(last) => Ok(Response::ConfirmedThrough(last.0)),
                None => Err(Failure::NotLeader),
            },
            _ if !is_leader => Err(Failure::NotLeader),
            Request::Command(forwarded) => {
                let propose_by = self.propose_by(forwarded.propose_by_ns);
                let write = Write::decode(forwarded.command).map_err(|error| decode_failure(from, &error))?;
                let (index, command_reply) = self.0.proposer.write(write, Some(term), propose_by).await?;
                Ok(Response::Command(reply::reply_to_proto(index, &command_reply)))
            }
            Request::Renewals(forwarded) => {
                let propose_by = self.propose_by(forwarded.propose_by_ns);
                let ids = deltas::ids_from_deltas(&forwarded.lease_id_deltas);
                let ids = ids.map_err(|error| decode_failure(from, &error))?;
                let (renewals, revision) = self.0.proposer.renew(ids, Some(term), propose_by).await?;
                Ok(Response::Renewals(reply::renewals_to_proto(&renewals, revision)))
            }
            Request::ReadIndex(request) => {
                let index = async {
                    match request.confirmed_through {
                        Some(last) => self.raft().read_index_for(from, term, LogIndex(last)).await,
                        None => self.raft().read_index().await,
                    }
                };
                let index = tokio::time::timeout(CALL_TIMEOUT, index).await;
                Ok(Response::ReadIndex(index.map_err(|_| Failure::NoQuorum)??.0))
            }
        }
    }

    /// Returns the deadline of a forwarded request on this node's clock, at most `CALL_TIMEOUT` from now.
    fn propose_by(&self, nanos: u64) -> Duration {
        Duration::from_nanos(nanos).min(self.now() + CALL_TIMEOUT)
    }
}

/// Logs an undecodable forwarded call, which indicates a bug. Returning `Overloaded` tells the other node that nothing
/// was applied, and stops it from retrying.
fn decode_failure(from: NodeId, error: &impl Display) -> Failure {
    tracing::error!(node = %from, %error, "cannot decode forwarded call");
    Failure::Overloaded
}
