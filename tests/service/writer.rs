//! A client that registers instances in a loop, while a test changes the cluster.

use std::time::Duration;

use roster_client::Client;
use roster_core::wire::v1::register_request::Hold;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::service::support::{list_all_request, register_request};

pub(crate) struct Writer {
    client: Client,
    stop: CancellationToken,
    task: JoinHandle<usize>,
}

impl Writer {
    pub(crate) fn start(client: Client) -> Self {
        let stop = CancellationToken::new();
        let task = tokio::spawn(write_until(client.clone(), stop.clone()));
        Self { client, stop, task }
    }

    /// Stops writing, and checks that every write succeeded and is still there.
    pub(crate) async fn finish(self) {
        self.stop.cancel();
        let count = self.task.await.expect("no write fails");
        let response = self.client.list_all(list_all_request()).await;
        assert_eq!(response.expect("the cluster is available").instances.len(), count);
        assert!(count > 0);
    }
}

async fn write_until(client: Client, stop: CancellationToken) -> usize {
    let mut ticks = tokio::time::interval(Duration::from_millis(5));
    let mut count = 0;
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let mut request = register_request("load", &count.to_string());
        request.hold = Some(Hold::Permanent(true));
        client.register(request).await.expect("the write succeeds");
        count += 1;
    }
    count
}
