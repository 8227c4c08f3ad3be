//! An instance in Eureka's terms. It is stored as JSON, so its fields must keep their names and defaults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::xml;
use crate::{
    model::{Ttl, limits::TTL_MAX_MS},
    wire::text::truncate,
};

pub(super) const VIP: &str = "vipAddress";
pub(super) const HOME_PAGE: &str = "homePageUrl";
pub(super) const SECURE_VIP: &str = "secureVipAddress";
/// The optional text fields, which are returned as they were registered.
pub(super) const TEXT_FIELDS: [&str; 9] = [
    VIP,
    SECURE_VIP,
    "appGroupName",
    "asgName",
    "healthCheckUrl",
    HOME_PAGE,
    "secureHealthCheckUrl",
    "sid",
    "statusPageUrl",
];
pub(super) const AMAZON: &str = "Amazon";
const MY_OWN: &str = "MyOwn";
/// The maximum length of a name or id. Both must fit into the URL of a heartbeat.
const NAME_MAX_BYTES: usize = 1 << 10;

/// A status. The variants are in the alphabetical order that the hash code needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum InstanceStatus {
    Down,
    OutOfService,
    Starting,
    Unknown,
    Up,
}

impl InstanceStatus {
    const ALL: [Self; 5] = [Self::Down, Self::OutOfService, Self::Starting, Self::Unknown, Self::Up];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Down => "DOWN",
            Self::OutOfService => "OUT_OF_SERVICE",
            Self::Starting => "STARTING",
            Self::Unknown => "UNKNOWN",
            Self::Up => "UP",
        }
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let status = Self::ALL.into_iter().find(|it| it.name().eq_ignore_ascii_case(text));
        status.ok_or_else(|| {
            format!(
                "invalid status {:?}: expected one of {}",
                truncate(text),
                Self::ALL.map(Self::name).join(", ")
            )
        })
    }

    /// Returns true if the status says that the program works, whether or not it should get traffic.
    fn is_healthy(self) -> bool {
        matches!(self, Self::Up | Self::OutOfService)
    }
}

/// Identifies an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Name {
    /// The application, in upper case.
    pub(super) app: String,
    pub(super) id: String,
}

