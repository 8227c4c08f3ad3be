//! `roster import`: copies keys, leases and services from another system (docs/design/other-registries.md).
//!
//! A `source` reads the other system, and knows nothing of the copying. `run` orders the steps of an import. `keys` and
//! `instances` write to Roster what `verdict` allows, based on the `journal` of the import's own writes.
//! `copy_back` writes in the other direction.

mod copier;
mod copy_back;
mod exposure;
mod instances;
mod journal;
mod keys;
mod leases;
mod moved_keys;
mod owners;
mod report;
mod restore;
mod run;
mod source;
mod subject;
mod swapped_hosts;
mod target;
mod verdict;

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, path::PathBuf, sync::Arc, time::Duration};

use clap::{Args, Subcommand};
use roster_api::time::parse_duration_with_unit;

use self::{
    run::{Options, start},
    source::{
        connection::{Connections, ServerArgs},
        consul::Consul,
        copy_host::ImportId,
        etcd::Etcd,
        eureka::Eureka,
        secret::{Login, variable},
        zookeeper::Zookeeper,
    },
    target::ALL_NAMESPACES,
};
use super::{etcd::NAMESPACE_FLAG_ERROR, failure::Failure, lookalikes, session::Session};
use crate::{
    agent::Settings,
    model::Namespace,
    mount::{MountConfig, Mounts},
};

const SERVICE_TTL_MAX: Duration = Duration::from_hours(24);

#[derive(Subcommand, Debug)]
pub enum ImportCommand {
    Etcd(EtcdArgs),
    Consul(ConsulArgs),
    Zookeeper(ZookeeperArgs),
    Eureka(EurekaArgs),
}

/// Copies the keys and leases of an etcd cluster
///
/// Leases keep their ids and TTLs, and locks keep their owners. Keys under Roster's mounts become instances. Roster's
/// revision ends above etcd's, so that watches can resume.
///
/// ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY apply as for etcdctl.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster import etcd etcd-1:2379 --dry-run
  roster import etcd etcd-1,etcd-2,etcd-3 --follow --copy-back
  roster import etcd etcd-1 --source-ca ca.crt --source-cert client.crt --source-key client.key")]
pub struct EtcdArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    copy: CopyArgs,
    /// Let every watch resume, although it may then miss changes and new revisions silently
    #[arg(long)]
    keep_history: bool,
    #[command(flatten)]
    servers: ServerArgs,
    /// User name for etcd [default: the name in ETCDCTL_USER, if any]
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    source_user: Option<String>,
    /// File with the user's password [default: the password in ETCDCTL_PASSWORD]
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
}

/// Copies the keys and services of a Consul datacenter
///
/// Keys keep their flags. Sessions, held locks and the definitions of checks don't move. A service keeps its last
/// status until its program registers with a Roster agent, or until --service-ttl has passed after the import.
///
/// CONSUL_HTTP_SSL, CONSUL_HTTP_AUTH, CONSUL_CACERT, CONSUL_CAPATH, CONSUL_CLIENT_CERT, CONSUL_CLIENT_KEY and
/// CONSUL_TLS_SERVER_NAME apply as for Consul's commands.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster import consul consul-1:8500 --dry-run
  roster import consul consul-1:8500 --follow --copy-back --source-token-file consul.token
  roster import consul consul-1:8500 --prefix config/ --no-services")]
pub struct ConsulArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    copy: CopyArgs,
    /// Copy only keys
    #[arg(long, conflicts_with = "copy_back")]
    no_services: bool,
    #[command(flatten)]
    services: ServiceArgs,
    #[command(flatten)]
    servers: ServerArgs,
    /// File with a Consul ACL token [default: CONSUL_HTTP_TOKEN or CONSUL_HTTP_TOKEN_FILE, if set]
    #[arg(long, value_name = "FILE")]
    source_token_file: Option<PathBuf>,
}

/// Copies the nodes of a ZooKeeper ensemble
///
/// Nodes that fit one of the agent's mounts become instances. Other persistent nodes are stored for agents with --keys,
/// and keep their versions and sequence numbers. Sessions, held locks and ACLs don't move.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster import zookeeper zk-1:2181 --dry-run
  roster import zookeeper zk-1,zk-2,zk-3 --follow --agent-config /etc/roster-agent.toml
  roster import zookeeper zk-1 --path /services --path /config")]
