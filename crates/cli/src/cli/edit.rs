//! `roster deregister`, `roster update` and `roster get`: commands that operate on one existing instance.

use std::{collections::BTreeMap, time::SystemTime};

use clap::Args;
use roster_api::v1;

use super::{
    failure::Failure,
    instance, lookalikes,
    select::ReadArgs,
    session::Session,
    table::ColumnAligner,
    values::{MetadataChange, TagChange, parse_instance_key, parse_lease_id, parse_status},
};

/// The arguments that identify the target instance of a command.
#[derive(Args, Clone, Debug)]
pub(super) struct TargetArgs {
    /// Service of the instance, or SERVICE/ID
    #[arg(value_name = "SERVICE[/ID]")]
    pub(super) service: String,
    /// Id of the instance within the service
    pub(super) id: Option<String>,
}

impl TargetArgs {
    /// Returns the service if the arguments name no instance.
    pub(super) fn service_alone(&self) -> Option<&str> {
        (self.id.is_none() && !self.service.contains('/')).then_some(self.service.as_str())
    }

    /// Returns the instance key, or a usage error if the id is missing. `command` names the subcommand in that error.
    pub(super) fn key(&self, session: &Session, command: &str) -> Result<v1::InstanceKey, Failure> {
        let service = &self.service;
        let key = parse_instance_key(session.namespace_beside(service), service, self.id.as_deref())?;
        if key.id.is_empty() {
            return Err(Failure::Usage(format!(
                "missing instance id: use `roster {command} {service} ID`; `roster list {service}` shows the ids"
            )));
        }
        Ok(key)
    }
}

/// Removes an instance
///
/// Succeeds even if there is no such instance.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster deregister web 10.0.0.7:8080
  roster deregister web/1 --incarnation 1700000000    # fails if the instance has a higher incarnation")]
pub struct DeregisterArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Fail if the record's incarnation is greater than this; 0 disables the check
    #[arg(long, value_name = "N", default_value_t)]
    incarnation: i64,
    /// Deregister the instance only if it is attached to this lease
    #[arg(long, value_name = "LEASE", value_parser = parse_lease_id)]
    lease: Option<i64>,
    /// Fail unless the instance was last modified at this revision
    #[arg(long, value_name = "REVISION")]
    expect: Option<i64>,
    /// Record the removal as a failure with this cause; the service is lost if this was its last instance
    #[arg(long, value_name = "CAUSE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    failure: Option<String>,
}

impl DeregisterArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let key = self.target.key(session, "deregister")?;
        let request = v1::DeregisterRequest {
            key: Some(key.clone()),
            expected_mod_revision: self.expect,
            incarnation: self.incarnation,
            lease_id: self.lease.unwrap_or_default(),
            failure: self.failure.unwrap_or_default(),
            ..Default::default()
        };
        let response = session.client.deregister(request).await?;
        let key = instance::format_key(&key);
        let line = if response.existed {
            format!("deregistered {key}")
        } else if let Some(lease) = self.lease {
            format!("nothing to deregister: {key} is not registered with lease {lease}")
        } else {
            format!("nothing to deregister: {key} is not registered")
        };
        session.output.print_response(&response, || [line])
    }
}

/// Updates selected fields of an instance
///
/// The changes last until the owner registers the instance again. Only a weight without --incarnation outlasts that, as
/// a drain does, until you set the owner's weight again. To take an instance out of service, use `roster drain`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster update web/1 --status down
  roster update web 1 --weight 0 --tag +canary --tag -stable
  roster update web/1 --meta build=42 --meta old-")]
pub struct UpdateArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// New status: STARTING, UP, DRAINING or DOWN
    #[arg(long, value_parser = parse_status)]
    status: Option<v1::instance::Status>,
    /// New weight for load balancing, 0 to 65535; 0 = no traffic
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
    /// New version (any text)
    #[arg(long)]
    version: Option<String>,
    /// Tag to add (+TAG) or remove (-TAG); may be repeated
    #[arg(long = "tag", value_name = "+TAG|-TAG", allow_hyphen_values = true)]
    tags: Vec<TagChange>,
    /// Metadata entry to set (KEY=VALUE) or remove (KEY-); may be repeated
    #[arg(long = "meta", value_name = "KEY=VALUE|KEY-")]
    metadata: Vec<MetadataChange>,
    /// Accept a --tag or --meta that looks like a list, such as a,b, as one value
    #[arg(long)]
    literal: bool,
    /// Fail if the record's incarnation is greater than this; 0 disables the check
    #[arg(long, value_name = "N", default_value_t)]
    incarnation: i64,
    /// Fail unless the instance was last modified at this revision
    #[arg(long, value_name = "REVISION")]
    expect: Option<i64>,
}

