//! The driver of the Rust library's keys and locks, for `test_keys.py`.

mod driver_requests;

use std::collections::HashMap;

use roster_client::{Client, Condition, DEFAULT_TTL, Keys, Lock, WatchedKey};
use serde_json::{Value, json};

use self::driver_requests::{Request, Result, serve};

#[tokio::main]
async fn main() -> Result<()> {
    let mut driver = Driver {
        keys: Client::from_env()?.keys(),
        watched: HashMap::new(),
        locks: HashMap::new(),
        fences: HashMap::new(),
    };
    serve(async |request| driver.answer(request).await).await
}

struct Driver {
    keys: Keys,
    watched: HashMap<String, WatchedKey>,
    locks: HashMap<String, Lock>,
    /// These outlive their locks.
    fences: HashMap<String, Condition>,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Driver {
    async fn answer(&mut self, request: &Request) -> Result<Value> {
        let name = request.text("name").ok_or("no name")?;
        Ok(match request.text("op").ok_or("no op")? {
            "get" => match self.keys.get(name).await? {
                Some(entry) => json!({ "value": entry.text()?, "revision": entry.revision }),
                None => json!({ "value": null, "revision": 0 }),
            },
            "list" => {
                let entries = self.keys.list(name).await?;
                json!({ "entries": Vec::from_iter(entries.iter().map(|it| [text(&it.key), text(&it.value)])) })
            }
            "put" => {
                let value = request.text("value").ok_or("no value")?;
                json!({ "revision": self.keys.put_if(name, value, self.condition(request)).await? })
            }
            "delete" => json!({ "existed": self.keys.delete_if(name, self.condition(request)).await? }),
            "watch" => {
                let watched = match request.text("cache_file") {
                    Some(path) => self.keys.watch_with_cache(name, path).await?,
                    None => self.keys.watch(name).await?,
                };
                self.watched.insert(name.into(), watched);
                json!({})
            }
            "value" => json!({ "value": self.watched[name].get().map(|entry| text(&entry.value)) }),
            "age" => json!({ "age_ms": self.watched[name].age().map(|age| age.as_secs_f64() * 1e3) }),
            "lock" => json!({ "token": self.lock(name, request).await? }),
            "held" => json!({ "held": self.locks.get(name).is_some_and(Lock::is_held) }),
            "unlock" => {
                self.locks.remove(name).ok_or("no such lock")?.release().await?;
                json!({})
            }
            "leader" => {
                let (value, token) = self
                    .keys
                    .leader(name)
                    .await?
                    .map(|it| (text(&it.value), it.fencing_token))
                    .unzip();
                json!({ "value": value, "token": token })
            }
            op => return Err(format!("unknown op {op}").into()),
        })
    }

    fn condition(&self, request: &Request) -> Condition {
        let fence = request
            .text("fence")
            .map(|name| self.fences[name].clone())
            .unwrap_or_default();
        match request.number("revision") {
            Some(revision) => fence.revision(revision),
            None => fence,
        }
    }

    async fn lock(&mut self, name: &str, request: &Request) -> Result<Option<i64>> {
        let wanted = match request.text("value") {
            Some(value) => self.keys.election(name, value),
            None => self.keys.lock(name),
        };
        let wanted = wanted.ttl(request.duration("ttl_ms").unwrap_or(DEFAULT_TTL));
        let acquired = match request.duration("wait_ms") {
            Some(wait) => wanted.try_acquire(wait).await?,
            None => Some(wanted.acquire().await?),
        };
        let Some(lock) = acquired else { return Ok(None) };
        let token = lock.fencing_token();
        self.fences.insert(name.into(), lock.fence());
        self.locks.insert(name.into(), lock);
        Ok(Some(token))
    }
}
