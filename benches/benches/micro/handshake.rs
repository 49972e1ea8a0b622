//! The cost of a TLS handshake with a member's listener and all its checks, compared with plain
//! rustls.
//!
//! Both cases use the same certificates and the same client, in memory and without sockets.
//! Sessions are not resumed, so each handshake verifies the certificates.

use std::hint::black_box;
use std::sync::Arc;
use std::time::SystemTime;

use criterion::{Criterion, criterion_group};
use raft_kv::serving::LiveTrust;
use raft_kv::{ClusterId, Credentials, NodeId, Role};
use raft_kv_pki::{LEAF_VALIDITY, RootKey, Subject};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

fn credentials(root: &RootKey, node: u64, role: Role) -> Credentials {
    let (cluster, node, hosts) = (ClusterId(1), NodeId(node), vec!["localhost".into()]);
    let subject = Subject { cluster, node, role, name: "bench".into(), hosts };
    root.issue_credentials(&subject, SystemTime::now(), LEAF_VALIDITY).unwrap()
}

fn roots(credentials: &Credentials) -> Arc<RootCertStore> {
    let mut store = RootCertStore::empty();
    for root in &credentials.roots {
        store.add(root.clone().into()).unwrap();
    }
    Arc::new(store)
}

fn chain_and_key(
    credentials: &Credentials,
) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let chain = credentials.chain.iter().map(|cert| cert.clone().into()).collect();
    (chain, PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(credentials.key.clone())))
}

fn client(credentials: &Credentials) -> Arc<ClientConfig> {
    let (chain, key) = chain_and_key(credentials);
    let builder = ClientConfig::builder_with_provider(provider());
    let mut config = builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots(credentials))
        .with_client_auth_cert(chain, key)
        .unwrap();
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn rustls_alone(credentials: &Credentials) -> Arc<ServerConfig> {
    let (chain, key) = chain_and_key(credentials);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(credentials), provider())
        .build()
        .unwrap();
    let builder = ServerConfig::builder_with_provider(provider());
    let mut config = builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .unwrap();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Performs a complete handshake and returns the server's connection.
fn shake(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>) -> ServerConnection {
    let name = ServerName::try_from("localhost").unwrap();
    let mut client = ClientConnection::new(client.clone(), name).unwrap();
    let mut server = ServerConnection::new(server.clone()).unwrap();
    let mut bytes = Vec::with_capacity(8192);

    while client.is_handshaking() || server.is_handshaking() {
        client.write_tls(&mut bytes).unwrap();
        server.read_tls(&mut bytes.as_slice()).unwrap();
        server.process_new_packets().unwrap();
        bytes.clear();

        server.write_tls(&mut bytes).unwrap();
        client.read_tls(&mut bytes.as_slice()).unwrap();
        client.process_new_packets().unwrap();
        bytes.clear();
    }
    server
}

fn handshake(criterion: &mut Criterion) {
    let root = RootKey::generate(ClusterId(1), SystemTime::now());
    let (member, alice) =
        (credentials(&root, 1, Role::Manager), credentials(&root, 2, Role::Client));
    let client = client(&alice);

    let mut group = criterion.benchmark_group("TLS handshake with client certificates");
    let alone = rustls_alone(&member);
    group.bench_function("rustls alone", |bencher| {
        bencher.iter(|| black_box(shake(&client, &alone)))
    });

    let live = LiveTrust::new(member).unwrap();
    let policy = Default::default();
    let listener = live.https_config(&[], &policy);
    group.bench_function("a member's listener with all checks", |bencher| {
        bencher.iter(|| {
            // The same steps as the server's client listener.
            let changed = live.changed();
            let server = shake(&client, &listener);
            let peer = live.https_peer(&server, &policy).unwrap().unwrap();
            if changed.has_changed().unwrap() {
                live.still_admits(&peer, SystemTime::now()).unwrap();
            }
            black_box((server, peer))
        });
    });
    group.finish();
}

criterion_group! { name = handshakes; config = Criterion::default().without_plots(); targets = handshake }
