//! Reads what clients have registered with a Consul agent, for `--consul-data-dir`. Consul's API doesn't reveal what a
//! check probes, but the agent keeps a JSON file for each service and each check.

use std::{fs, io, path::Path};

use serde_json::Value as Json;

use super::{
    config_dir::files_in,
    input::{parse_check, parse_service},
};
use crate::agent::{
    config::Config,
    consul_model::{CheckSpec, Inheritance, Registration},
    local,
};

/// Reads the directory. Consul has already been stopped, so one service that can't move doesn't hold up the others.
pub(in crate::agent) fn load(config: &Config) -> Result<Inheritance, String> {
    let mut inheritance = Inheritance::default();
    let Some(directory) = &config.consul_data_dir else {
        return Ok(inheritance);
    };
    let marker = directory.join("serf");
    if let Err(error) = fs::metadata(&marker) {
        let reason = format!("{}; expected the data_dir of Consul", invalid(&marker, &error));
        // The agent must still start when Consul is uninstalled after the switch.
        if !config
            .data_dir
            .as_ref()
            .is_some_and(|own| own.join(local::FILE).exists())
        {
            return Err(reason);
        }
        warn(&Json::Null, &reason);
        return Ok(inheritance);
    }
    for file in read_all(&directory.join("services"))? {
        match service(config, file["Service"].clone()) {
            Ok(service) => inheritance.services.push(service),
            Err(reason) => warn(&file["Service"]["ID"], &reason),
        }
    }
    for file in read_all(&directory.join("checks"))? {
        let text = |field: &str| file["Check"][field].as_str().unwrap_or_default();
        let service_id = Some(text("ServiceID").to_owned()).filter(|id| !id.is_empty());
        if ["_node_maintenance", "_service_maintenance:"]
            .iter()
            .any(|id| text("CheckID").starts_with(id))
        {
            inheritance.maintenance.push((service_id, text("Notes").into()));
            continue;
        }
        match check(config, &file) {
            Ok(check) => inheritance.checks.push((service_id, check)),
            Err(reason) => {
                // Without its check, a dead service would get traffic.
                inheritance
                    .services
                    .retain(|it| Some(&it.definition.id) != service_id.as_ref());
                warn(
                    &file["Check"]["ServiceID"],
                    &format!("check {:?}: {reason}", text("CheckID")),
                );
            }
        }
    }
    Ok(inheritance)
}

fn service(config: &Config, mut json: Json) -> Result<Registration, String> {
    let name = json.get_mut("Service").ok_or("it has no name")?.take();
    json["Name"] = name;
    let node = config.identity.node();
    let service = parse_service(json.to_string().as_bytes(), &node.address)?;
    service.definition.validate(&config.namespace, node)?;
    Ok(service)
}

fn check(config: &Config, file: &Json) -> Result<CheckSpec, String> {
    let mut fields = file["ChkType"].as_object().ok_or("it has no definition")?.clone();
    fields.extend(["CheckID", "Name", "Notes"].map(|name| (name.into(), file["Check"][name].clone())));
    let (_, check) = parse_check(
        Json::Object(fields).to_string().as_bytes(),
        &config.identity.node().address,
    )?;
    if check.kind.is_script() && !config.enable_script_checks {
        return Err("it needs --enable-script-checks".into());
    }
    Ok(check)
}

fn read_all(directory: &Path) -> Result<Vec<Json>, String> {
    let paths = match files_in(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        result => result.map_err(|error| invalid(directory, &error))?,
    };
    let mut files = Vec::new();
    // A file with an extension is left over from an interrupted write.
    for path in paths.iter().filter(|path| path.extension().is_none()) {
        match serde_json::from_slice(&fs::read(path).map_err(|error| invalid(path, &error))?) {
            Ok(file) => files.push(file),
            // Consul skips such a file, too.
            Err(error) => warn(&Json::Null, &invalid(path, &error.into())),
        }
    }
    Ok(files)
}

fn invalid(path: &Path, error: &io::Error) -> String {
    format!("--consul-data-dir: {}: {error}", path.display())
}

fn warn(service: &Json, reason: &str) {
    let service = service.as_str();
    tracing::warn!(target: "roster::agent::consul", service, reason, "cannot take over from --consul-data-dir");
}
