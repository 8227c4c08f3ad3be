//! The query parameters of a Consul API request.

use std::time::Duration;

use roster_api::input::boolean::parse_bool;

use crate::{
    agent::error::{Error, Result},
    query::decode_pairs,
    wire::text::{parse_digits, parse_duration, truncate},
};

const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The maximum number of parameters in a URL. A blocking query keeps them in memory for minutes, and even an empty
/// parameter takes 48 bytes.
const PARAMS_MAX: usize = 128;

/// The decoded parameters of a URL.
#[derive(Hash)]
pub(super) struct Params(Vec<(String, String)>);

impl Params {
    pub(super) fn parse(text: &str) -> Result<Self> {
        if text.split('&').count() > PARAMS_MAX {
            return Err(Error::Invalid(format!("the URL has more than {PARAMS_MAX} parameters")));
        }
        let to_text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let pairs = decode_pairs(text).map(|(name, value)| (to_text(name), to_text(value)));
        let params = Self(pairs.collect());
        for name in ["ns", "partition", "sameness-group"] {
            if params.all(name).any(|value| value != "default") {
                return Err(Error::Invalid(format!(
                    "the parameter {name} is not supported: an agent serves the namespace in its --namespace"
                )));
            }
        }
        if let Some(first) = params.first("dc")
            && params.all("dc").any(|name| !name.eq_ignore_ascii_case(first))
        {
            return Err(Error::Invalid("invalid dc: expected one datacenter".into()));
        }
        Ok(params)
    }

    /// Returns the time for which a blocking query may wait.
    pub(super) fn wait_limit(&self) -> Result<Duration> {
        let Some(text) = self.first("wait") else {
            return Ok(WAIT_DEFAULT);
        };
        let limit = parse_duration(text).map_err(|_| Error::Invalid(format!("invalid wait {:?}", truncate(text))))?;
        Ok(if limit.is_zero() {
            WAIT_DEFAULT
        } else {
            limit.min(WAIT_MAX)
        })
    }

    /// Returns the index that a blocking query knows, and the time for which it may wait.
    pub(super) fn blocking(&self) -> Result<Option<(u64, Duration)>> {
        let text = self.first("index").unwrap_or("0");
        let index = parse_digits(text).ok_or_else(|| Error::Invalid(format!("invalid index {:?}", truncate(text))))?;
        let limit = self.wait_limit()?;
        Ok((index > 0).then_some((index, limit)))
    }

    pub(super) fn without_blocking(mut self) -> Self {
        self.0.retain(|(name, _)| name != "index" && name != "wait");
        self
    }

    /// Returns true if the parameter is present. For many parameters, Consul doesn't look at the value.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|pair| pair.0 == name)
    }

    /// Returns the values of a parameter, except empty ones.
    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let pairs = self.0.iter().filter(move |pair| pair.0 == name && !pair.1.is_empty());
        pairs.map(|(_, value)| value.as_str())
    }

    pub(super) fn first(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub(super) fn flag(&self, name: &str) -> Result<bool> {
        match self.0.iter().find(|pair| pair.0 == name) {
            None => Ok(false),
            Some((_, value)) if value.is_empty() => Ok(true),
            Some((_, value)) => {
                parse_bool(value).map_err(|reason| Error::Invalid(format!("invalid value for {name}: {reason}")))
            }
        }
    }
}
