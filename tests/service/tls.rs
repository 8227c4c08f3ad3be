//! Tests of TLS on both ports of real nodes.

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use roster_api::{
    tls::{handshake, parse_certificates, parse_roots, provider},
    transport::{Connector, connect_tcp},
};
use roster_client::{Client, Options};
use roster_core::wire::internal::{self, peer_client::PeerClient};
use rustls::{
    ClientConfig, SupportedProtocolVersion,
    pki_types::{PrivateKeyDer, pem::PemObject as _},
    version::{TLS12, TLS13},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::{
    Request,
    transport::{Channel, Endpoint},
};

use crate::{
    client::subprocess::run_roster,
    service::{
        harness::{in_process::eventually, processes::Cluster},
        support::{list_all_request, register_request},
        writer::Writer,
    },
};

/// The level (`fatal`) and description (`protocol_version`) bytes of the TLS alert for an unsupported version.
const PROTOCOL_VERSION_ALERT: [u8; 2] = [2, 70];
const PEER_NAME: &str = "nodes.test";
const HOUR: Duration = Duration::from_secs(3_600);

struct Ca(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, in PEM format.
struct CertAndKey {
    certificate: String,
    key: String,
}

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, new_key()).expect("the parameters are valid"))
    }

    /// Issues a node's certificate, after `change` has modified its parameters.
    fn issue(&self, change: impl FnOnce(&mut CertificateParams)) -> CertAndKey {
        let (mut params, key) = (node_params(), new_key());
        change(&mut params);
        let certificate = params.signed_by(&key, &self.0).expect("the parameters are valid");
        CertAndKey {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        }
    }

    fn client(&self, cluster: &Cluster) -> Client {
        let options = Options {
            connector: Connector::with_ca(self.0.pem().as_bytes()).expect("a valid certificate"),
            ..Options::default()
        };
        let endpoints = format!("https://{}", cluster.endpoints());
        Client::new(endpoints.parse().expect("valid endpoints"), options)
    }

    /// Returns a TLS configuration that trusts this CA, and presents `pair` if there is one.
    fn config(&self, version: &'static SupportedProtocolVersion, pair: Option<&CertAndKey>) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[version]);
        let roots = parse_roots(self.0.pem().as_bytes()).expect("a valid certificate");
        let builder = builder.expect("a supported version").with_root_certificates(roots);
        let Some(pair) = pair else {
            return builder.with_no_client_auth();
        };
        let chain = parse_certificates(pair.certificate.as_bytes()).expect("a valid certificate");
        let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).expect("a valid key");
        builder.with_client_auth_cert(chain, key).expect("the key matches")
    }
}

fn new_key() -> KeyPair {
    KeyPair::generate().expect("a key can be generated")
}

fn node_params() -> CertificateParams {
    let host = crate::service::harness::loopback::free_address().ip().to_string();
    let mut params = CertificateParams::new([host, PEER_NAME.into()]).expect("a valid host");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params
}

fn tls_dir(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.directory.path().join(format!("tls-{index}"))
}

fn write_tls_file(cluster: &Cluster, index: usize, name: &str, contents: &str) {
    let directory = tls_dir(cluster, index);
    fs::create_dir_all(&directory).expect("the directory can be created");
    fs::write(directory.join(name), contents).expect("the directory is writable");
}

fn install(cluster: &Cluster, index: usize, pair: &CertAndKey) {
    write_tls_file(cluster, index, "tls.key", &pair.key);
    write_tls_file(cluster, index, "tls.crt", &pair.certificate);
}

async fn start(count: usize, ca: &Ca) -> Cluster {
    let mut cluster = Cluster::stopped(count);
    cluster.check_logs = false;
    for index in 0..count {
        write_tls_file(&cluster, index, "ca.crt", &ca.0.pem());
        install(&cluster, index, &ca.issue(|_| {}));
        let flag = format!("--tls={}", tls_dir(&cluster, index).display());
        cluster.nodes[index]
            .flags
            .extend([flag, format!("--peer-name={PEER_NAME}")]);
        cluster.nodes[index].start();
    }
    cluster.nodes[0].wait_for_log(": ready").await;
    let data_dir = format!("--data-dir={}", cluster.nodes[0].data_dir.display());
    run_roster("n1", &["auth", "anonymous", "write", &data_dir]).assert_success();
    let client = ca.client(&cluster);
    eventually("a quorum", async || client.list(list_all_request()).await.ok()).await;
    cluster
}

