//! Emulates Redis scripts. There is no Lua interpreter: the agent recognizes a few scripts by their SHA-1 hash, and
//! runs the equivalent commands directly.

use sha1::{Digest as _, Sha1};

use super::{
    arguments::{SECONDS, is_one_of, parse_ttl, unknown_command},
    draft::Draft,
    resp::Reply,
};
use crate::{
    agent::error::{Error, Result},
    mount::Adapter,
};

/// The SHA-1 hash of the Hertz framework's registration script, which runs HSET and EXPIRE.
const HERTZ_REGISTER_SHA1: &str = "4bd117fec1b841554056d0dedc0b94d25af7f399";
/// The SHA-1 hash of the Hertz framework's deregistration script, which runs HDEL.
const HERTZ_DEREGISTER_SHA1: &str = "754453807129723dd74624bc436513113d4e9345";

impl Draft<'_> {
    pub(super) fn run_script_command(&mut self, name: &str, arguments: &[&str]) -> Result<Reply> {
        match (name, arguments) {
            ("eval", [script, rest @ ..]) => self.run_script(&sha1(script), rest),
            ("evalsha", [hash, rest @ ..]) if is_known_script(hash) => {
                self.run_script(&hash.to_ascii_lowercase(), rest)
            }
            ("evalsha", [_, ..]) => Err(Error::Invalid(format!("NOSCRIPT {}", unknown_script()))),
            ("script", [action, script]) if is_one_of(action, &["load"]) => {
                let hash = Some(sha1(script)).filter(|hash| is_known_script(hash));
                hash.map(Reply::from).ok_or_else(unknown_script)
            }
            ("script", [action, hashes @ ..]) if is_one_of(action, &["exists"]) => Ok(hashes
                .iter()
                .map(|hash| Reply::Integer(is_known_script(hash).into()))
                .collect()),
            _ => Err(unknown_command(name)),
        }
    }

    fn run_script(&mut self, hash: &str, arguments: &[&str]) -> Result<Reply> {
        match (hash, arguments) {
            (HERTZ_REGISTER_SHA1, ["1", key, field, value, seconds]) => {
                let ttl =
                    parse_ttl(seconds, SECONDS)?.ok_or_else(|| Error::Invalid("the TTL must be positive".into()))?;
                let key = self.writable(Adapter::RedisHash, key)?;
                self.set_fields(key, &[[field, value]])?;
                self.expire(key, ttl)?;
            }
            (HERTZ_DEREGISTER_SHA1, ["1", key, field]) => {
                self.remove_fields(self.writable(Adapter::RedisHash, key)?, &[field]);
            }
            _ => return Err(unknown_script()),
        }
        Ok(Reply::Null)
    }
}

fn sha1(script: &str) -> String {
    format!("{:x}", Sha1::digest(script))
}

fn is_known_script(hash: &str) -> bool {
    is_one_of(hash, &[HERTZ_REGISTER_SHA1, HERTZ_DEREGISTER_SHA1])
}

fn unknown_script() -> Error {
    Error::Invalid("scripts are not supported, except for the Hertz framework's registration scripts".into())
}
