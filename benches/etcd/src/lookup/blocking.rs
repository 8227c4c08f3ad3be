//! Changes one instance again and again, while blocking queries wait for its service. Each change is made once all
//! queries have returned the previous one.

use std::time::{Duration, Instant};

use roster_bench::measure::{CallError, Measurements, Schedule};
use tokio::{sync::mpsc, task::JoinSet, time::timeout};

use super::SERVICE;
use crate::http::Connection;

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the time from each change to each of its deliveries.
pub(super) async fn measure(
    mut writer: Connection,
    readers: Vec<Connection>,
    schedule: &Schedule,
) -> Result<Measurements, CallError> {
    let (count, mut tasks) = (readers.len(), JoinSet::new());
    let (deliveries, mut delivered) = mpsc::unbounded_channel();
    for reader in readers {
        tasks.spawn(follow(reader, deliveries.clone()));
    }
    let mut measurements = Measurements::new();
    for change in (0..).take_while(|_| schedule.is_running()) {
        let sent_at = Instant::now();
        writer.register_in_consul(SERVICE, 0, &version(change)).await?;
        for _ in 0..count {
            let delivery = timeout(DELIVERY_TIMEOUT, delivered.recv()).await.ok().flatten();
            let delivered_at = delivery.ok_or_else(|| CallError::new("LOST", "a query has missed a change"))??;
            if schedule.is_measured(delivered_at) {
                measurements.record(1, delivered_at - sent_at);
            }
        }
    }
    Ok(measurements)
}

fn version(change: u64) -> String {
    format!("change-{change}")
}

/// Reports the time at which each change arrives, until a query fails.
async fn follow(mut connection: Connection, deliveries: mpsc::UnboundedSender<Result<Instant, CallError>>) {
    let (mut index, mut change) = (0, 0);
    loop {
        let response = match connection.query_health(SERVICE, index).await {
            Ok(response) => response,
            Err(error) => return drop(deliveries.send(Err(error))),
        };
        index = response.index;
        if response.count_version(&version(change)) > 0 {
            change += 1;
            // This only fails after the measurement has ended.
            let _ = deliveries.send(Ok(Instant::now()));
        }
    }
}
