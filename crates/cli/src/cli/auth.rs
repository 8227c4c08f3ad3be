//! `roster auth`: manages tokens and anonymous access.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use roster_api::{
    error::Reason,
    input::text_file,
    limits::TOKEN_LIFETIME_RANGE_MS,
    time::{duration_to_proto, format_duration, parse_duration_with_unit},
    v1::{self, grant::Target},
};
use roster_client::Client;
use serde_json::json;

use super::{
    failure::Failure,
    grants::{Grants, parse_key_pattern},
    session::{Session, WARNING_TIMEOUT},
    table::{Table, age_or_dash, duration_or_dash, format_age},
};
use crate::{
    agent::consul_token_name,
    model::{Grant, Pattern, Role, SecretHash, ServicePattern, TokenName},
    wire::access::{grant_to_proto, new_token},
};

/// The minimum length of an adopted secret. A shorter one could be guessed from its hash, which is fast and unsalted.
const SECRET_MIN_CHARS: usize = 32;
const DEREGISTER_PASSES_MAX: usize = 8;

#[derive(Subcommand, Debug)]
pub enum AuthCommand {
    /// Creates, lists, updates and revokes tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Sets what callers without a token may do
    ///
    /// Before you restrict anonymous access, create an admin token, and check with `roster auth status` that no caller
    /// depends on that access. A service that loses its access can't renew its lease. The admin socket never needs a
    /// token.
    #[command(after_help = "\
Examples:
  roster auth anonymous read    # writes, renewals and administration need a token
  roster auth anonymous --read 'prod/*'    # only that, and no keys
  roster auth anonymous none")]
    Anonymous {
        /// Role for all services and keys
        #[arg(required_unless_present_any = ["read", "read_keys"], conflicts_with_all = ["read", "read_keys"])]
        role: Option<AnonymousRole>,
        /// Services that they may list and watch, as for a token. Agents admit no such caller
        #[arg(long, value_name = "PATTERN", value_parser = ServicePattern::parse)]
        read: Vec<ServicePattern>,
        /// Stored keys that they may read and watch
        #[arg(long, value_name = "PATTERN", value_parser = parse_key_pattern)]
        read_keys: Vec<Pattern>,
    },
    /// Shows anonymous callers, and when each token was last used
    ///
    /// A node's statistics reset when it restarts.
    #[command(after_help = "Examples:\n  roster auth status")]
    Status,
    /// Shows the name and the grants of the token in use
    #[command(after_help = "Examples:\n  roster auth whoami --token-file billing.token")]
    Whoami,
}

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    Create(CreateArgs),
    Update(UpdateArgs),
    /// Lists the tokens, their grants, and when they expire
    #[command(after_help = "Examples:\n  roster auth token list")]
    List,
    /// Revokes a token, and closes its watch and renewal streams
    #[command(after_help = "\
Examples:
  roster auth token revoke billing
  roster auth token revoke billing --deregister    # after a theft")]
    Revoke {
        /// Name of the token
        name: TokenName,
        /// Also remove the Consul services that were registered with the token, even if it is already gone
        #[arg(long)]
        deregister: bool,
    },
}

/// Creates a token and prints it
///
/// The cluster only stores a hash, so the token can't be shown again. A pattern may end in *. Write access implies read
/// access.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("grants").required(true).multiple(true), after_help = "\
Examples:
  roster auth token create ops --admin --data-dir /var/lib/roster    # the first one, on a node
  roster auth token create payments --write 'prod/payments-*' --read 'prod/*' > payments.token
  roster auth token create payments-2 --like payments --valid-for 90d
  roster auth token create legacy --write legacy --secret-file consul.token
  roster auth token create cron --write-keys 'locks/cron/*'
  roster auth token create backup --backups")]
pub struct CreateArgs {
    /// Name of the token, for the audit log
    name: TokenName,
    #[command(flatten)]
    grants: GrantArgs,
    /// Time after which the token expires, such as 90d; by default, it never does
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    valid_for: Option<Duration>,
    /// File with an existing secret to adopt, such as a Consul token; at least 32 characters
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

/// Replaces the grants of a token, which keeps its secret
///
/// Its open streams, and its clients on agents, follow the change. Needs log format 5.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("grants").required(true).multiple(true), after_help = "\
Examples:
  roster auth token update shop --write 'prod/shop*' --read 'prod/*'
  roster auth token update shop --like shop --read-keys config/shop/    # adds a grant")]
pub struct UpdateArgs {
    /// Name of the token
    name: TokenName,
    #[command(flatten)]
    grants: GrantArgs,
}

impl UpdateArgs {
    async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let before = grants_of(&session.client, &self.name).await?;
        let grants = self.grants.resolve(&session.client).await?;
        let (old, new) = (describe_grants(&before), describe_grants(&grants));
        let request = v1::UpdateTokenRequest {
            name: self.name.to_string(),
            grants,
            expected_grants: before,
            ..Default::default()
        };
        let response = session.client.update_token(request).await?;
        let line = if response.changed {
            format!("updated {}: {old} -> {new}", self.name)
        } else {
            format!("{} already has these grants", self.name)
        };
        session.output.print_response(&response, || [line])
    }
}