/// Waits until each of the nodes has reloaded its files `count` times.
async fn wait_for_reloads(cluster: &Cluster, nodes: std::ops::Range<usize>, count: usize) {
    let is_done = |index: usize| cluster.nodes[index].log().matches("certificates reloaded").count() >= count;
    eventually("the reload", async || nodes.clone().all(is_done).then_some(())).await;
}

async fn connect(
    config: Arc<ClientConfig>,
    uri: &http::Uri,
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    handshake(config, uri, connect_tcp(uri).await?).await
}

/// Returns a TLS channel that uses `config`, or a plaintext channel if `config` is `None`.
fn channel(address: SocketAddr, config: Option<ClientConfig>) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a valid address");
    match config.map(Arc::new) {
        Some(config) => {
            let connector = Connector::new(move |uri| {
                let config = Arc::clone(&config);
                async move { connect(config, &uri).await }
            });
            connector.channel(&endpoint)
        }
        None => endpoint.connect_lazy(),
    }
}

async fn hello(channel: Channel) -> Result<internal::HelloResponse, tonic::Status> {
    let response = PeerClient::new(channel)
        .hello(internal::HelloRequest::default())
        .await?;
    Ok(response.into_inner())
}

/// Sends bytes, and returns everything that arrives until the node closes the connection.
async fn exchange(address: SocketAddr, request: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).await.expect("the port is open");
    stream.write_all(request).await.expect("the connection is open");
    let mut response = Vec::new();
    // Ignore errors, because the node may reset the connection after responding instead of closing it cleanly.
    let _ = stream.read_to_end(&mut response).await;
    response
}

