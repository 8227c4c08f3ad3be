//! The call with which members show each other that they are running, and compare their logs (docs/design/members.md).
//!
//! The call is an `Append` stream without messages. Its request and its response each carry a [`LogReport`] in the
//! metadata `roster-log-report-bin`.

use prost::Message;
use tonic::{
    Response,
    metadata::{MetadataMap, MetadataValue},
};

use super::{
    ConnectionClass, PeerError, Peers, Voters,
    dial::{HELLO_TIMEOUT, call},
};
use crate::{model::NodeId, wire::internal::LogId};

const REPORT_KEY: &str = "roster-log-report-bin";

/// A member's knowledge of its own log, and of the receiver's.
#[derive(Clone, PartialEq, Message)]
pub struct LogReport {
    /// The last entry that the sender knows to be committed.
    #[prost(message, optional, tag = "1")]
    pub(crate) committed: Option<LogId>,
    /// The index of the last entry in the sender's log.
    #[prost(uint64, tag = "2")]
    pub(crate) last_index: u64,
    /// The last entry that the receiver has acknowledged to the sender.
    #[prost(message, optional, tag = "3")]
    pub(crate) acknowledged: Option<LogId>,
    /// An acknowledged entry that the sender has found missing from the receiver's log.
    #[prost(message, optional, tag = "4")]
    pub(crate) lost: Option<LogId>,
    /// True if the sender is the leader, and has a quorum.
    #[prost(bool, tag = "5")]
    pub(crate) leads_quorum: bool,
    /// The cause of the sender's own quarantine, or an empty string.
    #[prost(string, tag = "6")]
    pub(crate) quarantine: String,
    /// The last committed entry of a quarantined receiver, unless the sender's log provably lacks it.
    #[prost(message, optional, tag = "7")]
    pub(crate) kept: Option<LogId>,
    /// That entry, if the sender's log does lack it.
    #[prost(message, optional, tag = "8")]
    pub(crate) contradicted: Option<LogId>,
    /// The term in which the receiver has acknowledged `acknowledged`, or 0 if the sender doesn't know it.
    #[prost(uint64, tag = "9")]
    pub(crate) acknowledged_in_term: u64,
    /// The voters of the newest configuration in the sender's log.
    #[prost(message, optional, tag = "10")]
    pub(crate) voters: Option<Voters>,
    /// The name of the member with the receiver's id, or an empty string if the sender knows none.
    #[prost(string, tag = "11")]
    pub(crate) receiver_name: String,
}

impl LogReport {
    pub(super) fn insert_into(&self, metadata: &mut MetadataMap) {
        metadata.insert_bin(REPORT_KEY, MetadataValue::from_bytes(&self.encode_to_vec()));
    }

    pub(super) fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        Self::decode(metadata.get_bin(REPORT_KEY)?.to_bytes().ok()?).ok()
    }
}

impl Peers {
    /// Shows a member that this cluster counts it as one, and sends it `report`. Returns the member's report.
    pub(crate) async fn show_presence(&self, to: NodeId, report: LogReport) -> Result<LogReport, PeerError> {
        let mut client = self.client(to, ConnectionClass::Control)?;
        let mut request = self.request_with_address(to, futures_util::stream::empty())?;
        report.insert_into(request.metadata_mut());
        let rpc = async {
            let (metadata, mut responses, _) = client.append(request).await?.into_parts();
            // Read the stream to its end, because HTTP/2 servers limit the number of cancelled streams.
            responses.message().await?;
            Ok(Response::new(LogReport::from_metadata(&metadata).unwrap_or_default()))
        };
        call(HELLO_TIMEOUT, rpc).await
    }
}
