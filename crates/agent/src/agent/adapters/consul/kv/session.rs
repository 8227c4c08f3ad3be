//! A Consul session: a lease, and a key under that lease which describes it.

use std::time::Duration;

use roster_api::input::text_file;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::entry::Lock;
use crate::{
    agent::{
        adapters::consul::input::object::Object,
        error::{Error, Result},
    },
    model::{
        KeyRange, LeaseId,
        limits::{LOCK_DELAY_MAX_MS, LONG_TTL_MAX_MS},
    },
    mount::etcd::{lease_from_etcd, lease_to_etcd},
    wire::{
        etcd::{KeyValue, LockHolder},
        text::parse_duration,
    },
};

const PREFIX: &str = "/consul/sessions/";
/// The check that stands for the agent itself.
const AGENT_CHECK: &str = "serfHealth";
const TTL_MIN: Duration = Duration::from_secs(10);
const TTL_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Consul ends a session after twice its TTL. Programs such as Patroni rely on that, and ask for half.
const TTL_FACTOR: u32 = 2;
/// The time after which a session without a TTL ends if its agent is gone.
const AGENT_TTL: Duration = Duration::from_secs(15);
const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);
/// Consul reads a `LockDelay` below this number as seconds instead of nanoseconds.
const LOCK_DELAY_SECONDS_BELOW: u64 = 1_000;
const CHECKS_MAX: usize = 64;

/// The JSON of a session, both in its key and in responses. Agents of all versions read it, so fields can only be added.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Session {
    #[serde(rename = "ID")]
    pub(super) id: String,
    name: String,
    pub(super) node: String,
    /// In nanoseconds.
    lock_delay: u64,
    behavior: String,
    #[serde(rename = "TTL")]
    ttl: String,
    node_checks: Option<Vec<String>>,
    service_checks: Option<Vec<ServiceCheck>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) create_index: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    modify_index: Option<i64>,
    /// The name of the agent that watches the session's checks. Responses leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) agent: Option<String>,
    /// The name of the token that has created the session, if its agent checks passwords. Responses leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<String>,
    #[serde(skip)]
    pub(super) lease: LeaseId,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ServiceCheck {
    #[serde(rename = "ID", alias = "Id", alias = "id")]
    id: String,
    #[serde(rename = "Namespace", default)]
    namespace: String,
}

pub(super) fn session_key(id: &str) -> KeyRange {
    KeyRange::new(format!("{PREFIX}{id}").as_bytes(), b"")
}

pub(super) fn all_sessions() -> KeyRange {
    KeyRange::with_prefix(PREFIX.as_bytes())
}

impl Session {
    /// Parses the body of `session/create`, and gives the session a new id.
    pub(super) fn parse(body: &[u8], node: &str) -> Result<Self> {
        let session = Self::parse_fields(body, node).map_err(Error::Invalid)?;
        // Consul reports these errors with status 500, and Patroni matches on the text.
        if !["release", "delete"].contains(&session.behavior.as_str()) {
            return Err(Error::Failed(format!(
                "Invalid Behavior setting '{}'",
                session.behavior
            )));
        }
        if !session.ttl.is_empty()
            && let Err(reason) = parse_duration(&session.ttl)
        {
            return Err(Error::Failed(format!(
                "Session TTL '{}' invalid: {reason}",
                session.ttl
            )));
        }
        if let Some(ttl) = session.ttl().filter(|ttl| !(TTL_MIN..=TTL_MAX).contains(ttl)) {
            let ttl = ttl.as_nanos();
            return Err(Error::Failed(format!(
                "Invalid Session TTL '{ttl}', must be between [10s=24h0m0s]"
            )));
        }
        if session.check_ids().count() > CHECKS_MAX {
            return Err(Error::Invalid(format!(
                "a session may have at most {CHECKS_MAX} checks"
            )));
        }
        Ok(session)
    }

