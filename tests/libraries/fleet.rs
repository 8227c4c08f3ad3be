//! `fleet CLIENTS SERVICE` runs clients that start at once. Each registers an instance of `fleet`, and discovers SERVICE.
//!
//! It keeps printing a line of JSON with the failed discoveries so far, the size of the shortest list, and the number of
//! clients that are registered and have a recent list.

use std::{
    env,
    error::Error,
    io::{Write as _, stdout},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use roster_client::{Client, Discovery, Registration, api::v1};
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

const REPORT_INTERVAL: Duration = Duration::from_millis(250);
const AGE_MAX: Duration = Duration::from_secs(4);

static FAILURES: AtomicUsize = AtomicUsize::new(0);

async fn start(client: Client, number: usize, service: String) -> (Registration, Discovery) {
    let instance = v1::Instance {
        key: Some(v1::InstanceKey {
            service: "fleet".into(),
            id: number.to_string(),
            ..Default::default()
        }),
        address: "10.0.0.1".into(),
        ..Default::default()
    };
    let registration = Registration::spawn(client.clone(), instance, None);
    loop {
        if let Ok(discovery) = client.discover(&service).await {
            return (registration, discovery);
        }
        FAILURES.fetch_add(1, Ordering::Relaxed);
        sleep(REPORT_INTERVAL).await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, clients, service] = &Vec::from_iter(env::args())[..] else {
        return Err("usage: fleet CLIENTS SERVICE".into());
    };
    let mut starts = JoinSet::new();
    for number in 0..clients.parse()? {
        starts.spawn(start(Client::from_env()?, number, service.clone()));
    }
    let members = starts.join_all().await;
    loop {
        let is_healthy = |(registration, discovery): &&(Registration, Discovery)| {
            registration.is_registered() && discovery.age().is_some_and(|age| age < AGE_MAX)
        };
        let report = json!({
            "failures": FAILURES.load(Ordering::Relaxed),
            "instances": members.iter().map(|(_, discovery)| discovery.instances().len()).min(),
            "healthy": members.iter().filter(is_healthy).count(),
        });
        writeln!(stdout(), "{report}")?;
        sleep(REPORT_INTERVAL).await;
    }
}
