//! Sets, whose members are instances. Sorted sets find and remove their members in the same way.

use std::{collections::BTreeSet, sync::Arc};

use rand::seq::IteratorRandom as _;

use super::{
    arguments::{ScanOptions, unknown_command},
    draft::Draft,
    members::Members,
    records::Key,
    resp::Reply,
};
use crate::{
    agent::error::{Error, Result},
    model::Instance,
    mount::Adapter,
};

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
        let all = || key.map(|key| self.serving_members(key)).unwrap_or_default().into_iter();
        Ok(match (command, arguments) {
            ("smembers", []) => Reply::Set(all().map(Reply::from).collect()),
            ("sismember", [member]) => Reply::Integer(key.is_some_and(|key| self.is_member(key, member)).into()),
            ("scard", []) => Reply::count(all().len()),
            ("srandmember", []) => all().choose(&mut rand::rng()).into(),
            ("sscan", _) => ScanOptions::parse(command, arguments)?.reply(all().map(|member| (member, None))),
            _ => return Err(unknown_command(command)),
        })
    }

    fn serving_members(&self, key: Key<'_>) -> BTreeSet<String> {
        let records = self.records.in_key(key);
        let serving = records.iter().filter(|record| record.is_serving());
        serving.map(|record| key.mount.value_of(record)).collect()
    }

    fn is_member(&self, key: Key<'_>, member: &str) -> bool {
        let members = Members::new(&self.records, key);
        members.records_of(member).any(|record| record.is_serving())
    }

    fn add_members(&mut self, key: Key<'_>, added: &[&str]) -> Result<usize> {
        let members = Members::new(&self.records, key);
        let lease = self.lease_of(key);
        let mut new_members = BTreeSet::new();
        for &member in added {
            // An instance that is there already keeps its lease, and the fields that the member doesn't have.
            if members.contains(member) || !new_members.insert(member) {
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
        Ok(new_members.len())
    }

    /// Returns the number of removed members that were visible to clients.
    pub(super) fn remove_members(&mut self, key: Key<'_>, removed: &[&str]) -> Result<usize> {
        let members = Members::new(&self.records, key);
        let mut taken = BTreeSet::new();
        let mut take = |member: &str| {
            if !taken.insert(member.to_owned()) {
                return None;
            }
            let records = Vec::from_iter(members.records_of(member).cloned());
            (!records.is_empty()).then_some(records)
        };
        let mut count = 0;
        for &member in removed {
            // A record may be rendered with other whitespace than its client has used.
            let by_key = || {
                let spec = key.mount.parse_record(key.name, member.as_bytes()).ok()?;
                let record = self
                    .records
                    .get(&spec.key)
                    .filter(|record| !key.mount.is_as_written(record))?;
                Some(key.mount.value_of(record))
            };
            let records = take(member).or_else(|| take(by_key()?.as_str()));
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
