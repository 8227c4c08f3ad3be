//! A token's grants, as the flags of `roster auth token` and the files of `roster apply` give them.

use clap::Args;
use roster_api::v1;
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::{
    model::{Grant, Pattern, Role, ServicePattern},
    wire::{access::grant_to_proto, config_file},
};

#[derive(Args, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
#[group(skip)]
pub(super) struct Grants {
    /// Allow everything, including managing members, settings, backups and tokens
    #[arg(long, group = "grants")]
    #[serde(deserialize_with = "config_file::boolean")]
    admin: bool,
    /// Allow saving backups, which hold all services and keys
    #[arg(long, group = "grants", alias = "backup")]
    #[serde(deserialize_with = "config_file::boolean")]
    backups: bool,
    /// Services that the token may list and watch: NAMESPACE/SERVICE, SERVICE (in the "default" namespace), or * for
    /// all
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = ServicePattern::parse)]
    #[serde(deserialize_with = "service_patterns")]
    read: Vec<ServicePattern>,
    /// Services whose instances the token may register, change and remove
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = ServicePattern::parse)]
    #[serde(deserialize_with = "service_patterns")]
    write: Vec<ServicePattern>,
    /// Stored keys to read and watch; a folder such as config/ means config/*
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = parse_key_pattern)]
    #[serde(deserialize_with = "key_patterns")]
    read_keys: Vec<Pattern>,
    /// Stored keys to write; use NAME/* to allow acquiring the lock NAME
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = parse_key_pattern)]
    #[serde(deserialize_with = "key_patterns")]
    write_keys: Vec<Pattern>,
}

impl Grants {
    pub(super) fn to_proto(&self) -> Vec<v1::Grant> {
        let mut grants = Vec::from_iter(self.admin.then_some(Grant::Admin));
        grants.extend(self.backups.then_some(Grant::Backups));
        for (role, services, keys) in [
            (Role::Write, &self.write, &self.write_keys),
            (Role::Read, &self.read, &self.read_keys),
        ] {
            grants.extend(services.iter().map(|pattern| Grant::Services(role, pattern.clone())));
            grants.extend(keys.iter().map(|pattern| Grant::Keys(role, pattern.clone())));
        }
        grants.iter().map(grant_to_proto).collect()
    }
}

/// Reads a pattern that ends in a slash as its folder, as Consul's `key_prefix` does.
pub(super) fn parse_key_pattern(text: &str) -> Result<Pattern, String> {
    Ok(match Pattern::parse(text)? {
        Pattern::Exact(folder) if folder.ends_with('/') => Pattern::Prefix(folder),
        pattern => pattern,
    })
}

fn patterns<'de, D: Deserializer<'de>, T>(input: D, parse: fn(&str) -> Result<T, String>) -> Result<Vec<T>, D::Error> {
    let texts: Vec<String> = config_file::list(input)?;
    let parse = |text: &String| parse(text).map_err(|reason| D::Error::custom(format!("{text:?} {reason}")));
    texts.iter().map(parse).collect()
}

fn service_patterns<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<ServicePattern>, D::Error> {
    patterns(input, ServicePattern::parse)
}

fn key_patterns<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Pattern>, D::Error> {
    patterns(input, parse_key_pattern)
}
