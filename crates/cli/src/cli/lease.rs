//! `roster lease`: grants, renews, revokes and shows leases.

use std::time::Duration;

use clap::Subcommand;
use roster_api::{
    time::{duration_from_proto, duration_to_proto, format_duration},
    v1::{self, renew_result::Outcome},
};
use roster_client::{DEFAULT_TTL, KeepAlive, KeepAliveEvent};

use super::{
    failure::Failure,
    instance::format_key,
    output::wait_for_closed_pipe,
    select::ReadArgs,
    session::Session,
    signals::Signals,
    table::{Table, duration_or_dash},
    values::{parse_duration, parse_lease_id},
};

#[derive(Subcommand, Debug)]
pub enum LeaseCommand {
    /// Grants a lease that several instances and keys can share
    #[command(after_help = "\
Examples:
  roster lease grant --ttl 30s
  id=$(roster lease grant --ttl 30s -o json | jq -r .lease.leaseId)")]
    Grant {
        /// Time after which the lease expires unless it is renewed, 1s to 24h [default: 15s]
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        ttl: Option<Duration>,
        /// Lease id, at least 2^62; an explicit id makes the grant safe to retry [default: the next free id]
        #[arg(long, value_name = "LEASE", value_parser = parse_lease_id)]
        id: Option<i64>,
    },
    /// Renews each of the given leases once
    #[command(after_help = "Examples:\n  roster lease renew 17 18")]
    Renew {
        /// Ids of the leases
        #[arg(value_name = "LEASE", value_parser = parse_lease_id, required = true)]
        ids: Vec<i64>,
    },
    /// Renews a lease until Ctrl-C, then lets it expire
    #[command(after_help = "Examples:\n  roster lease keep-alive 17")]
    KeepAlive {
        /// Id of the lease
        #[arg(value_name = "LEASE", value_parser = parse_lease_id)]
        id: i64,
    },
    /// Revokes a lease and removes all its instances and keys
    #[command(after_help = "Examples:\n  roster lease revoke 17")]
    Revoke {
        /// Id of the lease
        #[arg(value_name = "LEASE", value_parser = parse_lease_id)]
        id: i64,
    },
    /// Lists leases
    ///
    /// A lease without instances may still have stored keys attached, such as a lock's key.
    #[command(after_help = "Examples:\n  roster lease list")]
    List(ReadArgs),
    /// Shows a lease and its instances
    ///
    /// A lease may also have stored keys attached, such as a lock's key. `roster kv get -o wide` shows a key's lease.
    #[command(after_help = "Examples:\n  roster lease show 17")]
    Show {
        /// Id of the lease
        #[arg(value_name = "LEASE", value_parser = parse_lease_id)]
        id: i64,
        #[command(flatten)]
        read: ReadArgs,
    },
}

impl LeaseCommand {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        match self {
            Self::Grant { ttl, id } => grant(session, id, ttl.unwrap_or(DEFAULT_TTL)).await,
            Self::Renew { ids } => renew(session, ids).await,
            Self::KeepAlive { id } => keep_alive(session, id).await,
            Self::Revoke { id } => revoke(session, id).await,
            Self::List(read) => list(session, &read).await,
            Self::Show { id, read } => show(session, id, &read).await,
        }
    }
}

async fn grant(session: &mut Session, id: Option<i64>, ttl: Duration) -> Result<(), Failure> {
    let request = v1::GrantLeaseRequest {
        lease_id: id.unwrap_or_default(),
        ttl: Some(duration_to_proto(ttl)),
        ..Default::default()
    };
    let response = session.client.grant_lease(request).await?;
    let lease = response.lease.unwrap_or_default();
    let (id, ttl) = (lease.lease_id, duration_or_dash(lease.ttl));
    let line = format!("granted lease {id} (ttl {ttl})");
    session.output.print_response(&response, || [line])?;
    session.output.print_note(&format!(
        "the lease expires in {ttl} unless it is renewed, for example with `roster lease keep-alive {id}`"
    ));
    Ok(())
}

async fn renew(session: &mut Session, ids: Vec<i64>) -> Result<(), Failure> {
    let response = session.client.renew(ids).await?;
    let table = renewal_table(&response);
    session.output.print_response(&response, || table.lines())?;
    check_all_renewed(&response)
}

fn renewal_table(response: &v1::RenewResponse) -> Table<'_, v1::RenewResult> {
    Table::new(&response.results)
        .column("LEASE", |result| result.lease_id)
        .column("OUTCOME", |result| result.outcome().as_str_name())
        .column("TTL", |result| duration_or_dash(result.ttl))
        .column("INSTANCES", |result| result.instances)
}

fn check_all_renewed(response: &v1::RenewResponse) -> Result<(), Failure> {
    let ids_with = |outcome| {
        let results = response.results.iter().filter(|result| result.outcome() == outcome);
        let ids: Vec<String> = results.map(|result| result.lease_id.to_string()).collect();
        (!ids.is_empty()).then(|| ids.join(", "))
    };
    if let Some(ids) = ids_with(Outcome::NotFound) {
        let message = format!("lease {ids} not found: it may have expired or been revoked; register again");
        return Err(Failure::Other(message));
    }
    if let Some(ids) = ids_with(Outcome::Unconfirmed) {
        let message = format!("renewal of lease {ids} not confirmed: the lease may have been renewed; try again");
        return Err(Failure::OutcomeUnknown(message));
    }
    Ok(())
}

