//! Creates CAs, and certificates for nodes, agents and clients.
//!
//! ```text
//! DIR/ca.crt, DIR/ca.key                                   the CA; its key must not be copied to the nodes
//! DIR/NAME/tls.crt, DIR/NAME/tls.key, DIR/NAME/ca.crt      the directory for one node's `--tls`
//! DIR/agents/NAME/{tls.crt,tls.key,ca.crt}                 the directory for one agent's `--client-tls`
//! DIR/client-ca.crt, DIR/client-ca.key                     the CA for clients
//! DIR/clients/NAME/tls.crt, DIR/clients/NAME/tls.key       the files for one client
//! ```

use std::{
    fs::DirBuilder,
    io,
    net::IpAddr,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, DnType,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData as _,
};
use roster_api::{input::text_file, tls::parse_certificates};
use x509_parser::extensions::GeneralName;

use super::{TlsError, credentials::CA_FILE};
use crate::{
    files,
    model::{NodeName, TokenName},
    tls::{CERTIFICATE_FILE, KEY_FILE},
};

const CA_KEY_FILE: &str = "ca.key";
pub const CLIENT_CA_FILE: &str = "client-ca.crt";
const CLIENT_CA_KEY_FILE: &str = "client-ca.key";
const CA_NAME_PREFIX: &str = "Roster CA ";
const CLIENTS_DIR: &str = "clients";
const AGENTS_DIR: &str = "agents";
const DAY: Duration = Duration::from_secs(24 * 3_600);
const CA_VALIDITY: Duration = DAY.saturating_mul(3_650);
/// The default validity of a node's certificate.
pub const NODE_VALIDITY: Duration = DAY.saturating_mul(365);
/// Certificates are backdated by this much, for hosts whose clocks are behind.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3_600);
/// The host names included in every node certificate, so that clients can connect locally or through port forwarding.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const PUBLIC_MODE: u32 = 0o644;

/// A certificate authority whose certificate and key are stored in a directory. All methods block on disk I/O.
pub struct Authority {
    directory: PathBuf,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
    /// True if the CA was just created, rather than loaded from existing files.
    pub is_new: bool,
}

impl Authority {
    /// Opens the CA in `directory`, or creates one if there is none.
    pub fn open(directory: &Path) -> Result<Self, TlsError> {
        Self::open_files(directory, CA_FILE, CA_KEY_FILE)
    }

    /// Like [`Self::open`], for the CA that signs the certificates of clients.
    pub fn open_for_clients(directory: &Path) -> Result<Self, TlsError> {
        Self::open_files(directory, CLIENT_CA_FILE, CLIENT_CA_KEY_FILE)
    }

    fn open_files(directory: &Path, certificate_file: &str, key_file: &str) -> Result<Self, TlsError> {
        let (certificate_path, key_path) = (directory.join(certificate_file), directory.join(key_file));
        let is_new = !certificate_path.exists() && !key_path.exists();
        if is_new {
            let (certificate, key) = new_ca().map_err(TlsError::at(&certificate_path))?;
            write_file(&key_path, &key, files::PRIVATE_MODE)?;
            write_file(&certificate_path, &certificate, PUBLIC_MODE)?;
        }
        let read = |path: &Path| text_file::read(path).map_err(TlsError::at(path));
        let certificate_pem = read(&certificate_path)?;
        let key = KeyPair::from_pem(&read(&key_path)?).map_err(TlsError::at(&key_path))?;
        // While the CA is being replaced, the file holds several certificates.
        let certificates = parse_certificates(certificate_pem.as_bytes()).map_err(TlsError::at(&certificate_path))?;
        let has_key = |der: &[u8]| {
            x509_parser::parse_x509_certificate(der)
                .is_ok_and(|(_, certificate)| certificate.public_key().raw == key.subject_public_key_info())
        };
        let certificate = certificates.iter().find(|certificate| has_key(certificate));
        let certificate = certificate.ok_or(format!("the key doesn't match {certificate_file}"));
        let issuer = Issuer::from_ca_cert_der(certificate.map_err(TlsError::at(&key_path))?, key);
        Ok(Self {
            directory: directory.to_owned(),
            certificate_pem,
            issuer: issuer.map_err(TlsError::at(&certificate_path))?,
            is_new,
        })
    }

    /// Issues a certificate and key for a node, writes them to the node's directory along with the CA certificate, and
    /// returns the directory's path. Replaces any existing certificate and key. If `hosts` is empty, reuses the hosts
    /// from the existing certificate.
    pub fn issue(&self, name: &NodeName, hosts: &[String], validity: Duration) -> Result<PathBuf, TlsError> {
        let directory = self.directory.join(name.as_str());
        self.issue_server(directory, name, hosts, validity, &[ServerAuth, ClientAuth])
    }

