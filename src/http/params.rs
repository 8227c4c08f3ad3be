//! The query parameters of the `/v1/` routes. They are named after the CLI flags.

use std::str::FromStr;

use percent_encoding::percent_decode_str;
use roster_api::input::boolean::parse_bool;

use super::error::{Error, Result};
use crate::{
    query::decode_pairs,
    wire::{
        text::{parse_digits, parse_duration, truncate},
        time::duration_to_proto,
    },
};

/// The maximum number of parameters in a URL.
const PARAMS_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A boolean parameter, which is true if it is present without a value or is set to a true one.
    Flag,
    Text,
    /// A text parameter that may be repeated.
    List,
    Integer,
    Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Param {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) description: &'static str,
}

macro_rules! params {
    ($($constant:ident = $name:literal, $kind:ident, $description:literal;)*) => {$(
        pub(super) const $constant: Param = Param { name: $name, kind: Kind::$kind, description: $description };
    )*};
}

params! {
    NAMESPACE = "namespace", Text, "The namespace. The default is `default`.";
    ALL_NAMESPACES = "all-namespaces", Flag, "Include all namespaces.";
    ONLY_READABLE = "only-readable", Flag, "List the services that the token may read, instead of failing.";
    STALE = "stale", Flag, "Read the node's local state, which may be stale. Works without a quorum.";
    MAX_AGE = "max-age", Duration,
        "Fail if the state may be older than this. Requires `stale`, except on streams, where 0s means no limit.";
    MIN_REVISION = "min-revision", Integer, "Wait until the node has reached this revision.";
    PAGE_SIZE = "page-size", Integer, "The maximum number of results: up to 5,000. The default is 500.";
    PAGE_TOKEN = "page-token", Text, "The `nextPageToken` of the previous page.";
    SERVICE = "service", List, "Only these services. The default is all.";
    PREFIX = "prefix", Text, "Only services whose names start with this.";
    DC = "dc", Text, "The datacenter to read, or `any` to fail over while no local instance serves. Implies `stale`.";
    SERVING = "serving", Flag, "Only instances that accept traffic: UP with a weight above 0.";
    STATUS = "status", List, "Only instances with one of these statuses.";
    ZONE = "zone", List, "Only instances in one of these zones.";
    REGION = "region", List, "Only instances in one of these regions.";
    VERSION = "version", List, "Only instances of one of these versions.";
    ADDRESS = "address", List, "Only instances with one of these IP addresses or host names.";
    TAG = "tag", List, "Only instances with all of these tags.";
    META = "meta", List, "Only instances with all of these metadata entries: KEY:VALUE, or KEY for any value.";
    AFTER = "after", Text, "Start a stream after this position (CLUSTER:REVISION) instead of with a snapshot.";
    PROGRESS_INTERVAL = "progress-interval", Duration,
        "The interval between events on an idle stream. The default is 2s.";
    TTL = "ttl", Duration, "The time after which the lease expires unless it is renewed: 1s to 24h.";
    LEASE = "lease", Integer, "The id of the lease that the instance is attached to.";
    PERMANENT = "permanent", Flag, "Register the instance without a lease.";
    EXPECT = "expect", Integer,
        "Fail unless the instance was last modified at this revision. 0 means that it must not exist.";
    INCARNATION = "incarnation", Integer, "Fail if the record's incarnation is greater than this.";
    FAILURE = "failure", Text, "Record the removal as a failure with this cause, such as `exit status 1`.";
    OVERDUE = "overdue", Flag, "Record the failure as an expiry. Requires `failure`.";
    SINCE = "since", Text, "Only changes since this time: an age such as 12h, or a time such as 2027-01-04T02:00Z.";
    AUTHOR = "author", Text, "Only changes by the token with this name.";
    TIMELINE_NAMESPACE = "namespace", Text, "Only changes of the services in this namespace.";
    TIMELINE_SERVICE = "service", Text, "Only changes of the services with this name.";
    TIMELINE_AFTER = "after", Integer, "Only changes since the response that had this cursor.";
    NEW_LEASE_ID = "id", Integer, "The id of the new lease: 2^62 or greater. By default, the server chooses one.";
    LATE = "late", Flag, "Only leases with less than 60 % of their TTL left.";
    CHANGED_SERVICE = "service", Text, "The service whose changes to return. Required.";
    CHANGED_ID = "id", Text, "Only changes of the instance with this id.";
    DRAINED_SERVICE = "service", Text, "Only the drains of this service.";
    LIMIT = "limit", Integer, "The maximum number of changes: up to 1,000. The default is 100.";
    KEY = "key", Text, "The key. Required. Write control characters and bytes that aren't UTF-8 as \\xHH.";
    KEY_PREFIX = "prefix", Text, "Only keys that start with this. Write unprintable bytes as \\xHH.";
    REVISION = "revision", Integer, "Only versions up to this revision.";
    SEEN_REVISION = "revision", Integer,
        "The revision that the watchers should have seen. The default is the node's current revision.";
    FOLDERS = "folders", Flag, "Group the keys that have a slash after the prefix into folders.";
    PORT = "port", Text, "The name of the port to scrape. The default is `metrics`, or else the first port.";
}

