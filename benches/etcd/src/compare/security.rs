//! Creates the certificates of a secure cluster, and a token that is limited to the benchmark's services.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use etcd_client::Permission;
use roster_api::transport::Connector;
use tokio::process::Command;

use super::system::{ETCD_PASSWORD, etcd_client};
use crate::{
    error::{Error, ResultExt as _},
    etcd::{
        keys,
        messages::{AuthenticateRequest, AuthenticateResponse},
    },
    grpc,
};

const USER: &str = "fleet";

pub(super) struct Certificates {
    pub(super) ca: PathBuf,
    /// The directory with the certificate and the key of all nodes.
    pub(super) node: PathBuf,
}

impl Certificates {
    pub(super) async fn create(roster: &Path, dir: &Path) -> Result<Self, Error> {
        let dir = dir.join("certs");
        run(roster, &["cert".as_ref(), dir.as_ref(), "node=127.0.0.1".as_ref()]).await?;
        Ok(Self {
            ca: dir.join("ca.crt"),
            node: dir.join("node"),
        })
    }

    pub(super) fn connector(&self) -> Result<Connector, Error> {
        let pem = std::fs::read(&self.ca).context(self.ca.display())?;
        Ok(Connector::with_ca(&pem)?)
    }
}

/// Creates a token through the admin socket in a node's data directory.
pub(super) async fn create_roster_token(roster: &Path, data_dir: &Path) -> Result<String, Error> {
    let arguments = ["auth", "token", "create", USER, "--write", "default/*", "--data-dir"].map(OsStr::new);
    run(roster, &[&arguments[..], &[data_dir.as_ref()]].concat()).await
}

/// Enables authentication, and logs in once. All clients share that token, because each login would cost a hash of the
/// password.
pub(super) async fn create_etcd_token(address: &str, connector: &Connector) -> Result<String, Error> {
    let mut client = etcd_client(address, connector, None).await?;
    for name in ["root", USER] {
        client.user_add(name, ETCD_PASSWORD, None).await?;
        client.role_add(name).await?;
        client.user_grant_role(name, name).await?;
    }
    let permission = Permission::read_write(keys::PREFIX).with_prefix();
    client.role_grant_permission(USER, permission).await?;
    client.auth_enable().await?;
    let endpoint = address.parse()?;
    let login = async {
        let (name, password) = (USER.into(), ETCD_PASSWORD.into());
        let connection = grpc::Connection::open(&endpoint, connector, None).await?;
        let request = AuthenticateRequest { name, password };
        connection.call("/etcdserverpb.Auth/Authenticate", request).await
    };
    let AuthenticateResponse { token } = login.await.map_err(|error| error.message)?;
    Ok(token)
}

async fn run(roster: &Path, arguments: &[&OsStr]) -> Result<String, Error> {
    let output = Command::new(roster).args(arguments).output().await;
    let output = output.context(roster.display())?;
    if !output.status.success() {
        return Err(Error(String::from_utf8_lossy(&output.stderr).trim().into()));
    }
    Ok(String::from_utf8(output.stdout)?.trim().into())
}
