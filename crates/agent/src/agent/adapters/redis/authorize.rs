//! Rejects the commands and subscriptions for services that the agent doesn't import, or the caller has no grant on.
//!
//! A key may hold several services. So `records` also hides what the caller may not read, and `commit` checks each write.

use super::arguments::is_write;
use crate::{
    agent::{backend::Access, config::Config, error::Result, import::Import},
    model::{Role, Scope, Selector},
    mount::Mount,
    wire::{instance::instance_from_proto, text::truncate, v1},
};

pub(super) fn check_command(config: &Config, access: &Access, command: &str, arguments: &[&str]) -> Result<()> {
    let role = if is_write(command) { Role::Write } else { Role::Read };
    let keys = match (command, arguments) {
        ("publish", [channel, ..]) => return authorize_channel(config, access, Role::Write, channel),
        _ if config.import == Import::ALL && access.is_unrestricted(role) => None,
        ("ping" | "script" | "keys" | "scan", _) => None,
        ("mget" | "exists" | "del" | "unlink", _) => Some(arguments),
        ("eval" | "evalsha", _) => arguments.get(2..3),
        _ => arguments.get(..1),
    };
    for key in keys.unwrap_or_default() {
        let selectors = || {
            let mounts = config.mounts.for_redis().filter(|mount| mount.matches_key(key));
            mounts.filter_map(|mount| mount.selector_below(key))
        };
        let is_allowed = selectors().any(|it| access.allows_some(role, &it)) || selectors().next().is_none();
        access.require(
            is_allowed,
            role,
            format_args!("the service of the key {:?}", truncate(key)),
        )?;
        config.import.require_overlap(selectors())?;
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
    config.import.require_overlap(selectors_of_channel(config, channel))
}

pub(super) fn authorize_channel(config: &Config, access: &Access, role: Role, channel: &str) -> Result<()> {
    if access.is_unrestricted(role) {
        return Ok(());
    }
    if config.mounts.for_redis().any(|mount| mount.generates(channel)) {
        let is_allowed = selectors_of_channel(config, channel).any(|it| access.allows_some(role, &it));
        return access.require(
            is_allowed,
            role,
            format_args!("the service of the channel {:?}", truncate(channel)),
        );
    }
    let key = key_of_channel(channel);
    access.require(
        access.allows_key(role, key.as_bytes()),
        role,
        format_args!("the key {:?}", truncate(&key)),
    )
}

/// Returns the key whose grants apply to a channel that no mount generates.
pub(super) fn key_of_channel(channel: &str) -> String {
    format!("/redis/channels/{channel}")
}

fn selectors_of_channel(config: &Config, channel: &str) -> impl Iterator<Item = Selector> {
    let mounts = config.mounts.for_redis().filter(|mount| mount.generates(channel));
    mounts.filter_map(|mount| selector_of_channel(mount, channel))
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
