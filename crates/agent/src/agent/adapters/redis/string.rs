//! Strings: one key for each instance.

use super::{
    arguments::{MILLISECONDS, SECONDS, parse_ttl, syntax_error, unknown_command},
    draft::{Draft, own_lease},
    resp::{Reply, SizeLimit},
};
use crate::{
    agent::error::{Error, Result},
    mount::Adapter,
};

impl Draft<'_> {
    pub(super) async fn run_string_command(&mut self, command: &str, arguments: &[&str]) -> Result<Reply> {
        let is_set = match (command, arguments) {
            ("get", [name]) => return self.get_string(name),
            ("mget", [_, ..]) => {
                let (mut values, mut limit) = (Vec::new(), SizeLimit::default());
                for name in arguments {
                    values.push(limit.admit(self.get_string(name).unwrap_or(Reply::Null))?);
                    tokio::task::yield_now().await;
                }
                return Ok(Reply::Array(values));
            }
            ("setnx", [name, value]) => return Ok(Reply::Integer(self.set_string(name, value, &["nx"])?.into())),
            ("setex", [name, time, value]) => self.set_string(name, value, &["ex", time])?,
            ("psetex", [name, time, value]) => self.set_string(name, value, &["px", time])?,
            ("set", [name, value, options @ ..]) => self.set_string(name, value, options)?,
            _ => return Err(unknown_command(command)),
        };
        Ok(if is_set { Reply::OK } else { Reply::Null })
    }

    fn get_string(&self, name: &str) -> Result<Reply> {
        let key = self.readable(Adapter::RedisString, name)?;
        Ok(key.and_then(|key| self.records.value_at(key.mount, name)).into())
    }

    /// Returns false if the condition in `options` doesn't hold.
    fn set_string(&mut self, name: &str, value: &str, options: &[&str]) -> Result<bool> {
        let key = self.writable(Adapter::RedisString, name)?;
        let spec = key.mount.parse_record(name, value.as_bytes()).map_err(Error::Invalid)?;
        let current = self.records.get(&spec.key);
        let (mut must_exist, mut lease, mut options) = (None, None, options.iter());
        while let Some(option) = options.next() {
            match option.to_ascii_lowercase().as_str() {
                word @ ("nx" | "xx") if must_exist.is_none() => must_exist = Some(word == "xx"),
                "keepttl" if lease.is_none() => lease = Some(current.and_then(|record| record.lease)),
                word @ ("ex" | "px") if lease.is_none() => {
                    let unit = if word == "ex" { SECONDS } else { MILLISECONDS };
                    let ttl = parse_ttl(options.next().ok_or_else(syntax_error)?, unit)?;
                    lease =
                        Some(own_lease(ttl.ok_or_else(|| {
                            Error::Invalid("invalid expire time in 'set' command".into())
                        })?));
                }
                _ => return Err(syntax_error()),
            }
        }
        if must_exist.is_some() && !key.mount.path_determines_id() {
            return Err(Error::Invalid(
                "NX and XX need a mount whose path determines the instance".into(),
            ));
        }
        if must_exist.is_some_and(|must_exist| must_exist == self.records.in_key(key).is_empty()) {
            return Ok(false);
        }
        self.put_at(key.mount, name, spec, lease.flatten()).map(|()| true)
    }
}
