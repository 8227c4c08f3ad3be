//! Paces the reloading of certificate files, and logs its results.

use std::time::Duration;

use super::pem_file::TlsError;
use crate::throttle::Throttle;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
const RELOAD_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The period before a certificate expires during which warnings are logged.
pub const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(7 * 24 * 3_600);
const EXPIRY_LOG_INTERVAL: Duration = Duration::from_secs(3_600);

pub struct ReloadSchedule {
    error_log: Throttle,
    expiry_log: Throttle,
    last_error: Option<String>,
    reported_error: Option<String>,
}

impl Default for ReloadSchedule {
    fn default() -> Self {
        Self {
            error_log: Throttle::new(RELOAD_ERROR_LOG_INTERVAL),
            expiry_log: Throttle::new(EXPIRY_LOG_INTERVAL),
            last_error: None,
            reported_error: None,
        }
    }
}

impl ReloadSchedule {
    /// Warns if a certificate expires soon, and waits until the next reload is due.
    pub async fn wait(&self, time_until_expiry: Duration) {
        if time_until_expiry < EXPIRY_WARNING_PERIOD && self.expiry_log.allow() {
            tracing::warn!(
                target: "roster::transport::tls",
                hours_left = time_until_expiry.as_secs() / 3_600,
                "a certificate expires soon or has expired: renew it"
            );
        }
        tokio::time::sleep(RELOAD_INTERVAL).await;
    }

    /// Logs the results of a reload, each of which is true if its files have changed. Returns an error that persists.
    pub fn report(&mut self, results: &[Result<bool, TlsError>]) -> Option<String> {
        let error = results
            .iter()
            .find_map(|result| result.as_ref().err().map(TlsError::to_string));
        // Report an error only if it occurs twice in a row, because the certificate and key files aren't replaced
        // atomically as a pair.
        let persistent = error.clone().filter(|_| error == self.last_error);
        match &persistent {
            Some(error) if self.error_log.allow() || persistent != self.reported_error => {
                tracing::error!(
                    target: "roster::transport::tls",
                    error,
                    "cannot reload the certificates: still using the previous ones"
                );
            }
            None if self.reported_error.is_some() && error.is_none() => {
                tracing::info!(target: "roster::transport::tls", "the certificate files are valid again");
            }
            _ => {}
        }
        (self.last_error, self.reported_error) = (error, persistent);
        if results.iter().any(|result| matches!(result, Ok(true))) {
            tracing::info!(target: "roster::transport::tls", "certificates reloaded");
        }
        self.reported_error.clone()
    }
}
