//! The query parameters of a Consul API request.

use roster_api::input::boolean::parse_bool;

use crate::{
    agent::error::{Error, Result},
    query::decode_pairs,
};

pub(super) const DATACENTER: &str = "dc1";

/// The maximum number of parameters in a URL. A blocking query keeps them in memory for minutes, and even an empty
/// parameter takes 48 bytes.
const PARAMS_MAX: usize = 128;

/// The decoded parameters of a URL.
pub(super) struct Params(Vec<(String, String)>);

impl Params {
    pub(super) fn parse(text: &str) -> Result<Self> {
        if text.split('&').count() > PARAMS_MAX {
            return Err(Error::Invalid(format!("the URL has more than {PARAMS_MAX} parameters")));
        }
        let to_text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        let pairs = decode_pairs(text).map(|(name, value)| (to_text(name), to_text(value)));
        let params = Self(pairs.collect());
        // Reject unsupported filters, because ignoring them would return instances that the client meant to exclude.
        if let Some(name) = ["filter", "node-meta"]
            .into_iter()
            .find(|name| params.first(name).is_some())
        {
            return Err(Error::Invalid(format!("the parameter {name} is not supported")));
        }
        if params.all("dc").any(|name| name != DATACENTER) {
            return Err(Error::Invalid(format!(
                "No path to datacenter: the only one is {DATACENTER}"
            )));
        }
        Ok(params)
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
