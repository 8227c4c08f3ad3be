//! Selector options for `list` and `watch`, and consistency options for all reads.

use std::time::Duration;

use clap::Args;
use roster_api::{
    time::duration_to_proto,
    v1::{self, read_options::Consistency, selector::Scope},
};

use super::{
    failure::Failure,
    lookalikes,
    session::Session,
    values::{PositionArg, matches_from_filters, parse_duration, parse_metadata_match, parse_status},
};

/// The consistency options shared by all read commands.
#[derive(Args, Clone, Debug, Default)]
pub struct ReadArgs {
    /// Read the node's local state, which may be stale; works without a quorum
    #[arg(long)]
    pub(super) stale: bool,
    /// Fail if the state may be older than this
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) max_age: Option<Duration>,
}

impl ReadArgs {
    pub(super) fn options(&self) -> Result<v1::ReadOptions, Failure> {
        if self.max_age.is_some() && !self.stale {
            return Err(Failure::Usage(
                "--max-age requires --stale, because other reads are always up to date".into(),
            ));
        }
        let consistency = if self.stale {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        Ok(v1::ReadOptions {
            consistency: consistency.into(),
            max_age: self.max_age.map(duration_to_proto),
            min_revision: 0,
        })
    }
}

/// The options of the reads that can cross datacenters.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct SourceArgs {
    #[command(flatten)]
    read: ReadArgs,
    /// Datacenter to read, or `any` to fail over while no local instance serves; implies --stale
    #[arg(long, visible_alias = "datacenter", value_name = "NAME")]
    pub(super) dc: Option<String>,
}

impl SourceArgs {
    pub(super) fn read(&self) -> ReadArgs {
        ReadArgs {
            stale: self.read.stale || self.dc.is_some(),
            ..self.read
        }
    }

    pub(super) fn apply(&self, selector: v1::Selector) -> v1::Selector {
        match &self.dc {
            Some(name) => selector.in_datacenter(name),
            None => selector,
        }
    }
}

/// Returns a selector for the instances of a service that accept traffic.
pub(super) fn serving_selector(session: &Session, service: &str) -> v1::Selector {
    let names = vec![service.into()];
    v1::Selector {
        namespace: session.namespace(),
        serving: true,
        scope: Some(Scope::Services(v1::Services { names })),
        ..Default::default()
    }
}

/// The filters that `resolve` shares with `list` and `watch`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct OriginArgs {
    /// Only instances of this version; may be repeated to allow several
    #[arg(long = "version", value_name = "VERSION")]
    versions: Vec<String>,
    /// Only instances at this IP address or host name; may be repeated to allow several
    #[arg(long = "address", value_name = "ADDRESS")]
    addresses: Vec<String>,
}

impl OriginArgs {
    pub(super) fn matches(&self) -> Vec<v1::Match> {
        matches_from_filters(&[], &[("version", &self.versions), ("address", &self.addresses)], &[])
    }
}

/// The options that select instances.
#[derive(Args, Clone, Debug)]
pub(super) struct SelectArgs {
    /// Services to select [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Select services whose names start with PREFIX
    #[arg(long, conflicts_with = "services")]
    prefix: Option<String>,
    /// Select all services (the default)
    #[arg(long, conflicts_with_all = ["services", "prefix"])]
    all: bool,
    /// Include all namespaces
    #[arg(long, short = 'A')]
    pub(super) all_namespaces: bool,
    /// Only instances that accept traffic: UP with a weight above 0
    #[arg(long)]
    serving: bool,
    /// Only instances with this status; may be repeated to allow several
    #[arg(long = "status", value_parser = parse_status)]
    statuses: Vec<v1::instance::Status>,
    /// Only instances in this zone; may be repeated to allow several
    #[arg(long = "zone", value_name = "ZONE")]
    zones: Vec<String>,
    /// Only instances in this region; may be repeated to allow several
    #[arg(long = "region", value_name = "REGION")]
    regions: Vec<String>,
    #[command(flatten)]
    origin: OriginArgs,
    /// Only instances with this tag; may be repeated to require several
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Only instances with this metadata entry; KEY alone matches any value; repeat to require several entries
    #[arg(long = "meta", value_name = "KEY[=VALUE]", value_parser = parse_metadata_match)]
    metadata: Vec<v1::Match>,
    /// Accept a filter that looks like a list, such as a,b, as one value, and --meta a:b as a key
    #[arg(long)]
    literal: bool,
    #[command(flatten)]
    pub(super) source: SourceArgs,
    /// Position from an earlier response; `list` reads at this revision or later, and `watch` resumes after it
    #[arg(long, value_name = "CLUSTER:REVISION")]
    pub(super) after: Option<PositionArg>,
}

