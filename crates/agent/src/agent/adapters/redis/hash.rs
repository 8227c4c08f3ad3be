//! Hashes: either with a field for each instance, or with the fields of one instance, which are called objects here.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};

use super::{
    arguments::{ScanOptions, unknown_command},
    draft::{Draft, own_lease},
    records::Key,
    resp::Reply,
};
use crate::{
    agent::error::{Error, Result},
    model::Ttl,
    mount::{Adapter, Expire},
};

/// The initial TTL of a new field in a mount with `expire = "field"`. It applies until EXPIRE overrides it.
const FIELD_TTL_DEFAULT_MS: u64 = 60_000;
const HMGET_MAX_BYTES: usize = 1 << 20;

impl Draft<'_> {
    pub(super) fn run_hash_command(&mut self, command: &str, name: &str, arguments: &[&str]) -> Result<Reply> {
        let object = self.key(name).filter(|key| key.mount.adapter() == Adapter::RedisObject);
        Ok(match (command, arguments, arguments.as_chunks::<2>()) {
            ("hset" | "hmset", _, (pairs @ [_, ..], [])) => {
                let added = match object {
                    Some(key) => self.edit_object(key, |fields| {
                        fields.extend(pairs.iter().map(|&[a, b]| (a.into(), b.into())));
                    })?,
                    None => self.set_fields(self.writable(Adapter::RedisHash, name)?, pairs)?,
                };
                if command == "hset" {
                    Reply::count(added)
                } else {
                    Reply::OK
                }
            }
            ("hdel", [_, ..], _) => Reply::count(match object {
                Some(key) => {
                    self.edit_object(key, |fields| fields.retain(|field, _| !arguments.contains(&&**field)))?
                }
                None => self
                    .readable(Adapter::RedisHash, name)?
                    .map_or(0, |key| self.remove_fields(key, arguments)),
            }),
            ("hget" | "hexists", [field], _) => {
                let value = match object {
                    Some(key) => self.object_fields(key).remove(*field),
                    None => self
                        .readable(Adapter::RedisHash, name)?
                        .and_then(|key| self.records.value_at(key.mount, &key.path_of(field))),
                };
                if command == "hget" {
                    value.into()
                } else {
                    Reply::Integer(value.is_some().into())
                }
            }
            _ => {
                let wanted = (command == "hmget").then_some(arguments);
                let fields = match object {
                    Some(key) => self.object_fields(key),
                    None => self
                        .readable(Adapter::RedisHash, name)?
                        .map(|key| self.fields(key, wanted))
                        .unwrap_or_default(),
                };
                read_fields(command, arguments, fields)?
            }
        })
    }

    /// Returns the values of the wanted fields, or of all.
    fn fields(&self, key: Key<'_>, wanted: Option<&[&str]>) -> BTreeMap<String, String> {
        let entries = match wanted {
            Some(wanted) => self.records.entries_of(key, wanted),
            None => self.records.entries(key),
        };
        let fields = entries.into_iter().filter_map(|(mut path, entry)| {
            let value = key.mount.value_of(entry.visible()?);
            Some((path.split_off(key.name.len() + 1), value))
        });
        fields.collect()
    }

    /// Returns the number of fields that were added.
    pub(super) fn set_fields(&mut self, key: Key<'_>, pairs: &[[&str; 2]]) -> Result<usize> {
        let (mut added, key_lease) = (0, self.lease_of(key));
        for [field, value] in pairs {
            let path = key.path_of(field);
            let mut spec = key
                .mount
                .parse_record(&path, value.as_bytes())
                .map_err(Error::Invalid)?;
            let lease = match (key.mount.expire(), self.records.get(&spec.key).and_then(|it| it.lease)) {
                (Expire::Key, _) => self.shorter_lease(&spec, key_lease),
                (Expire::Host, _) => self.tie(key, &mut spec, key_lease),
                (Expire::Field, Some((_, ttl))) => own_lease(ttl),
                (Expire::Field, None) => own_lease(Ttl::from_ms(FIELD_TTL_DEFAULT_MS).expect("the default is valid")),
            };
            added += usize::from(self.records.at(key.mount, &path).visible().is_none());
            self.put_at(key.mount, &path, spec, lease)?;
        }
        self.last_written = (
            key.name.into(),
            pairs.iter().map(|[field, _]| (*field).into()).collect(),
        );
        Ok(added)
    }

    /// Returns the number of removed fields that were visible to clients.
    pub(super) fn remove_fields(&mut self, key: Key<'_>, fields: &[&str]) -> usize {
        let entries = self.records.entries_of(key, fields);
        entries.values().filter(|entry| self.remove(entry.all())).count()
    }

    fn object_fields(&self, key: Key<'_>) -> BTreeMap<String, String> {
        match self.partial_objects.get(key.name) {
            Some((fields, _)) => fields.clone(),
            None => parse_object(self.records.value_at(key.mount, key.name).as_deref()),
        }
    }

    /// Returns the number of fields that `edit` has added or removed.
    fn edit_object(&mut self, key: Key<'_>, edit: impl FnOnce(&mut BTreeMap<String, String>)) -> Result<usize> {
        let entry = self.records.at(key.mount, key.name);
        // The heartbeat of a drained instance must still find its other fields.
        let current = entry.visible().or(entry.all().first());
        let mut fields = match self.partial_objects.remove(key.name) {
            Some((fields, _)) => fields,
            None => parse_object(current.map(|record| key.mount.value_of(record)).as_deref()),
        };
        let count = fields.len();
        edit(&mut fields);
        let difference = count.abs_diff(fields.len());
        match key
            .mount
            .parse_record(key.name, serde_json::json!(fields).to_string().as_bytes())
        {
            _ if fields.is_empty() => drop(self.remove(entry.all())),
            Ok(spec) => self.put_at(key.mount, key.name, spec, current.and_then(|record| record.lease))?,
            Err(reason) => drop(self.partial_objects.insert(key.name.into(), (fields, reason))),
        }
        Ok(difference)
    }
}

fn parse_object(value: Option<&str>) -> BTreeMap<String, String> {
    let members: Map<String, Json> = value
        .and_then(|value| serde_json::from_str(value).ok())
        .unwrap_or_default();
    let field = |(name, member)| match member {
        Json::Null => None,
        Json::String(text) => Some((name, text)),
        other => Some((name, other.to_string())),
    };
    members.into_iter().filter_map(field).collect()
}

fn read_fields(command: &str, arguments: &[&str], fields: BTreeMap<String, String>) -> Result<Reply> {
    Ok(match (command, arguments) {
        ("hmget", [_, ..]) => {
            let values = || arguments.iter().map(|field| fields.get(*field));
            // Limit the reply's size, because a short request could produce a huge reply by repeating the same field.
            if values().flatten().map(String::len).sum::<usize>() > HMGET_MAX_BYTES {
                return Err(Error::Invalid("the reply is too large: ask for fewer fields".into()));
            }
            values().map(Option::<&String>::cloned).collect()
        }
        ("hgetall", []) => Reply::Map(
            fields
                .into_iter()
                .map(|(field, value)| (field.into(), value.into()))
                .collect(),
        ),
        ("hscan", _) => {
            ScanOptions::parse(command, arguments)?.reply(fields.into_iter().map(|(field, value)| (field, Some(value))))
        }
        ("hkeys", []) => fields.into_keys().collect(),
        ("hvals", []) => fields.into_values().collect(),
        ("hlen", []) => Reply::count(fields.len()),
        _ => return Err(unknown_command(command)),
    })
}
