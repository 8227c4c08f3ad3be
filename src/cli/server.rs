//! `roster server` and `roster dev`. The `server` module defines their options and runs the nodes.

use roster_cli::cli::{failure::Failure, output::Output};
use serde_json::json;

use crate::server::{self, DevCluster, DevOptions, ServerError, ServerOptions};

fn server_failure(error: ServerError) -> Failure {
    match error {
        ServerError::Config(error) => Failure::Usage(error.to_string()),
        ServerError::Hangup => Failure::Hangup(error.to_string()),
        error => Failure::Other(error.to_string()),
    }
}

pub(super) fn run(options: ServerOptions, output: &mut Output) -> Result<(), Failure> {
    let check = options.check;
    server::run(options).map_err(server_failure)?;
    if check {
        output.print_line("the configuration is valid")?;
    }
    Ok(())
}

pub(super) fn run_dev(options: &DevOptions, output: &mut Output) -> Result<(), Failure> {
    let mut print_result = Ok(());
    server::run_dev(options, |cluster| print_result = print_endpoints(output, cluster)).map_err(server_failure)?;
    print_result
}

fn print_endpoints(output: &mut Output, cluster: &DevCluster) -> Result<(), Failure> {
    let DevCluster {
        endpoints,
        ca,
        token_file,
        protocols,
        remotes,
    } = cluster;
    let ca = ca.as_ref().map(|path| path.to_string_lossy());
    let token_file = token_file.as_ref().map(|path| path.to_string_lossy());
    if output.is_json() {
        let mut object = json!({ "endpoints": endpoints });
        if let Some(ca) = ca {
            object["ca"] = ca.into();
        }
        if let Some(path) = token_file {
            object["tokenFile"] = path.into();
        }
        for (name, address) in protocols {
            object[name] = address.as_str().into();
        }
        for (name, remote) in remotes {
            let [ca, token_file] =
                [&remote.ca, &remote.token_file].map(|path| path.as_ref().map(|it| it.to_string_lossy()));
            object["remotes"][name] = json!({ "endpoints": remote.endpoints, "ca": ca, "tokenFile": token_file });
        }
        output.print_line(&object.to_string())?;
    } else {
        output.print_line(&format!("export ROSTER_ENDPOINTS={}", endpoints.join(",")))?;
        for (name, path) in [("ROSTER_CA", &ca), ("ROSTER_TOKEN_FILE", &token_file)] {
            if let Some(path) = path {
                output.print_line(&format!("export {name}='{}'", path.replace('\'', r"'\''")))?;
            }
        }
        if let Some(endpoint) = endpoints.first() {
            let scheme = if ca.is_some() { "" } else { "http://" };
            output.print_note(&format!("the web UI is at {scheme}{endpoint}/ui/"));
        }
        for (name, address) in protocols {
            output.print_note(&format!("{name} clients connect to {address}"));
        }
        for (name, remote) in remotes {
            let files = remote.ca.as_ref().zip(remote.token_file.as_ref());
            let flags = files.map(|(ca, token)| format!(" --ca {} --token-file {}", ca.display(), token.display()));
            output.print_note(&format!(
                "to register in {name}, pass --endpoints {}{}",
                remote.endpoints.join(","),
                flags.unwrap_or_default()
            ));
        }
        output.print_note("the cluster is ready; press Ctrl-C to stop it");
    }
    output.flush()
}
