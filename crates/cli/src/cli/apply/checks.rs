//! Finds the changes that the cluster would refuse, before any is made.

use std::collections::BTreeSet;

use roster_api::v1;

use super::{
    object::{Change, Content, Id},
    write::{key_writes, request_of, split_target},
};
use crate::{
    cli::{failure::Failure, kv::batch, rules, session::Session, settings::check_versioned_keys},
    model::{Grant, InstanceId, Namespace, Role, ServiceName},
    wire::{access::grant_from_proto, command::Write},
};

const NEEDED_FORMAT: u32 = 5;

pub(super) async fn run(session: &Session, changes: &[Change], is_forced: bool) -> Result<(), Failure> {
    let caller = session.client.caller().await?;
    let grants = Vec::from_iter(caller.grants.iter().filter_map(grant_from_proto));
    for change in changes {
        let refuse = |reason: &str| Err(Failure::Other(format!("cannot change the {}: {reason}", change.id)));
        let no_id = || -> InstanceId { unreachable!("each instance has an id") };
        if let Some(Err(errors)) = request_of(change).map(|request| Write::new(request, no_id)) {
            return refuse(&errors.to_string());
        }
        if !may_write(&grants, &change.id) {
            return refuse("the token in use may not write it");
        }
        if change.before.as_ref().is_some_and(|it| it.has_lease) {
            return refuse("it has a lease, and so belongs to a running program");
        }
        let is_admin = |grant: &v1::Grant| grant.role() == v1::grant::Role::Admin;
        match (&change.id, &change.after) {
            (Id::Token(_), Some(Content::Token(grants))) if grants.iter().any(is_admin) => {}
            (Id::Token(name), _) if *name == caller.token => return refuse("it is in use, and would lose its access"),
            (_, Some(Content::Setting(setting))) => check_versioned_keys(session, setting, is_forced).await?,
            (_, Some(Content::Split(shares))) if !is_forced => {
                let known = versions(session, &change.id, changes).await?;
                if let Some((version, _)) = shares.iter().find(|(it, share)| **share > 0 && !known.contains(*it)) {
                    return refuse(&format!("no instance has the version {version:?}; add --force"));
                }
            }
            _ => {}
        }
    }
    let is_new_call = |it: &Change| matches!((&it.id, &it.before), (Id::Split(..), _) | (Id::Token(_), Some(_)));
    // A team's token may not read the settings.
    if changes.iter().any(is_new_call)
        && session
            .client
            .settings()
            .await
            .is_ok_and(|it| it.format < NEEDED_FORMAT)
    {
        return Err(Failure::Other("splits and changes of tokens need log format 5".into()));
    }
    batch::rehearse(&session.client, &key_writes(changes)).await
}

/// The rehearsal checks the keys.
fn may_write(grants: &[Grant], id: &Id) -> bool {
    grants.iter().any(|grant| match (grant, id) {
        (Grant::Admin, _) | (_, Id::Key(_)) => true,
        (
            Grant::Services(Role::Write, pattern),
            Id::Instance(namespace, service, _) | Id::Split(namespace, service),
        ) => {
            let namespace = Namespace::parse(namespace).ok();
            ServiceName::parse(service).is_ok_and(|service| pattern.covers_service(namespace.as_ref(), &service))
        }
        _ => false,
    })
}

/// Returns the versions that the service of a split has, or gets with these changes.
async fn versions(session: &Session, split: &Id, changes: &[Change]) -> Result<BTreeSet<String>, Failure> {
    let target = split_target(split);
    let instances = rules::covered_instances(&session.client, &target).await?.instances;
    let new = changes.iter().filter_map(|change| match (&change.id, &change.after) {
        (Id::Instance(namespace, service, _), Some(Content::Instance(spec))) => {
            ((namespace, service) == (&target.namespace, &target.service)).then(|| spec.version.to_string())
        }
        _ => None,
    });
    Ok(instances.into_iter().map(|it| it.version).chain(new).collect())
}
