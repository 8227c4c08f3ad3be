//! The CA whose certificates identify clients (docs/design/access.md). It must be separate from the CA of the nodes.

use std::{sync::Arc, time::SystemTime};

use roster_api::tls::parse_certificates;
use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, parse_x509_certificate};

use super::{
    TlsError,
    verifier::{ChainVerifier, Holder},
};
use crate::tls::{PemFile, parse_each};

pub(super) struct ClientCa {
    pub(super) file: PemFile,
    pub(super) verifier: Arc<ChainVerifier>,
}

impl ClientCa {
    pub(super) fn new(file: PemFile) -> Result<Self, TlsError> {
        let verifier = Arc::new(ChainVerifier::new(&file, Holder::Client)?);
        Ok(Self { file, verifier })
    }

    /// Fails if one of these CAs is in `node_ca`, or was issued by a CA in it without `may_descend`.
    pub(super) fn check_separate_from(&self, node_ca: &PemFile, may_descend: bool) -> Result<(), TlsError> {
        let of_clients = parse_certificates(&self.file.pem).map_err(TlsError::at(&self.file.path))?;
        let of_nodes = parse_certificates(&node_ca.pem).map_err(TlsError::at(&node_ca.path))?;
        for client in parse_each(&of_clients) {
            let is_root = client.issuer() == client.subject();
            let is_related = |node: X509Certificate<'_>| {
                node.public_key().raw == client.public_key().raw
                    || (!may_descend && !is_root && node.subject().as_raw() == client.issuer().as_raw())
            };
            if parse_each(&of_nodes).any(is_related) {
                return Err(TlsError::at(&self.file.path)(format!(
                    "the client CA must be separate from {}, or clients could act as nodes; see `roster cert \
                     --client`, or use --peer-name and a file with only the clients' intermediate CA",
                    node_ca.path.display()
                )));
            }
        }
        Ok(())
    }

    pub(super) fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.verifier.verify(chain).is_ok()
    }
}

/// The certificate that a client has presented in its handshake.
pub struct ClientCertificate {
    /// The common name.
    pub name: String,
    chain: Vec<CertificateDer<'static>>,
    expires_at: SystemTime,
    verified_by: Arc<ClientCa>,
}

impl ClientCertificate {
    /// Returns `None` unless the certificate has exactly one common name.
    pub(super) fn new(chain: &[CertificateDer<'static>], verified_by: Arc<ClientCa>) -> Option<Self> {
        let (_, leaf) = parse_x509_certificate(chain.first()?).ok()?;
        let [name] = Vec::from_iter(leaf.subject().iter_common_name())[..] else {
            return None;
        };
        let expiries = parse_each(chain).map(|it| SystemTime::from(it.validity().not_after.to_datetime()));
        Some(Self {
            name: name.as_str().ok()?.to_owned(),
            chain: chain.to_vec(),
            expires_at: expiries.min()?,
            verified_by,
        })
    }

    /// Returns true if `ca` accepts the certificate now. A node has too many clients to check their signatures each
    /// time, so it only does that if the result can have changed.
    pub(super) fn is_valid_under(&mut self, ca: &Arc<ClientCa>) -> bool {
        if Arc::ptr_eq(ca, &self.verified_by) && SystemTime::now() <= self.expires_at {
            return true;
        }
        let is_valid = ca.accepts(&self.chain);
        if is_valid {
            self.verified_by = Arc::clone(ca);
        }
        is_valid
    }
}