pub struct ZookeeperArgs {
    /// Copy only this subtree and its ancestors; can be repeated
    #[arg(long, default_value = "/", value_parser = parse_node_path)]
    path: Vec<String>,
    /// Leave out this subtree; can be repeated
    #[arg(long, value_name = "PATH", value_parser = parse_node_path)]
    exclude: Vec<String>,
    /// The agents' TOML file, for its mounts [default: the default mounts]
    #[arg(long, value_name = "FILE")]
    agent_config: Option<PathBuf>,
    /// Delete the stored nodes in the copied subtrees that only Roster has
    #[arg(long, conflicts_with = "follow")]
    prune: bool,
    #[command(flatten)]
    copy: CopyArgs,
    #[command(flatten)]
    services: ServiceArgs,
    #[command(flatten)]
    servers: ServerArgs,
    #[command(flatten)]
    login: LoginArgs,
}

/// Copies the instances of a Eureka server
///
/// An instance keeps its last status until its program registers with a Roster agent or sends it a heartbeat, or until
/// --service-ttl has passed after the import.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster import eureka eureka-1:8761 --dry-run
  roster import eureka http://eureka-1:8080/eureka/v2 --follow")]
pub struct EurekaArgs {
    #[command(flatten)]
    copy: CopyArgs,
    #[command(flatten)]
    services: ServiceArgs,
    #[command(flatten)]
    servers: ServerArgs,
    #[command(flatten)]
    login: LoginArgs,
}

#[derive(Args, Debug)]
struct LoginArgs {
    /// User name for the source
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    source_user: Option<String>,
    /// File with the user's password [default: the password in ROSTER_SOURCE_PASSWORD]
    #[arg(long, value_name = "FILE", requires = "source_user")]
    source_password_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
struct ServiceArgs {
    /// Time for which a copied service outlives the import, from 1s to 24h
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_service_ttl)]
    service_ttl: Duration,
}

#[derive(Args, Debug)]
struct KeyArgs {
    /// Copy only the keys that start with this text
    #[arg(long, value_name = "TEXT")]
    prefix: Option<OsString>,
    /// Accept a prefix that ends in *, which is no wildcard
    #[arg(long, requires = "prefix")]
    literal: bool,
    /// Delete the stored keys under the prefix that only Roster has
    #[arg(long, conflicts_with = "follow")]
    prune: bool,
}

/// The options that all sources have.
#[derive(Args, Debug)]
struct CopyArgs {
    /// Compare both sides and print what would change, but write nothing
    #[arg(long, conflicts_with = "follow")]
    dry_run: bool,
    /// Keep copying changes until Ctrl-C or SIGTERM
    #[arg(long)]
    follow: bool,
    /// Also register Roster's instances at the source until Ctrl-C, for the callers that haven't moved
    #[arg(long, requires = "follow", conflicts_with = "dry_run")]
    copy_back: bool,
    /// Take over the copies that another import has left at the source; a warning names its ID
    #[arg(long, value_name = "ID", requires = "copy_back", value_parser = parse_import_id)]
    adopt_copies: Option<ImportId>,
    /// Replace what others have written to Roster; with --follow, only during the first copy
    #[arg(long)]
    overwrite: bool,
    /// Copy protected data although callers without a token may read Roster, or a ZooKeeper node loses its ACL
    #[arg(long)]
    drop_acls: bool,
    /// File in which the import records its own writes [default: a file in ~/.local/state/roster]
    #[arg(long, value_name = "FILE")]
    journal: Option<PathBuf>,
}

impl ImportCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        match self {
            Self::Etcd(args) => args.run(session).await,
            Self::Consul(args) => args.run(session).await,
            Self::Zookeeper(args) => args.run(session).await,
            Self::Eureka(args) => args.run(session).await,
        }
    }
}

impl EtcdArgs {
    async fn run(self, session: &mut Session) -> Result<(), Failure> {
        session.reject_namespace_flag(NAMESPACE_FLAG_ERROR)?;
        self.keys.check_prefix()?;
        let options = Options {
            compact: !self.keep_history,
            ..self.keys.options(&self.copy)
        };
        let connections = Connections::new(&self.servers, &Etcd::PROTOCOL)?;
        let login = Login::find(
            self.source_user.or_else(|| variable("ETCDCTL_USER")).as_deref(),
            self.source_password_file.as_deref(),
            "ETCDCTL_PASSWORD",
        )?;
        let source = Etcd::new(connections, login, &options.prefix);
        start(session, Arc::new(source), options).await
    }
}