impl SelectArgs {
    /// Returns the service if the arguments name exactly one, in one namespace of this datacenter.
    pub(super) fn local_service(&self) -> Option<&str> {
        let is_local = self.services.len() == 1 && !self.all_namespaces && self.source.dc.is_none();
        is_local.then(|| self.services[0].as_str())
    }

    pub(super) fn selector(&self, session: &Session) -> Result<v1::Selector, Failure> {
        if let Some(name) = self.services.iter().find(|name| name.contains('/')) {
            return Err(Failure::Usage(format!(
                "invalid service {name:?}: use `roster get {name}` for an instance, or --namespace for a namespace"
            )));
        }
        if !self.literal {
            self.check_lookalikes()?;
        }
        let scope = match &self.prefix {
            Some(prefix) => Scope::ServicePrefix(prefix.clone()),
            None if self.services.is_empty() => Scope::AllServices(true),
            None => Scope::Services(v1::Services {
                names: self.services.clone(),
            }),
        };
        Ok(self.source.apply(v1::Selector {
            namespace: session.namespace_unless(self.all_namespaces)?,
            all_namespaces: self.all_namespaces,
            serving: self.serving,
            matches: self.matches(),
            scope: Some(scope),
            only_readable: false,
        }))
    }

    fn check_lookalikes(&self) -> Result<(), Failure> {
        for tag in &self.tags {
            lookalikes::check_tag(tag)?;
        }
        for zone in &self.zones {
            lookalikes::check_filter("--zone", zone)?;
        }
        for version in &self.origin.versions {
            lookalikes::check_filter("--version", version)?;
        }
        for region in &self.regions {
            lookalikes::check_filter("--region", region)?;
        }
        for condition in &self.metadata {
            let key = condition.field.strip_prefix("metadata.").unwrap_or_default();
            match condition.values.first() {
                Some(value) => lookalikes::check_metadata(key, value)?,
                None => lookalikes::check_filter("--meta", key).and(lookalikes::check_metadata_key(key))?,
            }
        }
        Ok(())
    }

    fn matches(&self) -> Vec<v1::Match> {
        let mut matches = matches_from_filters(
            &self.statuses,
            &[("zone", &self.zones), ("region", &self.regions)],
            &self.tags,
        );
        matches.extend(self.origin.matches());
        matches.extend(self.metadata.clone());
        matches
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use roster_api::v1::r#match::Op;

    use super::*;

    #[derive(Parser)]
    struct TestCommand {
        #[command(flatten)]
        select: SelectArgs,
    }

    fn matches(args: &[&str]) -> Vec<(String, Op, Vec<String>)> {
        let args = std::iter::once("roster").chain(args.iter().copied());
        let command = TestCommand::try_parse_from(args).unwrap();
        let matches = command.select.matches();
        matches
            .into_iter()
            .map(|m| (m.field.clone(), m.op(), m.values))
            .collect()
    }

    fn strings(values: &[&str]) -> Vec<String> {
        values.iter().map(|&value| value.to_owned()).collect()
    }

    #[test]
    fn selector_matches_any_zone_and_all_tags() {
        assert_eq!(
            matches(&["--zone", "a", "--zone", "b", "--tag", "x", "--tag", "y"]),
            [
                ("zone".into(), Op::In, strings(&["a", "b"])),
                ("tag".into(), Op::In, strings(&["x"])),
                ("tag".into(), Op::In, strings(&["y"])),
            ]
        );
    }

    #[test]
    fn metadata_matches_by_value_or_key() {
        assert_eq!(
            matches(&["--meta", "build=42", "--meta", "owner", "--status", "up"]),
            [
                ("status".into(), Op::In, strings(&["UP"])),
                ("metadata.build".into(), Op::In, strings(&["42"])),
                ("metadata.owner".into(), Op::Exists, strings(&[])),
            ]
        );
    }

    #[test]
    fn max_age_requires_stale() {
        let read = ReadArgs {
            stale: false,
            max_age: Some(Duration::from_secs(1)),
        };
        assert_eq!(read.options().map_err(|failure| failure.exit_code()), Err(2));
    }
}
