//! Rejects the requests for services that the agent doesn't import.

use super::{
    tree::{mount_at, mounts_below},
    wire::Request,
};
use crate::{
    agent::{config::Config, error::Result, import::Import},
    model::zookeeper::path::ROOT,
};

pub(super) fn check_request(config: &Config, request: &Request) -> Result<()> {
    match request {
        Request::Write(operation) => check_path(config, &operation.path),
        Request::Multi(operations) => operations.iter().try_for_each(|it| check_path(config, &it.path)),
        Request::Read(read) => check_path(config, &read.path),
        Request::MultiRead(reads) => reads.iter().try_for_each(|(_, read)| check_path(config, &read.path)),
        Request::CountDescendants { path } => check_path(config, path),
        _ => Ok(()),
    }
}

pub(super) fn check_path(config: &Config, path: &str) -> Result<()> {
    if config.import == Import::ALL || path == ROOT {
        return Ok(());
    }
    let mounts = mounts_below(&config.mounts, path).chain(mount_at(&config.mounts, path));
    config
        .import
        .require_overlap(mounts.filter_map(|mount| mount.selector_below(path)))
}
