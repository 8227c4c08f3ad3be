//! Sets, whose members are instances. Sorted sets find and remove their members in the same way.

use std::{collections::BTreeMap, sync::Arc};

use rand::seq::IteratorRandom as _;

use super::{
    arguments::{ScanOptions, unknown_command},
    draft::Draft,
    records::Key,
    resp::Reply,
};
use crate::{
    agent::error::{Error, Result},
    model::Instance,
    mount::Adapter,
};

/// The records of each member, including those that aren't serving.
pub(super) type Members = BTreeMap<String, Vec<Arc<Instance>>>;

impl Draft<'_> {
    pub(super) fn run_set_command(&mut self, command: &str, name: &str, arguments: &[&str]) -> Result<Reply> {
        if let ("sadd", [_, ..]) = (command, arguments) {
            return self
                .add_members(self.writable(Adapter::RedisSet, name)?, arguments)
                .map(Reply::count);
        }
        let key = self.readable(Adapter::RedisSet, name)?;
        if let ("srem", [_, ..]) = (command, arguments) {
            return key
                .map_or(Ok(0), |key| self.remove_members(key, arguments))
                .map(Reply::count);
        }
        let mut members = key.map(|key| self.members(key)).unwrap_or_default();
        members.retain(|_, records| records.iter().any(|record| record.is_serving()));
        Ok(match (command, arguments) {
            ("smembers", []) => Reply::Set(members.into_keys().map(Reply::from).collect()),
            ("sismember", [member]) => Reply::Integer(members.contains_key(*member).into()),
            ("scard", []) => Reply::count(members.len()),
            ("srandmember", []) => members.into_keys().choose(&mut rand::rng()).into(),
            ("sscan", _) => {
                ScanOptions::parse(command, arguments)?.reply(members.into_keys().map(|member| (member, None)))
            }
            _ => return Err(unknown_command(command)),
        })
    }

    pub(super) fn members(&self, key: Key<'_>) -> Members {
        let mut members = Members::new();
        for record in self.records.in_key(key) {
            members.entry(key.mount.value_of(&record)).or_default().push(record);
        }
        members
    }

    fn add_members(&mut self, key: Key<'_>, added: &[&str]) -> Result<usize> {
        let (mut members, lease) = (self.members(key), self.lease_of(key));
        let count = members.len();
        for &member in added {
            // An instance that is there already keeps its lease, and the fields that the member doesn't have.
            if members.insert(member.into(), Vec::new()).is_some() {
                continue;
            }
            if key.mount.is_index() {
                self.announced.push((key.name.into(), member.into()));
            } else {
                let spec = key
                    .mount
                    .parse_record(key.name, member.as_bytes())
                    .map_err(Error::Invalid)?;
                self.put(key.mount, spec, lease)?;
            }
        }
        Ok(members.len() - count)
    }

    /// Returns the number of removed members that were visible to clients.
    pub(super) fn remove_members(&mut self, key: Key<'_>, removed: &[&str]) -> Result<usize> {
        let (mut members, mut count) = (self.members(key), 0);
        for member in removed {
            // A record may be rendered with other whitespace than its client has used.
            let by_key = || {
                let spec = key.mount.parse_record(key.name, member.as_bytes()).ok()?;
                let record = self
                    .records
                    .get(&spec.key)
                    .filter(|record| !key.mount.is_as_written(record))?;
                Some(key.mount.value_of(record))
            };
            let records = members.remove(*member).or_else(|| members.remove(&by_key()?));
            count += usize::from(self.remove_from(key, &records.unwrap_or_default())?);
        }
        Ok(count)
    }

    /// Like [`Self::remove`], but doesn't take the removal of a service's name for that of its instances.
    pub(super) fn remove_from(&mut self, key: Key<'_>, records: &[Arc<Instance>]) -> Result<bool> {
        if key.mount.lists_services() && !records.is_empty() {
            return Err(Error::Invalid(
                "a service stays in this set for as long as it has instances".into(),
            ));
        }
        Ok(self.remove(records))
    }
}
