//! The commands that apply to keys of all types.

use std::collections::BTreeSet;

use tokio::task::yield_now;

use super::{
    arguments::{MILLISECONDS, SECONDS, ScanOptions, parse_ttl, unknown_command},
    authorize::check_key_prefix,
    draft::Draft,
    glob::matches_glob,
    records::{Key, key_of},
    resp::Reply,
};
use crate::{
    agent::{error::Result, shared::context::scan},
    model::Instance,
    mount::{Adapter, Mount},
};

impl Draft<'_> {
    pub(super) async fn run_key_command(&mut self, command: &str, arguments: &[&str]) -> Result<Reply> {
        let unit = if command.starts_with('p') {
            MILLISECONDS
        } else {
            SECONDS
        };
        Ok(match (command, arguments) {
            ("expire" | "pexpire", [name, time]) => {
                let existed = self.existing(name).is_some();
                match (self.key(name), parse_ttl(time, unit)?) {
                    (Some(key), Some(ttl)) => self.expire(key, ttl)?,
                    _ => drop(self.delete(name)?),
                }
                Reply::Integer(existed.into())
            }
            ("ttl" | "pttl", [name]) => Reply::Integer(match self.existing(name) {
                Some(key) => self.time_to_live(key).await?.map_or(-1, |time| {
                    ((time + unit / 2).as_millis() / unit.as_millis())
                        .try_into()
                        .unwrap_or(i64::MAX)
                }),
                None => -2,
            }),
            ("type", [name]) => Reply::Status(self.existing(name).map_or("none", |key| type_of(key.mount))),
            ("exists" | "del" | "unlink", [_, ..]) => {
                let mut count = 0;
                for name in arguments {
                    yield_now().await;
                    count += usize::from(if command == "exists" {
                        self.existing(name).is_some()
                    } else {
                        self.delete(name)?
                    });
                }
                Reply::count(count)
            }
            ("keys", [pattern]) => {
                let options = ScanOptions::parse(command, &["0", "match", pattern])?;
                Reply::from_iter(self.keys(options).await?)
            }
            ("scan", _) => {
                let keys = self.keys(ScanOptions::parse(command, arguments)?).await?;
                Reply::Array(vec!["0".into(), Reply::from_iter(keys)])
            }
            ("dbsize", []) => Reply::count(self.keys(ScanOptions::parse(command, &["0"])?).await?.len()),
            _ => return Err(unknown_command(command)),
        })
    }

    fn existing<'a>(&'a self, name: &'a str) -> Option<Key<'a>> {
        self.key(name).filter(|key| self.records.exists(*key))
    }

    /// Returns true if the key existed.
    fn delete(&mut self, name: &str) -> Result<bool> {
        self.partial_objects.remove(name);
        self.key(name)
            .map_or(Ok(false), |key| self.remove_from(key, &self.records.in_key(key)))
    }

    async fn keys(&self, ScanOptions { pattern, kind }: ScanOptions) -> Result<Vec<String>> {
        let prefix = pattern
            .split(['*', '?', '[', '\\'])
            .next()
            .unwrap_or_default()
            .to_owned();
        check_key_prefix(&self.context.config, &prefix)?;
        let (mounts, records) = (self.context.config.mounts.clone(), self.records.clone());
        scan(move || {
            let mut keys = BTreeSet::new();
            // A program that lists its own keys doesn't expect other views of the same instances among them.
            let has_own_key = |record: &Instance| {
                let own = mounts.for_redis().filter(|mount| mount.is_only_own());
                own.filter_map(|mount| mount.path_of(&record.spec))
                    .any(|path| matches_glob(&pattern, &path))
            };
            for mount in mounts
                .for_redis()
                .filter(|mount| kind.as_ref().is_none_or(|kind| kind == type_of(mount)))
            {
                let selector = mount.selector_for_prefix(&prefix);
                let serving = records.select(selector.as_ref()).filter(|record| record.is_serving());
                let serving = serving.filter(|record| mount.is_only_own() || kind.is_some() || !has_own_key(record));
                keys.extend(serving.filter_map(|record| Some(key_of(mount, &mount.path_of(&record.spec)?).to_owned())));
            }
            keys.into_iter().filter(|key| matches_glob(&pattern, key)).collect()
        })
        .await
    }
}

fn type_of(mount: &Mount) -> &'static str {
    match mount.adapter() {
        Adapter::RedisZset => "zset",
        Adapter::RedisSet => "set",
        Adapter::RedisString => "string",
        _ => "hash",
    }
}
