//! TLS of the HTTPS listener, with both ends in memory: which clients are admitted, and which may
//! stay connected.

use std::sync::Arc;

use raft_kv_pki::tls::provider;
use raft_kv_pki::{TLS_NAME, has_alternative_name, key_digest_of, split_hosts};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{CertifiedNode, RootDigest};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection};

use super::*;

/// Runs a complete handshake between the listener of `live` and a client with the credentials
/// `own`. Returns the listener's result.
pub(super) fn handshake(live: &LiveTrust, own: &Credentials) -> Result<HttpsPeer, HandshakeError> {
    handshake_with(live, own, TLS_NAME).map(|(peer, _)| peer)
}

/// Like [`handshake`], with the host that the client connects to. Also returns the certificate of
/// the listener, which is valid for this host.
fn handshake_with(
    live: &LiveTrust,
    own: &Credentials,
    host: &'static str,
) -> Result<(HttpsPeer, Vec<u8>), HandshakeError> {
    handshake_trusting(&live.credentials().roots, live, own, host)
}

/// Like [`handshake_with`], for a client that trusts other roots than the member.
pub(super) fn handshake_trusting(
    trusted: &[Vec<u8>],
    live: &LiveTrust,
    own: &Credentials,
    host: &'static str,
) -> Result<(HttpsPeer, Vec<u8>), HandshakeError> {
    let der = |all: &[Vec<u8>]| all.iter().cloned().map(CertificateDer::from).collect::<Vec<_>>();
    let mut roots = RootCertStore::empty();
    for root in der(trusted) {
        roots.add(root).unwrap();
    }

    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let config = if own.chain.is_empty() {
        config.with_no_client_auth()
    } else {
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(own.key.clone()));
        config.with_client_auth_cert(der(&own.chain), key).unwrap()
    };

    let name = ServerName::try_from(host).unwrap();
    let mut client = ClientConnection::new(Arc::new(config), name).unwrap();
    let mut server =
        ServerConnection::new(live.https_config(&[b"h2"], &Default::default())).unwrap();

    while server.is_handshaking() {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        server.read_tls(&mut &wire[..]).unwrap();
        server
            .process_new_packets()
            .map_err(|error| HandshakeError::from_io_error(&std::io::Error::other(error)))?;

        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        client.read_tls(&mut &wire[..]).unwrap();
        client.process_new_packets().expect("the listener presents a valid certificate");
    }

    let certificate = client.peer_certificates().unwrap()[0].to_vec();
    live.https_peer(&server, &Default::default()).map(|peer| (peer.unwrap(), certificate))
}

pub(super) fn listener(authority: &TestCa) -> LiveTrust {
    LiveTrust::new(authority.node(1, Role::Manager)).unwrap()
}

#[test]
fn only_nodes_of_this_cluster_are_admitted() {
    let ours = TestCa::new(CLUSTER);
    let live = listener(&ours);
    live.set_standing(only_removed(66));
    let check = |own: Credentials, expect: Result<Role, &str>| {
        let result = handshake(&live, &own);
        match (result, expect) {
            (Ok(peer), Ok(role)) => {
                assert_eq!(peer.identity(), own.identity().unwrap());
                assert_eq!(peer.identity().role, role);
                assert_eq!(peer.leaf(), &own.chain[0][..]);
                assert_eq!(live.still_admits(&peer, SystemTime::now()), Ok(()));
                let late = live.still_admits(&peer, peer.expires() + DAY).unwrap_err();
                assert_eq!(late.reason, "expired");
            }
            (Err(fault), Err(reason)) => assert_eq!(fault.reason, reason, "{fault}"),
            (result, expect) => panic!("{result:?}, not {expect:?}"),
        }
    };

    check(ours.node(2, Role::Client), Ok(Role::Client));
    check(ours.node(2, Role::Manager), Ok(Role::Manager));
    check(Credentials::default(), Err("no_certificate"));
    check(ours.node(2, Role::Worker), Ok(Role::Worker));
    check(ours.with_other_id().node(2, Role::Client), Err("other_cluster"));
    check(TestCa::new(CLUSTER).node(2, Role::Client), Err("unknown_root"));
    check(ours.node_at(2, Role::Client, SystemTime::now() - 100 * DAY), Err("expired"));
    check(ours.node_at(2, Role::Client, SystemTime::now() + 3 * DAY), Err("certificate"));
    check(ours.node(66, Role::Manager), Err("removed"));
}

