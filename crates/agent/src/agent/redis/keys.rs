//! The commands that apply to both hashes and sorted sets.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    arguments::{parse_ttl, unknown_command},
    pubsub::{PATTERN_MAX_BYTES, matches_glob},
    resp::Reply,
    state::ConnectionState,
};
use crate::{
    agent::{
        backend::Backend,
        context::{Context, scan},
        error::{Error, Result},
        snapshot::Snapshot,
    },
    model::Instance,
    mount::{Adapter, Mount},
};

impl ConnectionState {
    pub(super) async fn run_key_command(&self, name: &str, arguments: &[&str]) -> Result<Reply> {
        Ok(match (name, arguments) {
            ("expire", [key, seconds]) => match parse_ttl(seconds)? {
                None => Reply::count(self.delete(key).await?),
                // A sorted set needs no TTL of its own, because each of its members has one.
                Some(_) if self.sorted_set(key).is_ok() => Reply::Integer(self.type_of(key)?.is_some().into()),
                Some(ttl) => {
                    let (written_key, fields) = &self.last_written;
                    let fields = if written_key == key { &fields[..] } else { &[] };
                    Reply::Integer(self.hash(key)?.set_ttl(ttl, fields).await?.into())
                }
            },
            ("ttl", [key]) => match self.hash(key) {
                Ok(hash) => hash.time_to_live().await?,
                Err(_) => Reply::Integer(if self.type_of(key)?.is_some() { -1 } else { -2 }),
            },
            ("type", [key]) => Reply::Status(self.type_of(key)?.unwrap_or("none")),
            ("exists", [_, ..]) => {
                let mut count = 0;
                for key in arguments {
                    count += usize::from(self.type_of(key)?.is_some());
                    tokio::task::yield_now().await;
                }
                Reply::count(count)
            }
            ("del" | "unlink", [_, ..]) => {
                let mut count = 0;
                for key in arguments {
                    count += self.delete(key).await?;
                }
                Reply::count(count)
            }
            ("keys", [pattern]) => self.keys(pattern).await?,
            // Return all matching keys in the first response. COUNT is only a hint, so it is safe to ignore.
            ("scan", [_, options @ ..]) => {
                let (options, []) = options.as_chunks::<2>() else {
                    return Err(unknown_command(name));
                };
                let mut pattern = "*";
                for [option, value] in options {
                    match option.to_ascii_lowercase().as_str() {
                        "match" => pattern = value,
                        "count" => {}
                        _ => return Err(unknown_command(name)),
                    }
                }
                Reply::Array(vec!["0".into(), self.keys(pattern).await?])
            }
            _ => return Err(unknown_command(name)),
        })
    }

    fn mount_of(&self, key: &str) -> Option<&Mount> {
        mounts(&self.context).find(|mount| mount.matches_key(key))
    }

    /// Returns the Redis type of a key, or `None` if the key doesn't exist. A key exists only while it contains
    /// records that are visible to clients.
    fn type_of(&self, key: &str) -> Result<Option<&'static str>> {
        let snapshot = self.context.backend.view.snapshot()?;
        let exists = |mount: &&Mount| snapshot.has_visible_path(mount, key);
        let mount = self.mount_of(key).filter(exists);
        Ok(mount.map(|mount| {
            if mount.adapter() == Adapter::RedisHash {
                "hash"
            } else {
                "zset"
            }
        }))
    }

    /// Deletes a key. Returns 1 if it existed, and 0 otherwise.
    async fn delete(&self, key: &str) -> Result<usize> {
        let Some(mount) = self.mount_of(key) else { return Ok(0) };
        Ok(remove(&self.context.backend, mount, key, |_, _| true).await?.min(1))
    }

    async fn keys(&self, pattern: &str) -> Result<Reply> {
        if pattern.len() > PATTERN_MAX_BYTES {
            return Err(Error::Invalid(format!(
                "pattern too long: at most {PATTERN_MAX_BYTES} bytes are allowed"
            )));
        }
        let (context, pattern) = (Arc::clone(&self.context), pattern.to_owned());
        let snapshot = context.backend.view.snapshot()?;
        let keys = scan(move || {
            let keys = mounts(&context).flat_map(|mount| {
                let paths = snapshot
                    .instances()
                    .filter(|it| it.is_serving())
                    .filter_map(|it| mount.path_of(&it.spec));
                paths.map(|path| match path.rsplit_once('/') {
                    Some((key, _)) if mount.adapter() == Adapter::RedisHash => key.into(),
                    _ => path,
                })
            });
            BTreeSet::from_iter(keys)
                .into_iter()
                .filter(|key| matches_glob(&pattern, key))
                .collect()
        });
        keys.await
    }
}

fn mounts(context: &Context) -> impl Iterator<Item = &Mount> {
    let mounts = &context.config.mounts;
    mounts
        .for_adapter(Adapter::RedisHash)
        .chain(mounts.for_adapter(Adapter::RedisZset))
}

/// Removes each record under `key` for which `is_selected(path, record)` is true. Returns the number of hash fields or
/// sorted set members removed, counting only those that were visible to clients.
pub(super) async fn remove(
    backend: &Backend,
    mount: &Mount,
    key: &str,
    is_selected: impl Fn(&str, &Instance) -> bool,
) -> Result<usize> {
    let attempt = |snapshot: Arc<Snapshot>| {
        let (mut records, mut visible) = (Vec::new(), BTreeSet::new());
        for (path, entry) in snapshot.entries(mount, key) {
            for record in entry.all().iter().filter(|record| is_selected(&path, record)) {
                let name = || {
                    if mount.adapter() == Adapter::RedisHash {
                        path.clone()
                    } else {
                        mount.value_of(record)
                    }
                };
                visible.extend(record.is_serving().then(name));
                records.push(Arc::clone(record));
            }
        }
        let count = visible.len();
        async move { backend.remove(&records).await.map(|()| count) }
    };
    backend.retry_on_conflict(attempt).await
}
