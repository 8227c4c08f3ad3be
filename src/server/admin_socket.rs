//! Serves the API on a Unix socket in the data directory.
//!
//! Only the user that the node runs as can open the socket, so connections need neither TLS nor a token. Probes and
//! `docker exec` can use the socket without credentials, even when the client port has reached its connection limit.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::Duration,
};

use roster_api::transport::short_socket_path;
use tokio::net::UnixListener;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::listener::serve_api;
use crate::{
    budget::Budget,
    http::ClientPort,
    model::ADMIN_SOCKET_FILE,
    service::{Connection, Origin},
    storage::DataDir,
};

const CONNECTIONS_MAX: usize = 32;
/// The backoff after a failed accept, typically caused by running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Serves the socket until `stop` is cancelled, and then removes it. If the socket can't be created, for example
/// because the disk is full, the node runs without an admin socket.
pub(super) async fn serve(data_dir: DataDir, service: ClientPort, stop: CancellationToken) {
    let path = data_dir.path().join(ADMIN_SOCKET_FILE);
    let listener = match bind(&path) {
        Ok(listener) => listener,
        Err(error) => return tracing::warn!(path = %path.display(), %error, "cannot create the admin socket"),
    };
    let connections: Budget = Budget::new(CONNECTIONS_MAX);
    let tasks = TaskTracker::new();
    let accept = async || (connections.acquire(None, 1).await, listener.accept().await);
    while let Some((permit, result)) = stop.run_until_cancelled(accept()).await {
        let Ok((stream, _)) = result else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let (service, stop) = (service.clone(), stop.child_token());
        tasks.spawn(async move {
            serve_api(stream, Connection::new(Origin::AdminSocket), &service, stop).await;
            drop(permit);
        });
    }
    // Ignore errors: the next start replaces a leftover socket file.
    let _ = fs::remove_file(&path);
    tasks.close();
    tasks.wait().await;
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    // This process has locked the directory, so an existing socket is left over from a crash.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let (short_path, _directory) = short_socket_path(path)?;
    let listener = UnixListener::bind(short_path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}
