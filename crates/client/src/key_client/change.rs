//! Waits for one change to some keys. Unlike a [`super::watch::KeyWatch`], it neither reads first nor resumes.

use roster_api::etcd::{
    errors::mark_definite_errors,
    rpc::{WatchRequest, watch_client::WatchClient, watch_request::RequestUnion},
};
use tonic::{Request, metadata::MetadataValue};

use super::{
    KeyClient,
    requests::{KeySpan, watch_request},
};

impl KeyClient<'_> {
    /// Waits until a key in `ranges` has changed after `revision`, or that revision turns out to be compacted. Returns
    /// `None` if the watch fails.
    pub async fn wait_for_change(self, ranges: &[impl KeySpan], revision: i64) -> Option<()> {
        let create = |range| WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(watch_request(range, revision + 1))),
        };
        let send = |channel, mut request: Request<Vec<WatchRequest>>| {
            request.metadata_mut().remove("grpc-timeout");
            // This makes the node end the stream when it loses the quorum.
            request
                .metadata_mut()
                .insert("hasleader", MetadataValue::from_static("true"));
            // The requests must end. Until they do, HTTP/2 keeps the stream open even if its responses are dropped. A
            // node goes on serving the watches after the last request.
            let request = request.map(tokio_stream::iter);
            mark_definite_errors(async move { WatchClient::new(channel).watch(request).await })
        };
        let creates: Vec<_> = ranges.iter().map(create).collect();
        let (mut responses, _) = self.client.call_idempotent(creates, send).await.ok()?;
        loop {
            let response = responses.message().await.ok()??;
            if !response.events.is_empty() || response.compact_revision > 0 {
                return Some(());
            }
            if response.canceled {
                return None;
            }
        }
    }
}
