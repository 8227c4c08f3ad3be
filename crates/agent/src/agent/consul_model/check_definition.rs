//! The `Definition` of a check in `/v1/catalog/register`, which tells outside monitors what to probe.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

/// The longest duration that Go's clients can parse.
const DURATION_MAX: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

/// The fields that are stored. Headers and bodies aren't, because they may hold credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::agent) struct CheckDefinition {
    pub(in crate::agent) http: Option<String>,
    pub(in crate::agent) tcp: Option<String>,
    pub(in crate::agent) udp: Option<String>,
    pub(in crate::agent) grpc: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::agent) grpc_use_tls: bool,
    pub(in crate::agent) method: Option<String>,
    pub(in crate::agent) tls_server_name: Option<String>,
    pub(in crate::agent) tls_skip_verify: bool,
    pub(in crate::agent) interval: Option<Duration>,
    pub(in crate::agent) timeout: Option<Duration>,
    pub(in crate::agent) deregister_after: Option<Duration>,
}

impl CheckDefinition {
    /// Returns the fields that are set, in Consul's format.
    pub(in crate::agent) fn into_json(self) -> Map<String, Json> {
        let format = |duration: Duration| format!("{:?}", duration.min(DURATION_MAX));
        let fields: [(&str, Json); _] = [
            ("HTTP", self.http.into()),
            ("TCP", self.tcp.into()),
            ("UDP", self.udp.into()),
            ("GRPC", self.grpc.into()),
            ("GRPCUseTLS", self.grpc_use_tls.then_some(true).into()),
            ("Method", self.method.into()),
            ("TLSServerName", self.tls_server_name.into()),
            ("TLSSkipVerify", self.tls_skip_verify.then_some(true).into()),
            ("Interval", self.interval.map(format).into()),
            ("Timeout", self.timeout.map(format).into()),
            (
                "DeregisterCriticalServiceAfter",
                self.deregister_after.map(format).into(),
            ),
        ];
        fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| (name.into(), value))
            .collect()
    }
}
