//! Holds a node's certificates, and reloads them when their files change.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::{ClientConfig, ServerConfig, pki_types::CertificateDer};
use tokio::sync::watch;

use super::{
    Port, TlsConfig, TlsError,
    client_ca::{ClientCa, ClientCertificate},
    credentials::{ClientPortCredentials, PeerCredentials, PeerFiles},
};
use crate::{
    blocking,
    throttle::Throttle,
    tls::{EXPIRY_WARNING_PERIOD, KeyPairFiles, PemFile, ReloadSchedule},
};

/// The interval at which a node reconnects to its peers, to pick up their renewed certificates. Otherwise, a connection
/// would be closed when the certificate from its handshake expires, even if the peer has a new certificate by then.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(3_600);

/// A node's current certificates. Clones share their state.
#[derive(Clone)]
pub struct Tls(Arc<Inner>);

struct Inner {
    config: TlsConfig,
    peer: ArcSwap<PeerCredentials>,
    client_port: ArcSwap<ClientPortCredentials>,
    /// Notifies open connections that they must verify their certificates again.
    verifications: watch::Sender<()>,
    reload_error: Mutex<Option<String>>,
}

impl Tls {
    /// Reads and verifies the certificates. Blocks on disk I/O.
    pub fn load(config: &TlsConfig) -> Result<Self, TlsError> {
        Self::load_with_client_ca(config, None)
    }

    /// Like [`Self::load`]. Clients may present certificates from the CAs in the file `client_ca`.
    pub fn load_with_client_ca(config: &TlsConfig, client_ca: Option<&Path>) -> Result<Self, TlsError> {
        Self::load_with_peer_names(config, client_ca, &[])
    }

    /// Like [`Self::load_with_client_ca`]. If there are `names`, a node's certificate must list one of them.
    pub fn load_with_peer_names(
        config: &TlsConfig,
        client_ca: Option<&Path>,
        names: &[String],
    ) -> Result<Self, TlsError> {
        let peer = PeerCredentials::new(PeerFiles::read(&config.directory)?, names.to_vec())?;
        let client_ca = match client_ca {
            Some(path) => Some(new_client_ca(PemFile::read(path.into())?, &peer)?),
            None => None,
        };
        let client_port = ClientPortCredentials::new(KeyPairFiles::read(&config.client_directory)?, client_ca)?;
        Ok(Self(Arc::new(Inner {
            config: config.clone(),
            peer: ArcSwap::from_pointee(peer),
            client_port: ArcSwap::from_pointee(client_port),
            verifications: watch::Sender::default(),
            reload_error: Mutex::new(None),
        })))
    }

    pub(super) fn is_optional(&self) -> bool {
        self.0.config.is_optional
    }