/// The parameters of one request.
#[derive(Debug)]
pub(super) struct Query(Vec<(&'static str, String)>);

impl Query {
    /// Parses a query string. Rejects unknown parameters, because ignoring a misspelled filter would return more
    /// results than the caller intended.
    pub(super) fn parse(text: &str, allowed: &[&[Param]]) -> Result<Self> {
        let allowed = || allowed.iter().copied().flatten();
        let mut query = Self(Vec::new());
        for (name, value) in decode_pairs(text) {
            let name = to_text("query", name)?;
            let Some(&param) = allowed().find(|param| param.name == name) else {
                let names: Vec<_> = allowed().map(|param| param.name).collect();
                let expected = if names.is_empty() {
                    "none".into()
                } else {
                    names.join(", ")
                };
                return Err(Error::invalid(
                    truncate(&name),
                    format!("unknown parameter; expected {expected}"),
                ));
            };
            if param.kind != Kind::List && query.get(param).is_some() {
                return Err(Error::invalid(param.name, "must not be given more than once"));
            }
            if query.0.len() == PARAMS_MAX {
                return Err(Error::invalid(
                    "query",
                    format!("must have at most {PARAMS_MAX} parameters"),
                ));
            }
            query.0.push((param.name, to_text(param.name, value)?));
        }
        Ok(query)
    }

    fn values(&self, param: Param) -> impl Iterator<Item = &str> {
        let pairs = self.0.iter().filter(move |(name, _)| *name == param.name);
        pairs.map(|(_, value)| value.as_str())
    }

    pub(super) fn get(&self, param: Param) -> Option<&str> {
        self.values(param).next()
    }

    /// Returns the value of a parameter, or an empty string if it is missing.
    pub(super) fn text(&self, param: Param) -> String {
        self.get(param).unwrap_or_default().to_owned()
    }

    pub(super) fn list(&self, param: Param) -> Vec<String> {
        self.values(param).map(str::to_owned).collect()
    }

    pub(super) fn parse_all<T>(&self, param: Param, parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>> {
        let to_error = |error: String| Error::invalid(param.name, truncate(&error));
        self.values(param).map(|value| parse(value).map_err(to_error)).collect()
    }

    pub(super) fn parse_one<T>(&self, param: Param, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>> {
        Ok(self.parse_all(param, parse)?.pop())
    }

    pub(super) fn flag(&self, param: Param) -> Result<bool> {
        match self.get(param) {
            None => Ok(false),
            Some("") => Ok(true),
            Some(text) => {
                parse_bool(text).map_err(|reason| Error::invalid(param.name, format!("{reason}, or have no value")))
            }
        }
    }

    pub(super) fn integer<T: FromStr>(&self, param: Param) -> Result<Option<T>> {
        self.parse_one(param, |text| {
            parse_digits(text).ok_or_else(|| format!("invalid number {text:?}"))
        })
    }

    pub(super) fn duration(&self, param: Param) -> Result<Option<prost_types::Duration>> {
        Ok(self.parse_one(param, parse_duration)?.map(duration_to_proto))
    }
}

/// Decodes the percent-encoding in a part of a URL.
pub(super) fn decode(field: &str, text: &str) -> Result<String> {
    to_text(field, percent_decode_str(text).collect())
}

fn to_text(field: &str, bytes: Vec<u8>) -> Result<String> {
    String::from_utf8(bytes).map_err(|_| Error::invalid(field, "must be UTF-8"))
}