    fn parse_fields(body: &[u8], node: &str) -> Result<Self, String> {
        let body = text_file::decode(body).map_err(|error| format!("expected a JSON object: {error}"))?;
        let fields: Option<serde_json::Map<_, _>> = match body.trim_ascii() {
            "" => None,
            body => serde_json::from_str(body).map_err(|error| format!("expected a JSON object: {error}"))?,
        };
        let fields = fields.unwrap_or_default();
        // `Object` drops empty fields, but here they override defaults.
        let is_given = |name: &str| {
            fields
                .iter()
                .any(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null())
        };
        let [has_delay, has_checks, has_node_checks] = ["lockdelay", "checks", "nodechecks"].map(is_given);
        let mut fields = Object::new(Json::Object(fields))?;
        let checks: Vec<String> = fields.take("checks")?.unwrap_or_default();
        let node_checks = match fields.take("nodechecks")? {
            None if has_node_checks => Some(Vec::new()),
            None if has_checks && checks.is_empty() => None,
            None => Some(vec![AGENT_CHECK.into()]),
            given => given,
        };
        let lock_delay = fields
            .take_duration("lockdelay")?
            .or((!has_delay).then_some(LOCK_DELAY_DEFAULT));
        let lock_delay = match u64::try_from(lock_delay.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX) {
            seconds @ ..LOCK_DELAY_SECONDS_BELOW => seconds * 1_000_000_000,
            nanoseconds => nanoseconds,
        };
        let session = Self {
            id: random_uuid(),
            name: fields.take_text("name")?.unwrap_or_default(),
            node: fields.take_text("node")?.unwrap_or_else(|| node.into()),
            lock_delay,
            behavior: fields.take_text("behavior")?.unwrap_or_else(|| "release".into()),
            ttl: fields.take_text("ttl")?.unwrap_or_default(),
            node_checks,
            service_checks: fields.take("servicechecks")?,
            checks,
            ..Self::default()
        };
        fields.finish().map(|()| session)
    }

    /// Returns `None` for a key that no agent has written.
    pub(super) fn from_stored(kv: &KeyValue) -> Option<Self> {
        let session: Self = serde_json::from_slice(&kv.value).ok()?;
        (session_key(&session.id).start == kv.key).then_some(Self {
            create_index: Some(kv.create_revision),
            modify_index: Some(kv.create_revision),
            lease: lease_from_etcd(kv.lease)?,
            ..session
        })
    }

    pub(super) fn lock(&self) -> Lock {
        let delay_ms = u32::try_from(self.lock_delay.div_ceil(1_000_000)).unwrap_or(u32::MAX);
        let holder = LockHolder {
            session: self.id.clone(),
            delay_ms: delay_ms.min(LOCK_DELAY_MAX_MS),
            keeps_key: self.behavior != "delete",
        };
        Lock {
            holder,
            lease: lease_to_etcd(self.lease),
        }
    }

    /// Returns `None` if the agent renews the session instead of the program.
    pub(super) fn ttl(&self) -> Option<Duration> {
        parse_duration(&self.ttl).ok().filter(|ttl| !ttl.is_zero())
    }

    pub(super) fn lease_ttl(&self) -> Duration {
        match self.ttl() {
            Some(ttl) => ttl.saturating_mul(TTL_FACTOR),
            None if self.check_ids().any(|id| id == AGENT_CHECK) => AGENT_TTL,
            None => Duration::from_millis(LONG_TTL_MAX_MS),
        }
    }

    /// Returns the ids of the checks that the agent runs, and whose failure ends the session.
    pub(super) fn local_checks(&self) -> impl Iterator<Item = &str> {
        self.check_ids().filter(|id| *id != AGENT_CHECK)
    }

    fn check_ids(&self) -> impl Iterator<Item = &str> {
        let of_services = self.service_checks.iter().flatten().map(|check| &check.id);
        let ids = self
            .checks
            .iter()
            .chain(self.node_checks.iter().flatten())
            .chain(of_services);
        ids.map(String::as_str)
    }
}

fn random_uuid() -> String {
    let digits = format!("{:032x}", rand::random::<u128>());
    [0..8, 8..12, 12..16, 16..20, 20..32]
        .map(|part| &digits[part])
        .join("-")
}
