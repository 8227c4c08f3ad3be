//! Serves `/v1/kv/` and `/v1/txn`.

use std::mem;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use roster_api::input::text_file;
use serde_json::{Value as Json, json};

use super::{
    call::{Call, Reply, json, text},
    commit::{Committed, Conflicts, commit},
    entry::{Entry, VALUE_MAX_BYTES, ranges, validate_key},
    operation::{Failure, Operation, Verb},
    query::{Answer, Freshness},
};
use crate::{
    agent::{
        adapters::consul::input::object::Object,
        error::{Error, Result},
        shared::context::scan,
    },
    model::{KeyRange, limits::TXN_OPERATIONS_MAX},
    wire::text::{parse_digits, truncate},
};

/// The maximum number of keys whose JSON is written on an async thread.
const INLINE_KEYS_MAX: usize = 200;
/// Says that the caller's grants may hide a part of a list.
const FILTERED_HEADER: &str = "x-consul-results-filtered-by-acls";

impl Call<'_> {
    pub(super) async fn read_keys(&self, key: &str) -> Result<Reply> {
        let is_prefix = self.params.has("recurse") || self.params.has("keys");
        validate_key(key, is_prefix)?;
        let asked = ranges(key, is_prefix);
        if !is_prefix {
            return self.read_entries(&asked, &[], false).await;
        }
        let readable = self.access.readable_parts(&asked);
        let mut reply = if self.params.has("keys") {
            self.list_names(key, &readable).await?
        } else {
            let parent = key
                .trim_end_matches('/')
                .rfind('/')
                .map(|end| ranges(&key[..=end], true));
            let directory = self.access.readable_parts(&parent.unwrap_or_default());
            self.read_entries(&readable, &directory, true).await?
        };
        if readable != asked {
            reply
                .headers_mut()
                .insert(FILTERED_HEADER, HeaderValue::from_static("true"));
        }
        Ok(reply)
    }

    async fn read_entries(&self, ranges: &[KeyRange], directory: &[KeyRange], is_prefix: bool) -> Result<Reply> {
        let Answer { mut listing, freshness } = self.query(ranges, directory, false).await?;
        let kvs = mem::take(&mut listing.kvs);
        let reply = match kvs.as_slice() {
            [] => text(StatusCode::NOT_FOUND, ""),
            [kv] if !is_prefix && self.params.has("raw") => text(StatusCode::OK, kv.value.clone()),
            _ => {
                let is_small = kvs.len() <= INLINE_KEYS_MAX;
                let render = move || {
                    let entries = kvs.into_iter().map(Entry::from_stored);
                    json(
                        StatusCode::OK,
                        &Vec::from_iter(entries.map(|(key, entry)| entry.to_json(key))),
                    )
                };
                if is_small { render() } else { scan(render).await? }
            }
        };
        Ok(freshness.add_to(reply))
    }

    async fn list_names(&self, prefix: &str, ranges: &[KeyRange]) -> Result<Reply> {
        let Answer { listing, freshness } = self.query(ranges, &[], true).await?;
        // Consul accepts both spellings.
        let separator = self.params.first("separator").or(self.params.first("seperator"));
        let mut names = Vec::new();
        for kv in &listing.kvs {
            let mut name = String::from_utf8_lossy(&kv.key).into_owned();
            if let Some(separator) = separator
                && let Some(position) = name.strip_prefix(prefix).and_then(|rest| rest.find(separator))
            {
                name.truncate(prefix.len() + position + separator.len());
            }
            names.push(name);
        }
        names.dedup();
        let is_missing = names.is_empty() && !prefix.is_empty();
        Ok(freshness.add_to(if is_missing {
            text(StatusCode::NOT_FOUND, "")
        } else {
            json(StatusCode::OK, &names)
        }))
    }

    pub(super) async fn put_key(&self, key: &str, value: Bytes) -> Result<Reply> {
        let verb = self.verb(&[("cas", Verb::Cas), ("acquire", Verb::Lock), ("release", Verb::Unlock)])?;
        let session = self.params.first("acquire").or(self.params.first("release"));
        let operation = Operation {
            verb: verb.unwrap_or(Verb::Set),
            key: key.into(),
            value,
            flags: self.number("flags")?,
            index: self.number("cas")?,
            session: truncate(session.unwrap_or_default()).into(),
        };
        self.write(operation).await
    }

    pub(super) async fn delete_keys(&self, key: &str) -> Result<Reply> {
        let verb = self.verb(&[("cas", Verb::DeleteCas), ("recurse", Verb::DeleteTree)])?;
        let operation = Operation {
            verb: verb.unwrap_or(Verb::Delete),
            key: key.into(),
            index: self.number("cas")?,
            ..Operation::default()
        };
        self.write(operation).await
    }

    async fn write(&self, operation: Operation) -> Result<Reply> {
        validate(&operation)?;
        let conflicts = match operation.verb {
            Verb::Set | Verb::Delete => Conflicts::NewHolder,
            _ => Conflicts::Any,
        };
        let Committed { results, .. } = commit(self, &[operation], conflicts).await?;
        match results.err().and_then(|mut failures| failures.pop()) {
            Some((_, Failure::Session(reason))) => Err(Error::Failed(reason)),
            failure => Ok(json(StatusCode::OK, &failure.is_none())),
        }
    }

    pub(super) async fn transaction(&self, body: &[u8]) -> Result<Reply> {
        let operations = parse_transaction(body)?;
        let Committed { results, revision } = commit(self, &operations, Conflicts::Any).await?;
        let reply = match results {
            Ok(results) => {
                let results = results
                    .into_iter()
                    .map(|(key, entry)| json!({ "KV": entry.to_json(key) }));
                json(
                    StatusCode::OK,
                    &json!({ "Results": Vec::from_iter(results), "Errors": null }),
                )
            }
            Err(failures) => {
                let errors = failures
                    .iter()
                    .map(|(index, failure)| json!({ "OpIndex": index, "What": failure }));
                json(
                    StatusCode::CONFLICT,
                    &json!({ "Results": null, "Errors": Vec::from_iter(errors) }),
                )
            }
        };
        Ok(Freshness {
            index: revision,
            age: None,
        }
        .add_to(reply))
    }

    /// Returns the verb whose parameter is present.
    fn verb(&self, choices: &[(&str, Verb)]) -> Result<Option<Verb>> {
        let mut present = choices.iter().filter(|(name, _)| self.params.has(name));
        match (present.next(), present.next()) {
            (Some((first, _)), Some((second, _))) => {
                Err(Error::Invalid(format!("Conflicting flags: {first} and {second}")))
            }
            (choice, _) => Ok(choice.map(|(_, verb)| *verb)),
        }
    }

    fn number(&self, name: &str) -> Result<u64> {
        if !self.params.has(name) {
            return Ok(0);
        }
        let number = self.params.first(name).and_then(parse_digits);
        number.ok_or_else(|| {
            Error::Invalid(format!(
                "invalid value for {name}: expected a number from 0 to 2^64 - 1"
            ))
        })
    }
}

