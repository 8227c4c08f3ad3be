//! Rejects the commands and subscriptions for services that the agent doesn't import.

use crate::{
    agent::{config::Config, error::Result, import::Import},
    model::{Scope, Selector},
    mount::Mount,
    wire::{instance::instance_from_proto, v1},
};

pub(super) fn check_command(config: &Config, command: &str, arguments: &[&str]) -> Result<()> {
    let keys = match command {
        _ if config.import == Import::ALL => None,
        "ping" | "publish" | "script" | "keys" | "scan" => None,
        "mget" | "exists" | "del" | "unlink" => Some(arguments),
        "eval" | "evalsha" => arguments.get(2..3),
        _ => arguments.get(..1),
    };
    for key in keys.unwrap_or_default() {
        let mounts = config.mounts.for_redis().filter(|mount| mount.matches_key(key));
        config
            .import
            .require_overlap(mounts.filter_map(|mount| mount.selector_below(key)))?;
    }
    Ok(())
}

/// Checks the text before the first wildcard in a pattern of KEYS or SCAN.
pub(super) fn check_key_prefix(config: &Config, prefix: &str) -> Result<()> {
    config.import.require_overlap(
        config
            .mounts
            .for_redis()
            .filter_map(|mount| mount.selector_for_prefix(prefix)),
    )
}

pub(super) fn check_channel(config: &Config, channel: &str) -> Result<()> {
    let mounts = config.mounts.for_redis().filter(|mount| mount.generates(channel));
    config
        .import
        .require_overlap(mounts.filter_map(|mount| selector_of_channel(mount, channel)))
}

/// Finds the service in the name of a channel, by comparing that with the channels of a sample instance.
fn selector_of_channel(mount: &Mount, channel: &str) -> Option<Selector> {
    const SAMPLE_SERVICE: &str = "sample.service.0";
    let key = v1::InstanceKey {
        namespace: String::new(),
        service: SAMPLE_SERVICE.into(),
        id: "0".into(),
    };
    let sample = v1::Instance {
        key: Some(key),
        address: "localhost".into(),
        mod_revision: 1,
        ..Default::default()
    };
    let sample = instance_from_proto(sample).ok()?;
    let service = ["register", "deregister"].into_iter().find_map(|event| {
        let (sample_channel, _) = mount.message(event, &sample)?;
        let (prefix, suffix) = sample_channel.split_once(SAMPLE_SERVICE)?;
        channel.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok()
    });
    let scope = service.map_or(Scope::All, |name| Scope::Services([name].into()));
    Some(Selector::new(mount.selector_for_prefix("")?.namespace, scope))
}