    pub(super) fn dialer_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.peer.load().dialer)
    }

    pub(super) fn server_config(&self, port: Port) -> Arc<ServerConfig> {
        match port {
            Port::Client => Arc::clone(&self.0.client_port.load().server.config),
            Port::Peer => Arc::clone(&self.0.peer.load().server),
        }
    }

    pub(super) fn client_ca(&self) -> Option<Arc<ClientCa>> {
        self.0.client_port.load().client_ca.clone()
    }

    /// Fails if a peer's certificate is that of a client. The files don't show it if the client CA descends from the
    /// nodes' CA through another intermediate.
    pub(super) fn check_not_client(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        if self.client_ca().is_some_and(|ca| ca.accepts(chain)) {
            return Err(rustls::Error::General("the certificate is from the client CA".into()));
        }
        Ok(())
    }

    /// Waits until a client's certificate has expired, or its CA is no longer trusted. That may be at once, because a
    /// resumed session skips the verification.
    pub async fn wait_until_client_is_invalid(&self, mut certificate: ClientCertificate) {
        let mut checks = self.0.verifications.subscribe();
        while self.client_ca().is_some_and(|ca| certificate.is_valid_under(&ca)) {
            checks.changed().await.expect("`self` owns the sender");
        }
    }

    /// Returns the shortest time until expiry among the node's certificates and their issuers.
    pub fn time_until_expiry(&self) -> Duration {
        let mut expires_at = self.0.peer.load().expires_at;
        if self.0.config.client_directory != self.0.config.directory {
            expires_at = expires_at.min(self.0.client_port.load().server.expires_at);
        }
        expires_at.duration_since(SystemTime::now()).unwrap_or_default()
    }

    /// Returns true if one of the node's certificates expires within [`EXPIRY_WARNING_PERIOD`], or has expired.
    pub fn expires_soon(&self) -> bool {
        self.time_until_expiry() < EXPIRY_WARNING_PERIOD
    }

    /// Returns the error if reloading the files keeps failing. The node continues to use the previous certificates.
    pub fn reload_error(&self) -> Option<String> {
        self.0.reload_error.lock().clone()
    }

    /// Waits until another node's certificate is no longer valid, and returns the reason.
    pub(super) async fn wait_until_invalid(&self, chain: &[CertificateDer<'_>]) -> rustls::Error {
        let mut checks = self.0.verifications.subscribe();
        loop {
            checks.changed().await.expect("`self` owns the sender");
            let result = self.0.peer.load().verifier.verify(chain);
            if let Err(error) = result.and_then(|()| self.check_not_client(chain)) {
                return error;
            }
        }
    }

    /// Reloads the certificates when their files change. Calls `reconnect` when this node should reconnect to its
    /// peers. Runs until the runtime shuts down.
    pub async fn reload_periodically(self, reconnect: impl Fn()) {
        let reconnects = Throttle::new(RECONNECT_INTERVAL);
        // A new throttle always allows the first call. Make that call now, so that the first periodic reconnect happens
        // after a full interval.
        reconnects.allow();
        let mut schedule = ReloadSchedule::default();
        loop {
            schedule.wait(self.time_until_expiry()).await;
            let tls = self.clone();
            let Ok(results) = blocking::run(move || tls.reload()).await else {
                return;
            };
            *self.0.reload_error.lock() = schedule.report(&results);
            if matches!(results, [Ok(true), _]) || reconnects.allow() {
                // Reconnect now, but wait until a later iteration to re-verify the old connections, so that their calls
                // have time to finish.
                reconnect();
            } else {
                self.0.verifications.send_replace(());
            }
        }
    }

    /// Reloads the credentials for the peer port and for the client port, in that order. Each result is true if the
    /// credentials have changed. The results are separate, so that a broken `--client-tls` directory can't delay a CA
    /// rotation. Blocks on disk I/O.
    fn reload(&self) -> [Result<bool, TlsError>; 2] {
        let config = &self.0.config;
        let peer = PeerFiles::read(&config.directory).and_then(|files| {
            let has_changed = files != self.0.peer.load().files;
            if has_changed {
                let peer = PeerCredentials::new(files, self.0.peer.load().names.clone())?;
                if let Some(client_ca) = self.client_ca() {
                    peer.check_client_ca(&client_ca)?;
                }
                self.0.peer.store(Arc::new(peer));
            }
            Ok(has_changed)
        });
        if peer.is_err() && config.client_directory == config.directory {
            return [peer, Ok(false)];
        }
        [peer, self.reload_client_port()]
    }

    fn reload_client_port(&self) -> Result<bool, TlsError> {
        let current = self.0.client_port.load();
        let files = KeyPairFiles::read(&self.0.config.client_directory)?;
        let mut has_changed = files != current.server.files;
        let mut client_ca = current.client_ca.clone();
        if let Some(ca) = &mut client_ca {
            let file = PemFile::read(ca.file.path.clone())?;
            if file != ca.file {
                *ca = new_client_ca(file, &self.0.peer.load())?;
                has_changed = true;
            }
        }
        if has_changed {
            self.0
                .client_port
                .store(Arc::new(ClientPortCredentials::new(files, client_ca)?));
        }
        Ok(has_changed)
    }
}

fn new_client_ca(file: PemFile, peer: &PeerCredentials) -> Result<Arc<ClientCa>, TlsError> {
    let ca = ClientCa::new(file)?;
    peer.check_client_ca(&ca)?;
    Ok(Arc::new(ca))
}