impl UpdateArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let key = self.target.key(session, "update")?;
        if !self.literal {
            self.check_lookalikes()?;
        }
        let request = self.request(key.clone())?;
        let response = session.client.update(request).await?;
        let revision = response.instance.as_ref().map_or(0, |record| record.mod_revision);
        let key = instance::format_key(&key);
        match response.instance.as_ref().and_then(|record| Some(record.drain?.rule)) {
            Some(None) => session
                .output
                .print_note(&format!("{key} stays DRAINING until `roster undrain {key}`")),
            Some(Some(_)) => session
                .output
                .print_note(&format!("{key} stays DRAINING because of a rule: see `roster drains`")),
            None => {}
        }
        let line = if response.changed {
            format!("updated {key} (revision {revision})")
        } else {
            format!("{key} is unchanged (revision {revision})")
        };
        session.output.print_response(&response, || [line])
    }

    fn check_lookalikes(&self) -> Result<(), Failure> {
        for change in &self.tags {
            match change {
                TagChange::Add(tag) => lookalikes::check_tag(tag)?,
                // The advice must remove each of the tags.
                TagChange::Remove(tag) => lookalikes::check_tag(tag).map_err(|_| {
                    let advice = "for several, repeat --tag -TAG";
                    lookalikes::refusal(&format!("--tag -{tag}"), advice, "one with a comma")
                })?,
            }
        }
        for change in &self.metadata {
            match change {
                MetadataChange::Set(key, value) => lookalikes::check_metadata(key, value)?,
                MetadataChange::Remove(key) => lookalikes::check_filter("--meta", &format!("{key}-"))?,
            }
        }
        Ok(())
    }

    fn request(self, key: v1::InstanceKey) -> Result<v1::UpdateRequest, Failure> {
        let is_empty = self.status.is_none()
            && self.weight.is_none()
            && self.version.is_none()
            && self.tags.is_empty()
            && self.metadata.is_empty();
        if is_empty {
            return Err(Failure::Usage(
                "nothing to change: specify --status, --weight, --version, --tag or --meta".into(),
            ));
        }
        let mut request = v1::UpdateRequest {
            key: Some(key),
            status: self.status.unwrap_or_default().into(),
            weight: self.weight,
            version: self.version,
            expected_mod_revision: self.expect,
            incarnation: self.incarnation,
            add_tags: Vec::new(),
            remove_tags: Vec::new(),
            set_metadata: BTreeMap::new(),
            remove_metadata: Vec::new(),
            request_id: String::new(),
        };
        for change in self.tags {
            match change {
                TagChange::Add(tag) => request.add_tags.push(tag),
                TagChange::Remove(tag) => request.remove_tags.push(tag),
            }
        }
        for change in self.metadata {
            match change {
                MetadataChange::Set(key, value) => {
                    request.set_metadata.insert(key, value);
                }
                MetadataChange::Remove(key) => request.remove_metadata.push(key),
            }
        }
        Ok(request)
    }
}

/// Shows an instance, with its tags and metadata
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster get web 10.0.0.7:8080
  roster get web/1 -o json | jq -r .instance.status")]
pub struct GetArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    read: ReadArgs,
}

impl GetArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let key = self.target.key(session, "get")?;
        let request = v1::GetRequest {
            key: Some(key),
            read: Some(self.read.options()?),
        };
        let response = session.client.get(request).await?;
        let wide = session.output.is_wide();
        let render = || {
            let mut lines = instance::table(response.instance.as_slice(), true, wide, SystemTime::now()).lines();
            // The wide table has columns for both.
            if let Some(record) = response.instance.as_ref().filter(|_| !wide) {
                lines.extend(tag_and_metadata_lines(record));
            }
            lines
        };
        session
            .output
            .print_read_response(&response, response.header.as_ref(), render)
    }
}

/// Returns an empty line, and then a line for each tag and metadata entry. Returns nothing if there are none.
fn tag_and_metadata_lines(record: &v1::Instance) -> Vec<String> {
    let tags = record.tags.iter().map(|tag| ["tag".to_owned(), tag.clone()]);
    let metadata = record.metadata.iter();
    let metadata = metadata.map(|(key, value)| ["meta".to_owned(), format!("{key}={value}")]);
    let mut lines = ColumnAligner::default().lines(&Vec::from_iter(tags.chain(metadata)));
    if !lines.is_empty() {
        lines.insert(0, String::new());
    }
    lines
}