#[test]
fn new_credentials_and_removals_apply_immediately() {
    let (old, new) = (TestCa::new(CLUSTER), TestCa::new(CLUSTER));
    let live = listener(&old);
    let peer = handshake(&live, &old.node(2, Role::Client)).unwrap();
    let mut changed = live.changed();
    live.swap(new.node(1, Role::Manager)).unwrap();
    assert!(changed.has_changed().unwrap());
    changed.mark_unchanged();
    assert_eq!(live.still_admits(&peer, SystemTime::now()).unwrap_err().reason, "unknown_root");
    assert_eq!(handshake(&live, &old.node(2, Role::Client)).unwrap_err().reason, "unknown_root");
    let peer = handshake(&live, &new.node(2, Role::Client)).unwrap();
    live.set_standing(only_removed(2));
    assert!(changed.has_changed().unwrap());
    assert_eq!(live.still_admits(&peer, SystemTime::now()).unwrap_err().reason, "removed");
}

#[test]
fn an_open_connection_keeps_an_earlier_certificate_in_use() {
    let ours = TestCa::new(CLUSTER);
    let live = listener(&ours);
    let peer = handshake(&live, &ours.node(2, Role::Client)).unwrap();
    let (key, now) = (key_digest_of(peer.leaf()).unwrap(), SystemTime::now());

    let mut record = CertifiedNode::new(NodeId(2), Role::Client, "tester", RootDigest::default());
    let (issuer, expires) = (record.issuer, peer.expires());
    record.earlier.push(raft_kv_types::EarlierCertificate { key, issuer, issued: now, expires });
    live.set_records(move |_| Some(record.clone()));

    assert!(live.check_again_at(&peer) < now + Duration::from_secs(60));
    assert_eq!(live.earlier_keys_in_use(), []);
    assert_eq!(live.still_admits(&peer, now + DAY), Ok(()));
    assert_eq!(live.earlier_keys_in_use(), [key]);
}

#[test]
fn a_workers_replaced_certificate_is_rejected_after_a_while() {
    let ours = TestCa::new(CLUSTER);
    let live = listener(&ours);
    let (new, old) = (ours.node(2, Role::Worker), ours.node(2, Role::Worker));
    let peer = handshake(&live, &old).unwrap();
    assert_eq!(live.check_again_at(&peer), peer.expires());

    let replaced = SystemTime::now();
    let key = |of: &Credentials| Some(key_digest_of(&of.chain[0]).unwrap());
    let record = CertifiedNode {
        key: key(&new).unwrap(),
        previous_key: key(&old),
        replaced: Some(replaced),
        ..CertifiedNode::new(NodeId(2), Role::Worker, "tester", RootDigest::default())
    };
    live.set_records(move |_| Some(record.clone()));

    let ends = replaced + limits::REPLACED_CERTIFICATE_GRACE;
    assert_eq!(live.check_again_at(&peer), ends);
    assert_eq!(live.still_admits(&peer, replaced), Ok(()));
    assert_eq!(live.still_admits(&peer, ends).unwrap_err().reason, REPLACED);

    // A forged certificate passes the handshake, but is never admitted.
    let forged = handshake(&live, &ours.node(2, Role::Worker)).unwrap();
    assert_eq!(run(live.https_admitted(&forged)).unwrap_err().reason, REPLACED);
    run(live.https_admitted(&handshake(&live, &new).unwrap())).unwrap();
}

const HOSTS: [&str; 4] = ["kv.internal", "10.0.0.1", "localhost", "node-1.internal"];

