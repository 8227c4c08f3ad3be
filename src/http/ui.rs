//! Serves the files of the web UI, which are in `ui/` and embedded in the binary.
//!
//! To work on the UI without rebuilding, start a node with `ROSTER_UI_DIR=src/http/ui`.

use std::{env, path::Path};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use http::header;
use tonic::Status;

use super::error::{Error, Result};

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("ui/", $name)))),*] };
}

/// The name and contents of each file.
pub(super) const FILES: &[(&str, &str)] = embed![
    "index.html",
    "style.css",
    "icon.svg",
    "access.js",
    "actions.js",
    "alarms.js",
    "api.js",
    "app.js",
    "bytes.js",
    "changes.js",
    "cluster.js",
    "datacenters.js",
    "diff.js",
    "dom.js",
    "format.js",
    "instance.js",
    "key-editor.js",
    "key-store.js",
    "key.js",
    "keys.js",
    "leases.js",
    "locks.js",
    "parts.js",
    "rules.js",
    "search.js",
    "service.js",
    "services.js",
    "timeline.js",
    "undo.js",
    "value.js",
    "watchers.js"
];

pub(super) async fn file(name: &str) -> Result<Response> {
    let name = if name.is_empty() { "index.html" } else { name };
    let &(name, embedded) = FILES
        .iter()
        .find(|file| file.0 == name)
        .ok_or_else(Error::unknown_path)?;
    let body = match env::var_os("ROSTER_UI_DIR") {
        None => Body::from(embedded),
        Some(directory) => {
            let contents = tokio::fs::read(Path::new(&directory).join(name)).await;
            contents
                .map_err(|error| Status::internal(format!("cannot read {name} in ROSTER_UI_DIR: {error}")))?
                .into()
        }
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
    ];
    Ok((headers, body).into_response())
}
