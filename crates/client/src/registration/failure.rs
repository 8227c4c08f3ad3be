//! Reports that an instance has failed.

use std::{sync::mpsc, thread, time::Duration};

use roster_api::{limits::LABEL_MAX_BYTES, v1};
use tokio::{runtime, sync::watch};
use tokio_util::sync::CancellationToken;

use crate::{Client, Options};

/// The longest time for which a panic waits for the deregistration.
const PANIC_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a cause that the cluster accepts. A rejected one would leave the instance registered.
pub(super) fn valid_cause(cause: &str) -> String {
    let mut cause = cause.replace(char::is_control, " ").trim().to_owned();
    while cause.len() > LABEL_MAX_BYTES {
        cause.pop();
    }
    if cause.is_empty() {
        "unknown cause".into()
    } else {
        cause
    }
}

/// Deregisters an instance as failed if a panic drops it.
#[derive(Debug)]
pub(super) struct PanicGuard {
    pub(super) client: Client,
    pub(super) record: watch::Receiver<v1::Instance>,
    pub(super) shutdown: CancellationToken,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if !thread::panicking() || !self.client.registers || self.shutdown.is_cancelled() {
            return;
        }
        let record = self.record.borrow().clone();
        let request = v1::DeregisterRequest {
            key: record.key,
            incarnation: record.incarnation,
            failure: "panic".into(),
            ..Default::default()
        };
        // The program's runtime drives the client's connections, and may be blocked by this very call.
        let options = Options {
            timeout: PANIC_TIMEOUT,
            runtime: None,
            ..self.client.options().clone()
        };
        let (endpoints, (done, is_done)) = (self.client.endpoints().clone(), mpsc::channel());
        let deregister = move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build().ok()?;
            let result = runtime.block_on(async { Client::new(endpoints, options).deregister(request).await });
            done.send(result.is_ok()).ok()
        };
        // If anything fails, the lease expires.
        if thread::Builder::new().spawn(deregister).is_err() || is_done.recv_timeout(PANIC_TIMEOUT) != Ok(true) {
            tracing::warn!("cannot deregister an instance after a panic: its lease will expire");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_becomes_a_valid_cause() {
        assert_eq!(valid_cause("a\nb\n"), "a b");
        assert_eq!(valid_cause(&"ä".repeat(200)), "ä".repeat(126));
        assert_eq!(valid_cause(" "), "unknown cause");
    }
}
