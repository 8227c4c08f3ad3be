//! Loads the services and checks in Consul's configuration files, for `--consul-config-dir`.

mod definitions;
mod hcl;
mod json;
mod security;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use roster_api::input::text_file;
use tokio::sync::Mutex;

use self::{definitions::Definitions, security::Security};
use crate::{
    agent::{
        config::Config,
        consul_model::ServiceFiles,
        error::{Error, Result},
        shared::context::Context,
    },
    blocking,
};

/// Reads the directory, and logs what it ignores. Blocks on disk I/O.
pub(in crate::agent) fn load(config: &Config) -> Result<(ServiceFiles, Security), String> {
    let Some(directory) = &config.consul_config_dir else {
        return Ok(Default::default());
    };
    let invalid = |path: &Path, reason: String| format!("--consul-config-dir: {}: {reason}", path.display());
    let mut definitions = Definitions::new(config);
    for path in files_in(directory).map_err(|error| invalid(directory, error.to_string()))? {
        let parse = match path.extension().and_then(|extension| extension.to_str()) {
            Some("json") => json::parse,
            Some("hcl") => hcl::parse,
            _ => {
                tracing::warn!(target: "roster::agent::consul", ?path, "ignoring a file: expected .json or .hcl");
                continue;
            }
        };
        let text = text_file::read(&path).map_err(|error| invalid(&path, error.to_string()))?;
        // HCL 1 includes JSON.
        let parse = if text.trim_start().starts_with('{') {
            json::parse
        } else {
            parse
        };
        parse(&text, &mut definitions).map_err(|reason| invalid(&path, reason))?;
        let settings = definitions.take_ignored();
        if !settings.is_empty() {
            tracing::warn!(target: "roster::agent::consul", ?path, ?settings, "ignoring settings of Consul");
        }
    }
    definitions.finish().map_err(|reason| invalid(directory, reason))
}

/// Like Consul, follows links, and leaves out subdirectories.
pub(super) fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths: Vec<PathBuf> = entries.collect::<io::Result<_>>()?;
    paths.retain(|path| !path.is_dir());
    paths.sort();
    Ok(paths)
}

/// Makes the agent's services and checks follow the directory. Changes nothing if a file is invalid.
pub(in crate::agent) async fn reload(context: &Arc<Context>) -> Result<()> {
    // Otherwise an older state of the files could be applied last.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    if context.config.consul_config_dir.is_none() {
        return Err(Error::Invalid(
            "only --consul-config-dir can be reloaded: restart the agent's process for other changes".into(),
        ));
    }
    let _guard = ONE_AT_A_TIME.lock().await;
    let owned = Arc::clone(context);
    let (files, security) = blocking::run(move || load(&owned.config))
        .await?
        .map_err(Error::Invalid)?;
    let gaps = security.gaps(&context.config, context.backend.uses_tls());
    if !gaps.is_empty() {
        return Err(Error::Invalid(gaps.join("; ")));
    }
    let services = files.services.len();
    context.local.follow_files(files).await?;
    tracing::info!(target: "roster::agent::consul", services, "reloaded --consul-config-dir");
    Ok(())
}
