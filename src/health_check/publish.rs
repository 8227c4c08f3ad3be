//! Writes the health of an instance to its record, without overwriting what an operator has changed.

use std::{convert::Infallible, time::Duration};

use roster_api::{
    error::Reason,
    v1::{self, instance::Status},
};
use roster_client::{Client, Error};
use tokio::{sync::watch, time::timeout};

use super::Health;

/// The metadata entry that holds the reason why an instance fails its check.
const REASON_KEY: &str = "check";
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Changes a record to reflect `health`. Never changes DRAINING, or a DOWN that someone else has set.
pub(crate) fn apply_health(health: &Health, instance: &mut v1::Instance) {
    let status = match health {
        Health::Starting(_) => return,
        Health::Up => {
            let was_failing = instance.metadata.remove(REASON_KEY).is_some();
            if !was_failing && instance.status() != Status::Starting {
                return;
            }
            Status::Up
        }
        Health::Down(reason) => {
            instance.metadata.insert(REASON_KEY.into(), reason.clone());
            Status::Down
        }
    };
    if instance.status() != Status::Draining {
        instance.set_status(status);
    }
}

/// Keeps the record of `instance` in line with `health`. The sender must also notify the channel whenever the instance
/// has been registered again.
///
/// While the instance is down, the record is checked every `interval`, in case an operator has set it to UP.
pub(crate) async fn publish(
    client: &Client,
    key: &v1::InstanceKey,
    incarnation: i64,
    mut health: watch::Receiver<Health>,
    interval: Duration,
    mut on_error: impl FnMut(&Error),
) -> Infallible {
    loop {
        let current = health.borrow_and_update().clone();
        let delay = match write(client, key, incarnation, &current).await {
            Ok(()) if matches!(current, Health::Down(_)) => interval,
            Ok(()) => Duration::MAX,
            Err(error) if error.reason() == Some(Reason::RevisionMismatch) => continue,
            // The next registration will include the health.
            Err(error) if error.reason() == Some(Reason::InstanceNotFound) => interval,
            Err(error) => {
                on_error(&error);
                RETRY_DELAY
            }
        };
        if let Ok(Err(_closed)) = timeout(delay, health.changed()).await {
            return std::future::pending().await;
        }
    }
}

async fn write(client: &Client, key: &v1::InstanceKey, incarnation: i64, health: &Health) -> Result<(), Error> {
    if matches!(health, Health::Starting(_)) {
        return Ok(());
    }
    let key = Some(key.clone());
    let response = client
        .get(v1::GetRequest {
            key: key.clone(),
            read: None,
        })
        .await?;
    let current = response.instance.unwrap_or_default();
    let mut wanted = current.clone();
    apply_health(health, &mut wanted);
    // A record with another incarnation belongs to another process.
    if wanted == current || current.incarnation != incarnation {
        return Ok(());
    }
    let reason = wanted.metadata.remove_entry(REASON_KEY);
    let request = v1::UpdateRequest {
        key,
        status: wanted.status,
        remove_metadata: reason.is_none().then(|| REASON_KEY.into()).into_iter().collect(),
        set_metadata: reason.into_iter().collect(),
        expected_mod_revision: Some(current.mod_revision),
        incarnation,
        ..Default::default()
    };
    client.update(request).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_never_overrides_an_operator() {
        use Status::{Down, Draining, Starting, Up};
        let failing = Health::Down("http 503".into());
        for (before, health, after) in [
            ((Starting, false), &Health::Starting(None), (Starting, false)),
            ((Starting, false), &Health::Up, (Up, false)),
            ((Up, false), &failing, (Down, true)),
            ((Down, true), &Health::Up, (Up, false)),
            ((Down, false), &Health::Up, (Down, false)),
            ((Draining, false), &failing, (Draining, true)),
            ((Draining, true), &Health::Up, (Draining, false)),
        ] {
            let mut instance = v1::Instance {
                status: before.0.into(),
                ..Default::default()
            };
            instance
                .metadata
                .extend(before.1.then(|| (REASON_KEY.into(), "timeout".into())));
            apply_health(health, &mut instance);
            assert_eq!(
                (instance.status(), instance.metadata.contains_key(REASON_KEY)),
                after,
                "{before:?} {health:?}"
            );
        }
    }
}