async fn keep_alive(session: &mut Session, id: i64) -> Result<(), Failure> {
    let Session { client, output, .. } = session;
    let mut interrupts = Signals::interrupts()?;
    // Renew once first, so that a missing lease or an unavailable cluster is reported immediately.
    let response = client.renew(vec![id]).await?;
    check_all_renewed(&response)?;
    let ttl = response.results.first().and_then(|result| result.ttl);
    let Some(ttl) = ttl.and_then(duration_from_proto) else {
        return Err(Failure::Other("incomplete response: the lease has no TTL".into()));
    };
    let mut events = KeepAlive::start(client.clone(), id, ttl);
    let ttl = format_duration(ttl);
    output.print_note(&format!("keeping lease {id} alive (ttl {ttl}); press Ctrl-C to stop"));
    let mut is_failing_over = false;
    loop {
        let event = tokio::select! {
            _ = interrupts.next() => return Ok(()),
            failure = wait_for_closed_pipe() => return Err(failure),
            event = events.next() => event.unwrap_or(KeepAliveEvent::Gone),
        };
        match event {
            KeepAliveEvent::Renewed { response, .. } => {
                is_failing_over = false;
                let instances = response.results.first().map_or(0, |result| result.instances);
                output.print_response(&response, || [format!("renewed lease {id} (instances: {instances})")])?;
                output.flush()?;
            }
            KeepAliveEvent::NodeFailed(error) => {
                if !std::mem::replace(&mut is_failing_over, true) {
                    output.print_recoverable_error("trying another node", &error);
                }
            }
            KeepAliveEvent::Overdue => {
                output.print_note("the lease was not renewed in time and may have expired; retrying");
            }
            KeepAliveEvent::Rejected(error) => return Err(error.into()),
            KeepAliveEvent::Gone => return Err(Failure::Other(format!("lease {id} expired or was revoked"))),
        }
    }
}

async fn revoke(session: &mut Session, id: i64) -> Result<(), Failure> {
    let response = session.client.revoke_lease(id).await?;
    let line = if response.existed {
        format!("revoked lease {id} (instances removed: {})", response.removed)
    } else {
        format!("lease {id} did not exist")
    };
    session.output.print_response(&response, || [line])
}

async fn list(session: &mut Session, read: &ReadArgs) -> Result<(), Failure> {
    let request = v1::ListLeasesRequest {
        read: Some(read.options()?),
        ..Default::default()
    };
    let response = session.client.list_all_leases(request).await?;
    let render = || lease_table(&response.leases).lines();
    session
        .output
        .print_read_response(&response, response.header.as_ref(), render)
}

async fn show(session: &mut Session, lease_id: i64, read: &ReadArgs) -> Result<(), Failure> {
    let request = v1::GetLeaseRequest {
        lease_id,
        read: Some(read.options()?),
        ..Default::default()
    };
    let response = session.client.lease_with_all_keys(request).await?;
    session
        .output
        .print_read_response(&response, response.header.as_ref(), || {
            let mut lines = lease_table(response.lease.as_slice()).lines();
            lines.extend(response.instances.iter().map(|key| format!("  {}", format_key(key))));
            lines
        })
}

fn lease_table(leases: &[v1::Lease]) -> Table<'_, v1::Lease> {
    Table::new(leases)
        .column("LEASE", |lease| lease.lease_id)
        .column("TTL", |lease| duration_or_dash(lease.ttl))
        .column("REMAINING", |lease| duration_or_dash(lease.remaining))
        .column("INSTANCES", |lease| lease.instances)
        .column("KIND", |lease| if lease.own { "own" } else { "shared" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(outcomes: &[Outcome]) -> v1::RenewResponse {
        v1::RenewResponse {
            results: outcomes
                .iter()
                .zip(1..)
                .map(|(&outcome, lease_id)| v1::RenewResult {
                    lease_id,
                    outcome: outcome.into(),
                    ttl: Some(prost_types::Duration { seconds: 15, nanos: 0 }),
                    instances: 1,
                })
                .collect(),
            ..Default::default()
        }
    }

    #[test]
    fn exit_code_reflects_worst_renewal() {
        use Outcome::{NotFound, Renewed, Unconfirmed};
        let code = |outcomes: &[Outcome]| check_all_renewed(&response(outcomes)).map_err(|failure| failure.exit_code());
        assert_eq!(code(&[Renewed, Renewed]), Ok(()));
        assert_eq!(code(&[Renewed, NotFound]), Err(1));
        assert_eq!(code(&[Renewed, Unconfirmed]), Err(4));
    }

    #[test]
    fn renewal_table_has_one_line_per_lease() {
        assert_eq!(
            renewal_table(&response(&[Outcome::Renewed, Outcome::NotFound])).lines(),
            [
                "LEASE  OUTCOME    TTL  INSTANCES",
                "1      RENEWED    15s  1",
                "2      NOT_FOUND  15s  1",
            ]
        );
    }
}