impl Name {
    pub(super) fn new(app: &str, id: &str) -> Self {
        Self {
            app: app.to_uppercase(),
            id: id.into(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PortInfo {
    pub(super) number: u16,
    pub(super) is_enabled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct InstanceInfo {
    pub(super) name: Name,
    pub(super) host_name: String,
    pub(super) ip_address: String,
    pub(super) port: PortInfo,
    pub(super) secure_port: PortInfo,
    pub(super) status: InstanceStatus,
    pub(super) overridden_status: Option<InstanceStatus>,
    pub(super) country_id: i32,
    pub(super) data_center: String,
    pub(super) data_center_metadata: BTreeMap<String, String>,
    pub(super) renewal_interval_s: i32,
    pub(super) duration_s: i32,
    pub(super) is_discovery_server: bool,
    /// The time of the last change by the client's clock, which orders its registrations.
    pub(super) last_dirty_ms: i64,
    pub(super) metadata: BTreeMap<String, String>,
    /// The values of [`TEXT_FIELDS`].
    pub(super) texts: BTreeMap<String, String>,
}

impl Default for InstanceInfo {
    /// Returns Eureka's defaults.
    fn default() -> Self {
        Self {
            name: Name::default(),
            host_name: String::new(),
            ip_address: String::new(),
            port: PortInfo {
                number: 7001,
                is_enabled: true,
            },
            secure_port: PortInfo {
                number: 7002,
                is_enabled: false,
            },
            status: InstanceStatus::Up,
            overridden_status: None,
            country_id: 1,
            data_center: MY_OWN.into(),
            data_center_metadata: BTreeMap::new(),
            renewal_interval_s: 30,
            duration_s: 90,
            is_discovery_server: false,
            last_dirty_ms: 0,
            metadata: BTreeMap::new(),
            texts: BTreeMap::new(),
        }
    }
}

impl InstanceInfo {
    /// Checks that clients can parse the instance. Otherwise, it would make the whole registry unreadable for them.
    pub(super) fn validate(&self) -> Result<(), String> {
        let required = [
            ("app", &self.name.app),
            ("hostName", &self.host_name),
            ("ipAddr", &self.ip_address),
            ("instanceId", &self.name.id),
        ];
        for (field, text) in required {
            if !(1..=NAME_MAX_BYTES).contains(&text.len()) {
                return Err(format!(
                    "invalid or missing {field}: expected 1 to {NAME_MAX_BYTES} bytes"
                ));
            }
            validate_text(field, text)?;
        }
        if ![MY_OWN, AMAZON, "Netflix"].contains(&self.data_center.as_str()) {
            return Err("invalid or missing name in dataCenterInfo: expected MyOwn, Amazon or Netflix".into());
        }
        for (key, text) in self
            .metadata
            .iter()
            .chain(&self.data_center_metadata)
            .chain(&self.texts)
        {
            if key.is_empty() {
                return Err("invalid metadata: a key is empty".into());
            }
            validate_text(key, text)?;
        }
        self.ttl().map(drop)
    }

    /// Returns the TTL of the lease. Eureka waits for twice the duration, on which a client depends if its duration
    /// leaves no time for a second heartbeat.
    pub(super) fn ttl(&self) -> Result<Ttl, String> {
        let mut ttl_ms = u64::try_from(self.duration_s).unwrap_or(0) * 1_000;
        if self.duration_s / 2 < self.renewal_interval_s && ttl_ms < TTL_MAX_MS {
            ttl_ms = TTL_MAX_MS.min(2 * ttl_ms);
        }
        Ttl::from_ms(ttl_ms).map_err(|_| format!("invalid durationInSecs {}: expected at most 24 h", self.duration_s))
    }

    /// Returns the state that results from this registration, by Eureka's rules.
    pub(super) fn registered_over(mut self, existing: Option<Self>) -> Self {
        let mut kept_status = None;
        if let Some(existing) = existing {
            if existing.last_dirty_ms > self.last_dirty_ms {
                return existing;
            }
            self.overridden_status = existing.overridden_status.or(self.overridden_status);
            kept_status = Some(existing.status).filter(|status| status.is_healthy());
        }
        if self.status.is_healthy() {
            self.status = self.overridden_status.or(kept_status).unwrap_or(self.status);
        }
        self
    }
}

fn validate_text(field: &str, text: &str) -> Result<(), String> {
    match text.chars().find(|character| !xml::is_allowed(*character)) {
        Some(character) => Err(format!(
            "invalid value of {:?}: XML cannot represent {character:?}",
            truncate(field)
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::{InstanceStatus::*, *};

    #[test]
    fn registration_follows_the_status_rules() {
        for (status, overridden_status, registered, expected) in [
            (Starting, None, Up, Up),
            (Up, None, OutOfService, Up),
            (OutOfService, None, Up, OutOfService),
            (Up, Some(Up), Down, Down),
            (Down, Some(OutOfService), Up, OutOfService),
            (Unknown, None, Up, Up),
        ] {
            let existing = InstanceInfo {
                status,
                overridden_status,
                ..Default::default()
            };
            let new = InstanceInfo {
                status: registered,
                ..Default::default()
            };
            assert_eq!(new.registered_over(Some(existing)).status, expected);
        }
    }

    #[test]
    fn tight_duration_is_doubled() {
        for (duration_s, expected_ms) in [(90, Some(90_000)), (30, Some(60_000)), (86_401, None)] {
            let info = InstanceInfo {
                duration_s,
                ..Default::default()
            };
            assert_eq!(info.ttl().ok().map(Ttl::as_ms), expected_ms);
        }
    }
}