fn metric(cluster: &Cluster, index: usize, name: &str) -> Option<f64> {
    let page = crate::service::observability::http_get(&cluster.nodes[index], "/metrics");
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(&format!("roster_{name} ")));
    value?.parse().ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_text_and_old_protocols_are_rejected() {
    let ca = Ca::new("ca");
    let cluster = start(1, &ca).await;
    let addresses = cluster.nodes[0].addresses;

    let output = run_roster(&cluster.endpoints(), &["register", "web/a", "--address", "10.0.0.1"]);
    assert!(
        output.code == Some(1) && output.err.contains("this port requires TLS"),
        "{output:?}"
    );
    let response = exchange(addresses.client, b"GET /livez HTTP/1.1\r\nconnection: close\r\n\r\n").await;
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("requires TLS"),
        "{response}"
    );
    let response = exchange(addresses.peer, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert!(response.ends_with(b"this port requires TLS"), "{response:?}");
    let output = run_roster(&format!("https://{}", cluster.endpoints()), &["list", "web"]);
    assert!(output.err.contains("not signed by a trusted CA"), "{output:?}");

    for address in [addresses.client, addresses.peer] {
        for minor_version in [1, 2] {
            // A TLS 1.0 or 1.1 ClientHello with one cipher suite and one signature algorithm.
            let header = [0x16, 3, 1, 0, 55, 1, 0, 0, 51, 3, minor_version];
            let options = [0, 0, 2, 0xc0, 0x09, 1, 0, 0, 8, 0, 13, 0, 4, 0, 2, 4, 3];
            let response = exchange(address, &[&header[..], &[7; 32], &options].concat()).await;
            assert!(response.ends_with(&PROTOCOL_VERSION_ALERT), "{response:?}");
        }
    }
    let pair = ca.issue(|_| {});
    let handshake = async |address: SocketAddr, version, protocol: &str| {
        let mut config = ca.config(version, Some(&pair));
        config.alpn_protocols = vec![protocol.into()];
        let uri = format!("https://{address}").parse().expect("a valid address");
        connect(Arc::new(config), &uri).await.is_ok()
    };
    assert!(handshake(addresses.client, &TLS12, "h2").await && handshake(addresses.client, &TLS13, "http/1.1").await);
    assert!(handshake(addresses.peer, &TLS13, "h2").await);
    assert!(!handshake(addresses.client, &TLS13, "imap").await);
    assert!(!handshake(addresses.peer, &TLS13, "http/1.1").await);
    assert!(!handshake(addresses.peer, &TLS12, "h2").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_on_a_plain_port_gets_a_clear_error() {
    let cluster = Cluster::start(1).await;
    let output = run_roster(&format!("https://{}", cluster.endpoints()), &["list", "web"]);
    assert!(
        output.code == Some(3) && output.err.contains("the port doesn't use TLS"),
        "{output:?}"
    );
}

/// Sends a vote request, an append and a snapshot as node 20, and returns which of them reached Raft. The append makes
/// the sole voter quarantine itself. The vote request has no effect, because a leader rejects it.
async fn send_raft_messages(channel: Channel, cluster_id: &str) -> [bool; 3] {
    fn request<T>(cluster_id: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (key, value) in [
            ("roster-cluster-id", cluster_id),
            ("roster-from", "20"),
            ("roster-to", "1"),
        ] {
            request.metadata_mut().insert(key, value.parse().expect("ASCII"));
        }
        request
    }
    let vote = Some(internal::Vote {
        term: 99,
        node_id: 20,
        committed: true,
    });
    let mut client = PeerClient::new(channel);
    let vote_request = internal::VoteRequest {
        vote,
        last_log_id: Some(internal::LogId { term: 98, index: 99 }),
        leader_transfer: true,
        pre_vote: false,
    };
    let append = tokio_stream::iter([internal::AppendRequest {
        vote,
        ..Default::default()
    }]);
    let snapshot = tokio_stream::iter([internal::SnapshotChunk::default()]);
    let snapshot = client.install_snapshot(request(cluster_id, snapshot)).await;
    let vote = client.vote(request(cluster_id, vote_request)).await;
    let mut responses = client.append(request(cluster_id, append)).await;
    if let Ok(responses) = &mut responses {
        // Dropping the stream would cancel the call, possibly before the node has read the request.
        let response = responses.get_mut().message().await;
        let code = response.as_ref().map_err(tonic::Status::code).err();
        assert_eq!(code, Some(tonic::Code::FailedPrecondition), "{response:?}");
    }
    [
        vote.is_ok(),
        responses.is_ok(),
        snapshot.is_err_and(|status| status.code() == tonic::Code::InvalidArgument),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_port_only_accepts_valid_node_certificates() {
    let ca = Ca::new("ca");
    let cluster = start(1, &ca).await;
    let (address, now) = (cluster.nodes[0].addresses.peer, SystemTime::now());
    let with_pair = |pair: &CertAndKey| Some(ca.config(&TLS13, Some(pair)));
    let valid = channel(address, with_pair(&ca.issue(|_| {})));
    let cluster_id = hello(valid.clone()).await.expect("a node is accepted").cluster_id;
    let has_leader = async || {
        let status = ca.client(&cluster).node_status().await.expect("the node responds");
        !status.leader.is_empty()
    };
    let attack = async |channel: Channel| send_raft_messages(channel, &cluster_id).await;

    let key = new_key();
    let self_signed = CertAndKey {
        certificate: node_params().self_signed(&key).expect("valid parameters").pem(),
        key: key.serialize_pem(),
    };
    let cases = [
        ("plain text", None),
        ("no certificate", Some(ca.config(&TLS13, None))),
        ("self-signed", with_pair(&self_signed)),
        ("another CA with the same name", with_pair(&Ca::new("ca").issue(|_| {}))),
        (
            "expired",
            with_pair(&ca.issue(|params| params.not_after = (now - HOUR).into())),
        ),
        (
            "not yet valid",
            with_pair(&ca.issue(|params| params.not_before = (now + HOUR).into())),
        ),
        (
            "only for servers",
            with_pair(&ca.issue(|params| params.extended_key_usages.truncate(1))),
        ),
    ];
    for (name, config) in cases {
        assert!(hello(channel(address, config.clone())).await.is_err(), "{name}");
        assert_eq!(attack(channel(address, config)).await, [false; 3], "{name}");
    }
    assert!(has_leader().await);
    assert_eq!(attack(valid).await, [true; 3]);
    eventually("the quarantine", async || (!has_leader().await).then_some(())).await;
}

/// The third node keeps its old certificate, like a node whose key was stolen.
#[tokio::test(flavor = "multi_thread")]
async fn replacing_the_ca_excludes_old_certificates() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let cluster = start(3, &old).await;
    let both = old.0.pem() + &new.0.pem();
    let options = Options {
        connector: Connector::with_ca(both.as_bytes()).expect("valid certificates"),
        ..Options::default()
    };
    let writer = Writer::start(Client::new(old.client(&cluster).endpoints().clone(), options));
    let stolen = Some(old.config(&TLS13, Some(&old.issue(|_| {}))));
    let open_connection = channel(cluster.nodes[0].addresses.peer, stolen);
    hello(open_connection.clone()).await.expect("the old CA is trusted");

    (0..3).for_each(|index| write_tls_file(&cluster, index, "ca.crt", &both));
    wait_for_reloads(&cluster, 0..3, 1).await;
    (0..2).for_each(|index| install(&cluster, index, &new.issue(|_| {})));
    wait_for_reloads(&cluster, 0..2, 2).await;
    (0..2).for_each(|index| write_tls_file(&cluster, index, "ca.crt", &new.0.pem()));
    wait_for_reloads(&cluster, 0..2, 3).await;

    eventually("the connection is closed", async || {
        hello(open_connection.clone()).await.err()
    })
    .await;
    let client = new.client(&cluster);
    let is_excluded = async || {
        let third = client.members().await.ok()?.members.pop()?;
        (third.lag? > 100).then_some(())
    };
    eventually("the third node falls behind", is_excluded).await;
    writer.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_files_leave_the_old_certificate_in_use() {
    let ca = Ca::new("ca");
    let mut cluster = start(1, &ca).await;
    let (pair, other) = (ca.issue(|_| {}), ca.issue(|_| {}));
    let wait_until_failing = async |cluster: &Cluster, value: f64| {
        let has_value = async || (metric(cluster, 0, r#"alarm{kind="CERTIFICATE_INVALID"}"#)? == value).then_some(());
        eventually("the metric", has_value).await;
    };
    write_tls_file(&cluster, 0, "tls.key", &other.key);
    wait_until_failing(&cluster, 1.0).await;
    cluster.nodes[0]
        .wait_for_log("tls.key: the key doesn't match tls.crt")
        .await;
    ca.client(&cluster).node_status().await.expect("new connections work");
    install(&cluster, 0, &pair);
    wait_until_failing(&cluster, 0.0).await;
    write_tls_file(&cluster, 0, "tls.crt", &pair.certificate[..200]);
    wait_until_failing(&cluster, 1.0).await;
    ca.client(&cluster).node_status().await.expect("new connections work");

    // At startup, an invalid key is fatal, because the node has no previous key to fall back on.
    cluster.nodes[0].kill();
    install(&cluster, 0, &pair);
    write_tls_file(&cluster, 0, "tls.key", &pair.key.replacen("KEY-----\n", "KEY----", 1));
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait_for_exit_code().await, Some(1));
    cluster.nodes[0]
        .wait_for_log("tls.key: no private key in PEM format found")
        .await;
    let key_line = pair.key.lines().nth(1).expect("the key has a body");
    assert!(!cluster.logs().contains(key_line));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_expired_certificate_returns_after_renewal() {
    let ca = Ca::new("ca");
    let mut cluster = start(3, &ca).await;
    // Restart the node, because its open connections were verified with the previous certificate.
    cluster.nodes[2].kill();
    let expires_at = SystemTime::now() + Duration::from_secs(8);
    install(&cluster, 2, &ca.issue(|params| params.not_after = expires_at.into()));
    cluster.nodes[2].start();
    cluster.nodes[2].wait_for_log("a certificate expires soon").await;

    let client = ca.client(&cluster);
    let third_lags = async |is_expected: fn(i64) -> bool| {
        client.register(register_request("web", "a")).await.ok()?;
        is_expected(client.members().await.ok()?.members.pop()?.lag?).then_some(())
    };
    eventually("the node is back", async || third_lags(|lag| lag <= 1).await).await;
    // Poll for the metric: the lag checked above may have been measured before the restart, so the node may not be
    // serving metrics yet.
    let time_left = eventually("the metric", async || metric(&cluster, 2, "certificate_expiry_seconds")).await;
    assert!(time_left < 8.0);
    eventually("the expiry", async || (SystemTime::now() > expires_at).then_some(())).await;
    eventually("the node is cut off", async || third_lags(|lag| lag > 50).await).await;
    install(&cluster, 2, &ca.issue(|_| {}));
    eventually("the node catches up", async || third_lags(|lag| lag <= 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_socket_needs_no_certificate() {
    let mut cluster = Cluster::stopped(1);
    cluster.check_logs = false;
    let certificates = cluster.directory.path().join("certs").display().to_string();
    let host = format!("n1={}", cluster.nodes[0].addresses.client.ip());
    run_roster("n1", &["cert", &certificates, &host]).assert_success();
    // Renewing the certificate without naming a host keeps the previous host.
    run_roster("n1", &["cert", &certificates, "n1"]).assert_success();
    let node = &mut cluster.nodes[0];
    // Make the path exceed the length limit of a Unix socket address.
    node.data_dir.push("d".repeat(120));
    node.flags.push(format!("--tls={certificates}/n1"));
    node.start();
    node.wait_for_log(": ready").await;
    let data_dir = format!("--data-dir={}", node.data_dir.display());
    run_roster("127.0.0.1:1", &["register", "web/a", "--address=10.0.0.1", &data_dir]).assert_success();
    let output = run_roster("127.0.0.1:1", &["cluster", "status", &data_dir]).assert_success();
    assert!(output.out.contains("leader"), "{output:?}");
    let ca = format!("--ca={certificates}/ca.crt");
    let output = run_roster(&cluster.endpoints(), &["get", "web/a", &ca]);
    assert!(output.err.contains("this cluster requires a token"), "{output:?}");
    let token = run_roster("n1", &["auth", "token", "create", "reader", "--read=web", &data_dir]).assert_success();
    let file = cluster.directory.path().join("token");
    fs::write(&file, token.out).unwrap();
    let token_file = format!("--token-file={}", file.display());
    run_roster(&cluster.endpoints(), &["get", "web/a", &ca, &token_file]).assert_success();
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_client_certificate_does_not_delay_a_new_ca() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let mut cluster = start(1, &old).await;
    cluster.nodes[0].kill();
    install(&cluster, 1, &old.issue(|_| {}));
    let flag = format!("--client-tls={}", tls_dir(&cluster, 1).display());
    cluster.nodes[0].flags.push(flag);
    cluster.nodes[0].start();
    eventually("the restart", async || old.client(&cluster).node_status().await.ok()).await;

    let expired = old.issue(|params| params.not_after = (SystemTime::now() - HOUR).into());
    install(&cluster, 1, &expired);
    write_tls_file(&cluster, 0, "ca.crt", &new.0.pem());
    install(&cluster, 0, &new.issue(|_| {}));
    let as_node_of = |ca: &Ca| {
        channel(
            cluster.nodes[0].addresses.peer,
            Some(ca.config(&TLS13, Some(&ca.issue(|_| {})))),
        )
    };
    eventually("the new CA is used", async || hello(as_node_of(&new)).await.ok()).await;
    old.client(&cluster)
        .node_status()
        .await
        .expect("clients still see the old certificate");
}