fn validate(operation: &Operation) -> Result<()> {
    validate_key(&operation.key, operation.verb.takes_prefix())?;
    match operation.value.len() {
        0..=VALUE_MAX_BYTES => Ok(()),
        bytes => Err(Error::TooLarge(format!(
            "the value is too large: it has {bytes} bytes; at most {VALUE_MAX_BYTES} are allowed"
        ))),
    }
}

pub(super) fn parse_transaction(body: &[u8]) -> Result<Vec<Operation>> {
    let text = text_file::decode(body).map_err(|error| Error::Invalid(format!("invalid body: {error}")))?;
    let items: Option<Vec<Json>> = serde_json::from_str(&text).map_err(|error| {
        Error::Invalid(format!(
            "expected a JSON array of operations: {}",
            truncate(&error.to_string())
        ))
    })?;
    let items = items.unwrap_or_default();
    if items.len() > TXN_OPERATIONS_MAX {
        let count = items.len();
        return Err(Error::TooLarge(format!(
            "Transaction contains too many operations ({count} > {TXN_OPERATIONS_MAX})"
        )));
    }
    let parse = |(index, item)| {
        let operation =
            parse_operation(item).map_err(|reason| Error::Invalid(format!("operation {index}: {reason}")))?;
        validate(&operation).map(|()| operation)
    };
    items.into_iter().enumerate().map(parse).collect()
}

fn parse_operation(item: Json) -> Result<Operation, String> {
    let mut item = Object::new(item)?;
    let fields = item
        .take("kv")?
        .ok_or("only KV operations are supported: use /v1/catalog for nodes, services and checks")?;
    item.finish()?;
    let mut fields = Object::new(fields)?;
    // Tools such as `base64` break long lines.
    let value = fields
        .take::<String>("value")?
        .unwrap_or_default()
        .replace(['\r', '\n'], "");
    let operation = Operation {
        verb: fields.take("verb")?.ok_or("Verb: is required")?,
        key: fields.take("key")?.unwrap_or_default(),
        value: BASE64_STANDARD
            .decode(value)
            .map_err(|error| format!("Value: invalid base64: {error}"))?
            .into(),
        flags: fields.take("flags")?.unwrap_or_default(),
        index: fields.take("index")?.unwrap_or_default(),
        session: fields.take_text("session")?.unwrap_or_default(),
    };
    fields.finish().map(|()| operation)
}
