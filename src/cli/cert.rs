//! `roster cert`: creates CAs, and certificates for nodes, agents and clients.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use clap::Args;
use roster_api::{input::address::normalize_host, time::parse_duration_with_unit};
use roster_cli::cli::{failure::Failure, output::Output, values::parse_nonzero_duration};
use rustls::pki_types::DnsName;
use serde_json::json;

use crate::{
    model::{NodeName, TokenName},
    transport::{Authority, CA_FILE, CLIENT_CA_FILE, NODE_VALIDITY, TlsError},
};

/// Creates TLS certificates for nodes, agents and clients
///
/// Creates a CA in DIR if none exists. Then, for each node, writes a directory DIR/NAME to pass to `roster server
/// --tls`. Clients need DIR/ca.crt. Don't copy DIR/ca.key to the nodes: anyone who has it can issue node certificates.
///
/// To renew a certificate, run the command again and copy the new files to the node, which reloads them. If no hosts
/// are given, the hosts of the old certificate are reused.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster cert certs n1=registry-1.internal n2=registry-2.internal n3=registry-3.internal
  roster cert certs n4=registry-4.internal,roster.internal,10.0.0.4
  roster cert certs --agent web-1=web-1.internal
  roster cert certs --client kube-apiserver")]
pub(super) struct CertArgs {
    /// Directory for the CA and the certificates
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Node name, and the host names and IP addresses that clients connect to; localhost is always included
    #[arg(value_name = "NAME[=HOST,…]", required_unless_present_any = ["agents", "clients"], value_parser = parse_node)]
    nodes: Vec<(NodeName, Vec<String>)>,
    /// Create a certificate for `roster agent --client-tls` in DIR/agents/NAME; it can't act as a node; can be repeated
    #[arg(long = "agent", value_name = "NAME[=HOST,…]", value_parser = parse_node)]
    agents: Vec<(NodeName, Vec<String>)>,
    /// Create a client certificate that stands for the token with this name, from the separate CA DIR/client-ca.crt
    #[arg(long = "client", value_name = "NAME", value_delimiter = ',')]
    clients: Vec<TokenName>,
    /// Time until the certificates expire, at most 10 years [default: 365d]
    #[arg(long, value_name = "DURATION", value_parser = parse_validity)]
    valid_for: Option<Duration>,
}

fn tls_failure(error: &TlsError) -> Failure {
    Failure::Other(error.to_string())
}

impl CertArgs {
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        if !self.nodes.is_empty() || !self.agents.is_empty() {
            self.issue_for_servers(output)?;
        }
        if !self.clients.is_empty() {
            self.issue_for_clients(output)?;
        }
        Ok(())
    }

    fn issue_for_clients(&self, output: &mut Output) -> Result<(), Failure> {
        let authority = Authority::open_for_clients(&self.directory).map_err(|error| tls_failure(&error))?;
        let ca = self.directory.join(CLIENT_CA_FILE);
        if authority.is_new {
            output.print_note(&format!("created a client CA; nodes need --client-ca {}", ca.display()));
        }
        for name in &self.clients {
            let directory = authority
                .issue_client(name, self.valid_for.unwrap_or(NODE_VALIDITY))
                .map_err(|error| tls_failure(&error))?;
            let directory = directory.to_string_lossy();
            output.print_line(&if output.is_json() {
                json!({ "client": name.as_str(), "directory": directory, "ca": ca.to_string_lossy() }).to_string()
            } else {
                format!("{name}: --cert {directory}/tls.crt --key {directory}/tls.key")
            })?;
        }
        Ok(())
    }

    fn issue_for_servers(&self, output: &mut Output) -> Result<(), Failure> {
        let authority = Authority::open(&self.directory).map_err(|error| tls_failure(&error))?;
        let ca = self.directory.join(CA_FILE);
        if authority.is_new {
            output.print_note(&format!("created a CA; clients need --ca {}", ca.display()));
        }
        let validity = self.valid_for.unwrap_or(NODE_VALIDITY);
        let mut print = |kind: &str, flag: &str, name: &NodeName, issued: Result<PathBuf, TlsError>| {
            let directory = issued.map_err(|error| tls_failure(&error))?;
            let (directory, ca) = (directory.to_string_lossy(), ca.to_string_lossy());
            output.print_line(&if output.is_json() {
                json!({ kind: name.as_str(), "directory": directory, "ca": ca }).to_string()
            } else {
                format!("{name}: {flag} {directory}")
            })
        };
        for (name, hosts) in &self.nodes {
            print("node", "--tls", name, authority.issue(name, hosts, validity))?;
        }
        for (name, hosts) in &self.agents {
            print(
                "agent",
                "--client-tls",
                name,
                authority.issue_agent(name, hosts, validity),
            )?;
        }
        Ok(())
    }
}

/// Requires a unit, because OpenSSL counts a certificate's validity in days.
fn parse_validity(text: &str) -> Result<Duration, String> {
    parse_duration_with_unit(text, "d").and(parse_nonzero_duration(text))
}

pub(super) fn parse_node(text: &str) -> Result<(NodeName, Vec<String>), String> {
    let (name, hosts) = text
        .split_once('=')
        .map_or((text, None), |(name, hosts)| (name, Some(hosts)));
    let name = NodeName::parse(name).map_err(|error| format!("the name {error}"))?;
    let parse_host = |host: &str| {
        let host = normalize_host(host);
        let name = host.strip_prefix("*.").unwrap_or(host);
        let is_valid = host.parse::<IpAddr>().is_ok() || DnsName::try_from(name).is_ok();
        let error = || format!("invalid host {host:?}: expected a host name or an IP address, without a port");
        is_valid.then(|| host.to_owned()).ok_or_else(error)
    };
    let hosts = hosts.into_iter().flat_map(|hosts| hosts.split(','));
    Ok((name, hosts.map(parse_host).collect::<Result<_, _>>()?))
}