#[derive(Args, Debug)]
#[group(skip)]
struct GrantArgs {
    /// Copy the grants of an existing token
    #[arg(long, group = "grants", value_name = "NAME")]
    like: Option<TokenName>,
    #[command(flatten)]
    given: Grants,
}

impl GrantArgs {
    async fn resolve(&self, client: &Client) -> Result<Vec<v1::Grant>, Failure> {
        let mut grants = match &self.like {
            Some(name) => grants_of(client, name).await?,
            None => Vec::new(),
        };
        for grant in self.given.to_proto() {
            if !grants.contains(&grant) {
                grants.push(grant);
            }
        }
        Ok(grants)
    }
}

async fn grants_of(client: &Client, name: &TokenName) -> Result<Vec<v1::Grant>, Failure> {
    let mut tokens = all_tokens(client).await?.tokens.into_iter();
    let token = tokens.find(|token| token.name == name.as_str());
    Ok(token.ok_or_else(|| not_found(name))?.grants)
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum AnonymousRole {
    Admin,
    Write,
    Read,
    None,
}

impl AuthCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        session
            .reject_namespace_flag("tokens have no namespace: remove --namespace, and use a pattern such as prod/*")?;
        match self {
            Self::Token(TokenCommand::Create(args)) => args.run(session).await,
            Self::Token(TokenCommand::Update(args)) => args.run(session).await,
            Self::Token(TokenCommand::List) => list(session).await,
            Self::Token(TokenCommand::Revoke { name, deregister }) => revoke(session, &name, deregister).await,
            Self::Anonymous { role, read, read_keys } => {
                let services = read.into_iter().map(|pattern| Grant::Services(Role::Read, pattern));
                let grants = services.chain(read_keys.into_iter().map(|pattern| Grant::Keys(Role::Read, pattern)));
                let grants = Vec::from_iter(grants.map(|grant| grant_to_proto(&grant)));
                let role = match role.unwrap_or(AnonymousRole::None) {
                    AnonymousRole::Admin => v1::grant::Role::Admin,
                    AnonymousRole::Write => v1::grant::Role::Write,
                    AnonymousRole::Read => v1::grant::Role::Read,
                    AnonymousRole::None => v1::grant::Role::None,
                };
                set_anonymous_access(session, role, &grants).await
            }
            Self::Status => {
                let response = session.client.auth_status().await?;
                session.output.print_response(&response, || status_lines(&response))
            }
            Self::Whoami => {
                let response = session.client.caller().await?;
                let name = Some(response.token.as_str()).filter(|name| !name.is_empty());
                let line = format!("{}: {}", name.unwrap_or("no token"), describe_grants(&response.grants));
                session.output.print_response(&response, || [line])
            }
        }
    }
}

impl CreateArgs {
    async fn run(self, session: &mut Session) -> Result<(), Failure> {
        // The secret is generated here, so that it never leaves this host, and so that the call can be retried.
        let (secret, mut request) = new_token(self.name.clone(), Vec::new(), rand::random());
        request.valid_for = self.valid_for.map(duration_to_proto);
        if let Some(path) = &self.secret_file {
            // The message leaves out the path, which may be the secret itself by mistake.
            let hash = hash_secret_file(path).map_err(|reason| Failure::Usage(format!("--secret-file: {reason}")))?;
            request.secret_hash = hash.0.into();
        }
        request.grants = self.grants.resolve(&session.client).await?;
        let mut summary = describe_grants(&request.grants);
        summary.extend(self.valid_for.map(|it| format!("; valid for {}", format_duration(it))));
        session.client.create_token(request).await?;
        if self.secret_file.is_some() {
            let line = if session.output.is_json() {
                json!({ "name": self.name.as_str() }).to_string()
            } else {
                format!("created {} ({summary})", self.name)
            };
            return session.output.print_line(&line);
        }
        if session.output.is_json() {
            let object = json!({ "name": self.name.as_str(), "secret": secret });
            return session.output.print_line(&object.to_string());
        }
        let note = format!(
            "created {} ({summary}); store the token now, as it can't be shown again",
            self.name
        );
        session.output.print_note(&note);
        session.output.print_line(&secret)
    }
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let ms = u64::try_from(parse_duration_with_unit(text, "d")?.as_millis()).ok();
    let ms = ms.filter(|ms| TOKEN_LIFETIME_RANGE_MS.contains(ms));
    let ms = ms.ok_or("expected 1s to 36500d; omit the flag for a token that never expires")?;
    Ok(Duration::from_millis(ms))
}