    /// Like [`Self::issue`], for an agent. Nodes don't accept it from a peer, because it lacks client authentication.
    pub fn issue_agent(&self, name: &NodeName, hosts: &[String], validity: Duration) -> Result<PathBuf, TlsError> {
        let directory = self.directory.join(AGENTS_DIR).join(name.as_str());
        self.issue_server(directory, name, hosts, validity, &[ServerAuth])
    }

    fn issue_server(
        &self,
        directory: PathBuf,
        name: &NodeName,
        hosts: &[String],
        validity: Duration,
        usages: &[ExtendedKeyUsagePurpose],
    ) -> Result<PathBuf, TlsError> {
        let mut hosts = match hosts {
            [] => read_hosts(&directory.join(CERTIFICATE_FILE)).unwrap_or_default(),
            hosts => hosts.to_vec(),
        };
        for host in LOCAL_HOSTS.map(String::from) {
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        let result = new_params(name.as_str(), hosts, validity).and_then(|params| self.sign(params, usages));
        let (certificate, key) = result.map_err(TlsError::at(&directory))?;
        write_file(&directory.join(CA_FILE), &self.certificate_pem, PUBLIC_MODE)?;
        write_file(&directory.join(KEY_FILE), &key, files::PRIVATE_MODE)?;
        write_file(&directory.join(CERTIFICATE_FILE), &certificate, PUBLIC_MODE)?;
        Ok(directory)
    }

    /// Issues a certificate that stands for the token `name`, and returns the directory with it and its key.
    pub fn issue_client(&self, name: &TokenName, validity: Duration) -> Result<PathBuf, TlsError> {
        let directory = self.directory.join(CLIENTS_DIR).join(name.as_str());
        let result =
            new_params(name.as_str(), Vec::new(), validity).and_then(|params| self.sign(params, &[ClientAuth]));
        let (certificate, key) = result.map_err(TlsError::at(&directory))?;
        write_file(&directory.join(KEY_FILE), &key, files::PRIVATE_MODE)?;
        write_file(&directory.join(CERTIFICATE_FILE), &certificate, PUBLIC_MODE)?;
        Ok(directory)
    }

    /// Returns a new certificate and its key, in PEM format.
    fn sign(
        &self,
        mut params: CertificateParams,
        usages: &[ExtendedKeyUsagePurpose],
    ) -> Result<(String, String), rcgen::Error> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages.to_vec();
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        Ok((params.signed_by(&key, &self.issuer)?.pem(), key.serialize_pem()))
    }
}

/// Returns the host names and IP addresses in a certificate file, or `None` if it is missing or invalid.
fn read_hosts(path: &Path) -> Option<Vec<String>> {
    let chain = parse_certificates(&text_file::read_bytes(path).ok()?).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    };
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;
    Some(names.iter().filter_map(host).collect())
}

/// Returns true if a CA is named like those of [`new_ca`], which sign nothing but nodes and agents. The operator has put
/// it into `ca.crt`, so its name can be believed.
pub(super) fn is_own_ca(der: &[u8]) -> bool {
    x509_parser::parse_x509_certificate(der).is_ok_and(|(_, ca)| {
        let mut names = ca.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        let suffix = names.next().and_then(|name| name.strip_prefix(CA_NAME_PREFIX));
        suffix.is_some_and(|it| it.len() == 8 && it.bytes().all(|digit| digit.is_ascii_hexdigit()))
    })
}

/// Returns the certificate and the key of a new CA, in PEM format.
fn new_ca() -> Result<(String, String), rcgen::Error> {
    // OpenSSL finds issuers by name, so a CA and its successor need different names.
    let name = format!("{CA_NAME_PREFIX}{:08x}", rand::random::<u32>());
    let mut params = new_params(&name, Vec::new(), CA_VALIDITY)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = new_key()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// With rcgen's default, P-384, the arithmetic of a client's handshake would take four times as long.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

fn new_params(common_name: &str, hosts: Vec<String>, validity: Duration) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = SystemTime::now();
    params.not_before = (now - CLOCK_SKEW_MAX).into();
    params.not_after = (now + validity.min(CA_VALIDITY)).into();
    Ok(params)
}

/// Replaces a file atomically, because a running node may read it at any time.
fn write_file(path: &Path, contents: &str, mode: u32) -> Result<(), TlsError> {
    let write = || -> io::Result<()> {
        let directory = path.parent().unwrap_or(path);
        DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
        files::write_atomically(path, &files::unique_extension(), contents.as_bytes(), mode)
    };
    write().map_err(TlsError::at(path))
}
