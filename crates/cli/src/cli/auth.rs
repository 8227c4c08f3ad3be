//! `roster auth`: manages tokens and anonymous access.

use std::time::SystemTime;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use roster_api::v1::{self, grant::Target};
use roster_client::Client;
use serde_json::json;

use super::{
    failure::Failure,
    session::{Session, WARNING_TIMEOUT},
    table::{Table, age_or_dash, duration_or_dash},
};
use crate::{
    model::{Grant, Pattern, Role, ServicePattern, TokenName},
    wire::access::new_token,
};

#[derive(Subcommand, Debug)]
pub enum AuthCommand {
    /// Creates, lists and revokes tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Sets the role of callers without a token
    ///
    /// Before you restrict anonymous access, create an admin token, and check with `roster auth status` that no caller
    /// depends on that access. A service that loses its access can't renew its lease. The admin socket never needs a
    /// token.
    #[command(after_help = "\
Examples:
  roster auth anonymous read    # writes, renewals and administration need a token
  roster auth anonymous none")]
    Anonymous {
        /// Role for all services and keys
        role: AnonymousRole,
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
    /// Lists the tokens and their grants
    #[command(after_help = "Examples:\n  roster auth token list")]
    List,
    /// Revokes a token, and closes its watch and renewal streams
    #[command(after_help = "Examples:\n  roster auth token revoke billing")]
    Revoke {
        /// Name of the token
        name: TokenName,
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
  roster auth token create payments-2 --like payments
  roster auth token create backup --write-keys 'locks/backup/*'")]
pub struct CreateArgs {
    /// Name of the token, for the audit log
    name: TokenName,
    /// Copy the grants of an existing token, for token rotation
    #[arg(long, group = "grants", value_name = "NAME")]
    like: Option<TokenName>,
    /// Allow everything, including managing members, settings, backups and tokens
    #[arg(long, group = "grants")]
    admin: bool,
    /// Services that the token may list and watch: NAMESPACE/SERVICE, SERVICE (in the "default" namespace), or * for
    /// all
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = ServicePattern::parse)]
    read: Vec<ServicePattern>,
    /// Services whose instances the token may register, change and remove
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = ServicePattern::parse)]
    write: Vec<ServicePattern>,
    /// Stored keys to read and watch
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = Pattern::parse)]
    read_keys: Vec<Pattern>,
    /// Stored keys to write; use NAME/* to allow acquiring the lock NAME
    #[arg(long, group = "grants", value_name = "PATTERN", value_parser = Pattern::parse)]
    write_keys: Vec<Pattern>,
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
            Self::Token(TokenCommand::List) => list(session).await,
            Self::Token(TokenCommand::Revoke { name }) => revoke(session, &name).await,
            Self::Anonymous { role } => {
                let role = match role {
                    AnonymousRole::Admin => v1::grant::Role::Admin,
                    AnonymousRole::Write => v1::grant::Role::Write,
                    AnonymousRole::Read => v1::grant::Role::Read,
                    AnonymousRole::None => v1::grant::Role::None,
                };
                set_anonymous_access(session, role).await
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
        let mut grants = Vec::from_iter(self.admin.then_some(Grant::Admin));
        for (role, services, keys) in [
            (Role::Write, self.write, self.write_keys),
            (Role::Read, self.read, self.read_keys),
        ] {
            grants.extend(services.into_iter().map(|pattern| Grant::Services(role, pattern)));
            grants.extend(keys.into_iter().map(|pattern| Grant::Keys(role, pattern)));
        }
        // The secret is generated here, so that it never leaves this host, and so that the call can be retried.
        let (secret, mut request) = new_token(self.name.clone(), grants, rand::random());
        if let Some(name) = &self.like {
            let mut tokens = all_tokens(&session.client).await?.tokens.into_iter();
            let original = tokens.find(|token| token.name == name.as_str());
            request.grants.extend(original.ok_or_else(|| not_found(name))?.grants);
        }
        let summary = describe_grants(&request.grants);
        session.client.create_token(request).await?;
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

fn not_found(name: &TokenName) -> Failure {
    Failure::Other(format!(
        "token {name} not found; `roster auth token list` shows the tokens"
    ))
}

async fn set_anonymous_access(session: &mut Session, role: v1::grant::Role) -> Result<(), Failure> {
    // Read the open streams first, because the change may close them. They only serve the warning, so a failure must
    // not prevent the change.
    let before = match role {
        v1::grant::Role::Admin | v1::grant::Role::Write => None,
        _ => Some(session.client.with_timeout(WARNING_TIMEOUT).auth_status().await),
    };
    let response = session.client.set_anonymous_access(role).await?;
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
    session.output.print_response(&response, || [describe_anonymous(role)])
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

async fn revoke(session: &mut Session, name: &TokenName) -> Result<(), Failure> {
    // List the tokens first, because the caller may be revoking its own. The list only serves the warning, so a failure
    // must not prevent the revocation of a stolen token.
    let before = all_tokens(&session.client.with_timeout(WARNING_TIMEOUT)).await;
    let response = session.client.revoke_token(name.as_str()).await?;
    if !response.existed {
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
    session.output.print_response(&response, || [format!("revoked {name}")])
}

async fn all_tokens(client: &Client) -> Result<v1::ListTokensResponse, Failure> {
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
            .column("GRANTS", |token| describe_grants(&token.grants))
            .lines()
    })
}

fn status_lines(status: &v1::GetAuthStatusResponse) -> Vec<String> {
    let mut lines = vec![describe_anonymous(status.anonymous())];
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

fn describe_anonymous(role: v1::grant::Role) -> String {
    let permission = match role {
        v1::grant::Role::Admin => "do everything",
        v1::grant::Role::Write => "read and write all services and keys",
        v1::grant::Role::Read => "read all services and keys",
        v1::grant::Role::None | v1::grant::Role::Unspecified => "not access anything",
    };
    format!("callers without a token may {permission}")
}

fn describe_grants(grants: &[v1::Grant]) -> String {
    let describe = |grant: &v1::Grant| {
        let role = grant.role().as_str_name().to_ascii_lowercase();
        match &grant.target {
            Some(Target::Services(pattern)) => format!("{role} {pattern}"),
            Some(Target::Keys(pattern)) => format!("{role} keys {pattern}"),
            None => role,
        }
    };
    grants.iter().map(describe).collect::<Vec<_>>().join(", ")
}