/// Reads a secret as clients read their token files, and returns its hash.
fn hash_secret_file(path: &Path) -> Result<SecretHash, String> {
    let text = text_file::read(path).map_err(|error| error.to_string())?;
    let secret = text_file::trim_secret(&text);
    let length = secret.chars().count();
    if length < SECRET_MIN_CHARS {
        return Err(format!(
            "the secret has {length} characters; at least {SECRET_MIN_CHARS} are required"
        ));
    }
    if roster_client::Token::new(secret).is_err() {
        return Err("expected one secret of at most 1024 ASCII characters, without spaces".into());
    }
    Ok(SecretHash::of(secret.as_bytes()))
}

fn not_found(name: &TokenName) -> Failure {
    Failure::Other(format!(
        "token {name} not found; `roster auth token list` shows the tokens"
    ))
}

async fn set_anonymous_access(
    session: &mut Session,
    role: v1::grant::Role,
    grants: &[v1::Grant],
) -> Result<(), Failure> {
    // Read the open streams first, because the change may close them. They only serve the warning, so a failure must
    // not prevent the change.
    let before = match role {
        v1::grant::Role::Admin | v1::grant::Role::Write => None,
        _ => Some(session.client.with_timeout(WARNING_TIMEOUT).auth_status().await),
    };
    let response = match grants {
        [] => session.client.set_anonymous_access(role).await?,
        _ => session.client.set_anonymous_grants(grants.into()).await?,
    };
    let note = before.and_then(|before| match before {
        Ok(status) => open_streams_warning(&status, role).or_else(|| {
            let names = status.unreachable_members.join(", ");
            (!names.is_empty()).then(|| format!("cannot check for open streams: no response from {names}"))
        }),
        Err(error) => Some(format!("cannot check for open streams: {error}")),
    });
    if let Some(note) = note {
        session.output.print_note(&note);
    }
    session
        .output
        .print_response(&response, || [describe_anonymous(role, grants)])
}

/// Returns a warning if `role` takes away access that the open streams of anonymous callers may need.
fn open_streams_warning(before: &v1::GetAuthStatusResponse, role: v1::grant::Role) -> Option<String> {
    use v1::grant::Role::{Admin, None as NoAccess, Read, Write};
    let effect = match (before.anonymous(), role) {
        (Admin | Write, Read) => "If they renew leases, their instances will expire",
        (Admin | Write, NoAccess) => "Their watches are closed. If they renew leases, their instances will expire",
        (Read, NoAccess) => "Their watches are closed",
        _ => return None,
    };
    let example = before.anonymous_callers.iter().find(|usage| usage.open_streams > 0)?;
    Some(format!(
        "callers without a token, such as {}, had open streams. {effect}. To undo this change, run \
         `roster auth anonymous {}`",
        example.caller,
        before.anonymous().as_str_name().to_ascii_lowercase()
    ))
}

async fn revoke(session: &mut Session, name: &TokenName, deregister: bool) -> Result<(), Failure> {
    // List the tokens first, because the caller may be revoking its own. The list only serves the warning, so a failure
    // must not prevent the revocation of a stolen token.
    let before = all_tokens(&session.client.with_timeout(WARNING_TIMEOUT)).await;
    let request = v1::RevokeTokenRequest {
        name: name.to_string(),
        deregister,
        ..Default::default()
    };
    let response = session.client.revoke_token(request).await?;
    if !response.existed && !deregister {
        return Err(not_found(name));
    }
    let is_admin = |token: &&v1::Token| token.grants.iter().any(|grant| grant.role() == v1::grant::Role::Admin);
    if before.is_ok_and(|it| {
        it.tokens
            .iter()
            .filter(is_admin)
            .map(|token| &token.name)
            .eq([name.as_str()])
    }) {
        session
            .output
            .print_note("no admin token is left: run `roster auth token create NAME --admin --data-dir DIR` on a node");
    }
    let mut lines = vec![if response.existed {
        format!("revoked {name}")
    } else {
        format!("token {name} not found; agents drop any services that it has left")
    }];
    if deregister {
        let result = deregister_services(&session.client, name).await;
        if result.is_err() {
            session
                .output
                .print_note("the token is revoked, but some of its services may be left: run the command again");
        }
        lines.extend(
            result?
                .iter()
                .map(|key| format!("deregistered {}/{}/{}", key.namespace, key.service, key.id)),
        );
    }
    session.output.print_response(&response, || lines)
}