/// A member with certificates for [`HOSTS`], and a worker of its cluster.
fn member_with_hosts() -> (LiveTrust, Credentials) {
    let ours = TestCa::new(CLUSTER);
    let (key, now) = (NodeKey::generate(), SystemTime::now());
    let leaf = |hosts| {
        let subject = Subject {
            cluster: CLUSTER,
            node: NodeId(1),
            role: Role::Manager,
            name: String::new(),
            hosts,
        };
        issue(&ours.root, &subject, &key.public(), now, LEAF_VALIDITY, &mut rand::rng()).unwrap()
    };

    let credentials = Credentials {
        chain: split_hosts(&HOSTS.map(str::to_owned)).into_iter().map(leaf).collect(),
        key: key.der().to_vec(),
        roots: vec![ours.root.cert_der().to_vec()],
        ..Credentials::default()
    };
    (LiveTrust::new(credentials).unwrap(), ours.node(2, Role::Worker))
}

fn hosts_in(certificate: &[u8]) -> Vec<&'static str> {
    HOSTS.into_iter().filter(|name| has_alternative_name(certificate, name)).collect()
}

/// The hosts in the certificates that a member shows to clients which connect to each of `hosts`.
fn shown_names(hosts: [&'static str; 3]) -> [Vec<&'static str>; 3] {
    let (live, worker) = member_with_hosts();
    hosts.map(|host| hosts_in(&handshake_with(&live, &worker, host).unwrap().1))
}

#[test]
fn host_names_are_shown_only_to_clients_that_ask_for_one() {
    let [plain, address, name] = shown_names([TLS_NAME, "10.0.0.1", "KV.internal"]);
    assert_eq!(plain, Vec::<&str>::new());
    assert_eq!(address, ["10.0.0.1", "localhost"]);
    assert_eq!(name, ["kv.internal", "node-1.internal"]);
}

#[test]
fn hidden_addresses_are_shown_to_nobody() {
    let (live, _) = member_with_hosts();
    let certificate_hosts = |name| hosts_in(&live.current().key_for_host(name, true).cert[0]);
    assert!(
        [None, Some("localhost"), Some(TLS_NAME)].map(certificate_hosts).iter().all(Vec::is_empty)
    );
    assert_eq!(certificate_hosts(Some("kv.internal")), ["kv.internal", "node-1.internal"]);
}

/// Whether a client accepts the certificate of a listener, if it connects to `host`.
fn accepts_server(config: &Arc<ClientConfig>, host: &'static str, server: Credentials) -> bool {
    let mut client = ClientConnection::new(config.clone(), host.try_into().unwrap()).unwrap();
    let config = LiveTrust::new(server).unwrap().https_config(&[b"h2"], &Default::default());
    let mut server = ServerConnection::new(config).unwrap();

    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    server.read_tls(&mut &hello[..]).unwrap();
    server.process_new_packets().unwrap();

    let mut response = Vec::new();
    server.write_tls(&mut response).unwrap();
    client.read_tls(&mut &response[..]).unwrap();
    client.process_new_packets().is_ok() && !client.is_handshaking()
}

#[test]
fn no_client_takes_a_worker_for_a_manager() {
    let ours = TestCa::new(CLUSTER);
    let worker = ours.node(9, Role::Worker);
    let own_client = raft_kv_pki::tls::manager_tls_config(&worker).unwrap();
    // Like those in Go and Python, it checks only the chain and the name.
    let usual = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let roots = raft_kv_pki::tls::root_store(&worker.roots).unwrap();
    let usual_client = Arc::new(usual.with_root_certificates(roots).with_no_client_auth());

    for role in [Role::Manager, Role::Worker] {
        let hosts = vec![TLS_NAME.into(), "10.0.0.1".into()];
        let subject =
            Subject { cluster: CLUSTER, node: NodeId(1), role, name: String::new(), hosts };
        let server =
            ours.root.issue_credentials(&subject, SystemTime::now(), LEAF_VALIDITY).unwrap();
        for (client, host) in
            [(&own_client, TLS_NAME), (&usual_client, TLS_NAME), (&usual_client, "10.0.0.1")]
        {
            assert_eq!(
                accepts_server(client, host, server.clone()),
                role == Role::Manager,
                "{role} at {host}"
            );
        }
    }
    assert!(!accepts_server(&own_client, TLS_NAME, ours.with_other_id().node(1, Role::Manager)));
}
