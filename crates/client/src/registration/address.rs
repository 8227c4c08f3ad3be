//! Keeps a record's detected address, and the id that is made of it, up to date.

use std::{fmt::Display, future::pending, net::IpAddr, time::Duration};

use roster_api::v1::{self, instance::Status};
use tokio::{sync::watch, time::sleep};

use crate::{ADDRESS_CHECK_INTERVAL, Client};

pub(crate) fn default_id(address: impl Display, port: i32) -> String {
    let id = format!("{address}:{port}");
    // An id can't start with a colon, as `::1` does.
    if id.starts_with(':') { format!("0{id}") } else { id }
}

pub(super) fn has_default_id(record: &v1::Instance) -> bool {
    let key_and_port = record.key.as_ref().zip(record.ports.first());
    key_and_port.is_some_and(|(key, port)| key.id == default_id(&record.address, port.number))
}

/// Sets the address, and the id if that is made of the address.
pub(super) fn replace_with_id(record: &mut v1::Instance, address: IpAddr) {
    if has_default_id(record) {
        record.key.get_or_insert_default().id = default_id(address, record.ports[0].number);
    }
    record.address = address.to_string();
}

pub(super) fn replace(client: &Client, record: &mut v1::Instance, address: IpAddr) {
    record.address = address.to_string();
    if client.starts_over_after_move && record.status() == Status::Up {
        record.set_status(Status::Starting);
    }
}

/// Replaces the record's address whenever the host loses it. If the id has to change too, returns both instead.
pub(super) async fn follow(client: &Client, record: &watch::Sender<v1::Instance>, ttl: Duration) -> (IpAddr, String) {
    let detected = || {
        record
            .borrow()
            .address
            .parse()
            .ok()
            .filter(|it| client.has_detected(*it))
    };
    while let Some(old) = detected() {
        sleep(ADDRESS_CHECK_INTERVAL.min(ttl / 3)).await;
        let Some(new) = client.replacement_for(old).await.filter(|_| detected() == Some(old)) else {
            continue;
        };
        let current = record.borrow().clone();
        if has_default_id(&current) {
            return (new, default_id(new, current.ports[0].number));
        }
        record.send_modify(|record| replace(client, record, new));
    }
    pending().await
}