/// Removes the Consul services of a token, and returns their keys. Agents drop theirs anyway, but no agent keeps those
/// of the catalog.
async fn deregister_services(client: &Client, name: &TokenName) -> Result<Vec<v1::InstanceKey>, Failure> {
    let selector = v1::Selector {
        all_namespaces: true,
        scope: Some(v1::selector::Scope::AllServices(true)),
        ..Default::default()
    };
    let list = v1::ListRequest {
        selector: Some(selector),
        ..Default::default()
    };
    let mut removed = Vec::new();
    for _ in 0..DEREGISTER_PASSES_MAX {
        let mut records = client.list_all(list.clone()).await?.instances;
        records.retain(|record| consul_token_name(record).as_deref() == Some(name.as_str()));
        if records.is_empty() {
            return Ok(removed);
        }
        for record in records {
            let request = v1::DeregisterRequest {
                key: record.key.clone(),
                expected_mod_revision: Some(record.mod_revision),
                ..Default::default()
            };
            match client.deregister(request).await {
                Ok(_) => removed.extend(record.key),
                // Another token may have taken the service over. The next pass decides.
                Err(error) if error.reason() == Some(Reason::RevisionMismatch) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Err(Failure::Other(format!(
        "cannot remove all services of {name}: they keep changing"
    )))
}

pub(super) async fn all_tokens(client: &Client) -> Result<v1::ListTokensResponse, Failure> {
    let mut response = client.list_tokens(v1::ListTokensRequest::default()).await?;
    while let Some(last) = response.tokens.last().filter(|_| response.more) {
        let after = last.name.clone();
        let page = client.list_tokens(v1::ListTokensRequest { after }).await?;
        response.more = page.more && !page.tokens.is_empty();
        response.tokens.extend(page.tokens);
    }
    Ok(response)
}

async fn list(session: &mut Session) -> Result<(), Failure> {
    let (response, now) = (all_tokens(&session.client).await?, SystemTime::now());
    session.output.print_response(&response, || {
        Table::new(&response.tokens)
            .column("NAME", |token| &token.name)
            .column("AGE", |token| age_or_dash(token.created_at, now))
            .column("EXPIRES", |token| describe_expiry(token, now))
            .column("GRANTS", |token| describe_grants(&token.grants))
            .lines()
    })
}

fn describe_expiry(token: &v1::Token, now: SystemTime) -> String {
    let Some(Ok(end)) = token.expires_at.map(SystemTime::try_from) else {
        return "never".into();
    };
    end.duration_since(now)
        .map_or_else(|_| "expired".into(), |left| format!("in {}", format_age(left)))
}

fn status_lines(status: &v1::GetAuthStatusResponse) -> Vec<String> {
    let mut lines = vec![describe_anonymous(status.anonymous(), &status.anonymous_grants)];
    if status.anonymous_callers.is_empty() {
        lines.push("no anonymous callers have been seen".into());
    }
    if !status.unreachable_members.is_empty() {
        let names = status.unreachable_members.join(", ");
        lines.push(format!("these statistics are incomplete: no response from {names}"));
    }
    for (heading, users) in [
        ("WITHOUT A TOKEN", &status.anonymous_callers),
        ("TOKEN", &status.tokens),
    ] {
        if users.is_empty() {
            continue;
        }
        let table = Table::new(users)
            .column(heading, |user| &user.caller)
            .column("LAST CALL", |user| duration_or_dash(user.since_last_call))
            .column("CALLS/MIN", |user| user.calls_per_minute)
            .column("OPEN STREAMS", |user| user.open_streams);
        lines.push(String::new());
        lines.extend(table.lines());
    }
    lines
}

fn describe_anonymous(role: v1::grant::Role, grants: &[v1::Grant]) -> String {
    let permission = match role {
        _ if !grants.is_empty() => &describe_grants(grants),
        v1::grant::Role::Admin => "do everything",
        v1::grant::Role::Write => "read and write all services and keys",
        v1::grant::Role::Read => "read all services and keys",
        v1::grant::Role::None | v1::grant::Role::Unspecified => "not access anything",
    };
    format!("callers without a token may {permission}")
}

pub(super) fn describe_grants(grants: &[v1::Grant]) -> String {
    let describe = |grant: &v1::Grant| {
        let role = grant.role().as_str_name().to_ascii_lowercase();
        match &grant.target {
            Some(Target::Services(pattern)) => format!("{role} {pattern}"),
            Some(Target::Keys(pattern)) => format!("{role} keys {pattern}"),
            None if grant.backups => "backups".into(),
            None => role,
        }
    };
    grants.iter().map(describe).collect::<Vec<_>>().join(", ")
}