impl ConsulArgs {
    async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let namespace = session.namespace.as_deref().unwrap_or("default");
        self.keys.check_prefix()?;
        let mut options = Options {
            namespace: (!self.no_services).then(|| namespace.into()),
            service_ttl: self.services.service_ttl,
            ..self.keys.options(&self.copy)
        };
        // `consul kv` also accepts a slash before a key.
        if options.prefix.starts_with(b"/") {
            options.prefix.remove(0);
        }
        let connections = Connections::new(&self.servers, &Consul::PROTOCOL)?;
        let source = Consul::new(
            connections,
            self.source_token_file.as_deref(),
            &options.prefix,
            options.namespace.clone(),
        )?;
        start(session, Arc::new(source), options).await
    }
}

impl ZookeeperArgs {
    async fn run(mut self, session: &mut Session) -> Result<(), Failure> {
        session.reject_namespace_flag("--namespace doesn't apply: the mounts determine the namespaces")?;
        if let Some(path) = self.servers.take_path()? {
            return Err(Failure::Usage(format!("a chroot is not supported: use --path /{path}")));
        }
        let mounts = match &self.agent_config {
            Some(path) => Settings::default().with_file(path).map_err(Failure::Usage)?.mounts,
            None => None,
        };
        let options = Options {
            prefix: Zookeeper::KEY_PREFIX.into(),
            prune: self.prune,
            namespace: Some(ALL_NAMESPACES.into()),
            service_ttl: self.services.service_ttl,
            ..self.copy.options()
        };
        self.path.sort();
        self.exclude.sort();
        let source = Zookeeper {
            connections: Connections::new(&self.servers, &Zookeeper::PROTOCOL)?,
            login: self.login.read()?,
            mounts: Mounts::new(mounts.unwrap_or_else(MountConfig::agent_defaults)).map_err(Failure::Usage)?,
            included: self.path,
            excluded: self.exclude,
            drop_acls: self.copy.drop_acls,
            state: Default::default(),
        };
        start(session, Arc::new(source), options).await
    }
}

impl EurekaArgs {
    async fn run(mut self, session: &mut Session) -> Result<(), Failure> {
        let namespace = Namespace::parse(session.namespace.as_deref().unwrap_or("default"));
        let namespace = namespace.map_err(|error| Failure::Usage(format!("--namespace: {error}")))?;
        let options = Options {
            namespace: Some(namespace.to_string()),
            service_ttl: self.services.service_ttl,
            ..self.copy.options()
        };
        let path = self.servers.take_path()?;
        let connections = Connections::new(&self.servers, &Eureka::PROTOCOL)?;
        let source = Eureka::new(connections, path.as_deref(), self.login.read()?, namespace);
        start(session, Arc::new(source), options).await
    }
}

impl LoginArgs {
    fn read(&self) -> Result<Option<Login>, Failure> {
        Login::find(
            self.source_user.as_deref(),
            self.source_password_file.as_deref(),
            "ROSTER_SOURCE_PASSWORD",
        )
    }
}

impl KeyArgs {
    fn check_prefix(&self) -> Result<(), Failure> {
        let prefix = self.prefix.as_ref().filter(|_| !self.literal);
        prefix.map_or(Ok(()), |prefix| lookalikes::check_prefix(prefix.as_bytes()))
    }

    fn options(&self, copy: &CopyArgs) -> Options {
        Options {
            prefix: self.prefix.as_deref().unwrap_or_default().as_bytes().into(),
            prune: self.prune,
            ..copy.options()
        }
    }
}

impl CopyArgs {
    fn options(&self) -> Options {
        Options {
            dry_run: self.dry_run,
            follow: self.follow,
            copy_back: self.copy_back,
            adopted_copies: self.adopt_copies,
            journal: self.journal.clone(),
            overwrite: self.overwrite,
            drop_acls: self.drop_acls,
            ..Options::default()
        }
    }
}

fn parse_import_id(text: &str) -> Result<ImportId, &'static str> {
    ImportId::parse(text).ok_or("expected the 8 hexadecimal digits that a warning of the import has named")
}

fn parse_node_path(text: &str) -> Result<String, String> {
    if !text.starts_with('/') || text.contains("//") {
        return Err("expected an absolute path, such as /services".into());
    }
    Ok(format!("/{}", text.trim_matches('/')))
}

fn parse_service_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_duration_with_unit(text, "m")?;
    if ttl.is_zero() || ttl.subsec_nanos() != 0 || ttl > SERVICE_TTL_MAX {
        return Err("expected whole seconds from 1s to 24h".into());
    }
    Ok(ttl)
}
