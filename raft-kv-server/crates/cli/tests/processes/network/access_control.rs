//! Access control on all ports of a member. Each port rejects plain text and every certificate that
//! the cluster did not issue for this purpose. Clients and members reject a server that
//! impersonates a member.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_kv::certificates::{Identity, NodeKey};
use raft_kv::serving::LiveTrust;
use raft_kv::{ClusterId, Credentials, NodeId, Role};
use raft_kv_net::{Endpoint, MemberConnection};
use raft_kv_pki::{ConnectionPurpose, LEAF_VALIDITY, RootKey, Subject, issue};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SubjectPublicKeyInfo,
};
use tokio::sync::Semaphore;

use super::capture::Protocol;
use super::connections::{self, PresentedCertificate};
use super::recorded_cluster::{RecordedCluster, VALUE};
use crate::process::{
    LIMIT, Member, block_on, free_address, new_member, path_str, raft_kv, text_field, token_file,
    wait_for, wait_until,
};

/// The maximum number of concurrent handshakes.
const MAX_HANDSHAKES: usize = 12;

/// The sockets on which process `pid` listens, as the kernel reports them: `tcp ADDR`, `udp ADDR`,
/// `unix NAME`.
fn listening_sockets(pid: u32) -> BTreeSet<String> {
    let mut own = BTreeSet::new();
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten() {
        let Ok(target) = std::fs::read_link(entry.path()) else { continue };
        let inode =
            target.to_str().and_then(|name| name.strip_prefix("socket:[")?.strip_suffix(']'));
        own.extend(inode.map(str::to_owned));
    }

    let mut found = BTreeSet::new();
    for kind in ["tcp", "tcp6", "udp", "udp6", "udplite", "udplite6", "raw", "raw6", "unix"] {
        let Ok(table) = std::fs::read_to_string(format!("/proc/{pid}/net/{kind}")) else {
            continue;
        };
        for line in table.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let (inode, listens, at) = if kind == "unix" {
                // The flag of a Unix socket that accepts connections.
                let name =
                    fields.get(7).and_then(|path| path.rsplit('/').next()).unwrap_or_default();
                (fields[6], fields[3] == "00010000", name.to_owned())
            } else {
                (
                    fields[9],
                    !kind.starts_with("tcp") || fields[3] == "0A",
                    parse_kernel_address(fields[1]),
                )
            };
            if listens && own.contains(inode) {
                found.insert(format!("{kind} {at}"));
            }
        }
    }
    found
}

/// Decodes an IPv4 address from the kernel's format. Other addresses stay as they are.
fn parse_kernel_address(hex: &str) -> String {
    let (ip, port) = hex.split_once(':').expect("address and port");
    let port = u16::from_str_radix(port, 16).expect("a port");
    match (ip.len(), u32::from_str_radix(ip, 16)) {
        (8, Ok(ip)) => format!("{}:{port}", std::net::Ipv4Addr::from(ip.swap_bytes())),
        _ => format!("{ip}:{port}"),
    }
}

/// The two ports of a member. The test fails if the member listens on any other port. The Unix
/// socket in its data directory serves public pages; see `monitoring.rs`.
fn ports(recorded: &RecordedCluster, member: usize) -> (SocketAddr, SocketAddr) {
    let hidden = &recorded.members[member];
    let (quic, tcp) = (hidden.quic.target_addr(), hidden.tcp.target_addr());
    let expect =
        BTreeSet::from([format!("tcp {tcp}"), format!("udp {quic}"), "unix monitoring".to_owned()]);
    wait_until(
        "the member listens on these two ports only (add tests here for a new port)",
        || listening_sockets(hidden.member.running.id()) == expect,
    );
    (quic, tcp)
}

/// A TLS 1.2 ClientHello, without a list of supported versions.
fn tls_1_2_hello() -> Vec<u8> {
    let extensions = [
        &[0, 10, 0, 4, 0, 2, 0, 23][..],
        &[0, 13, 0, 8, 0, 6, 4, 3, 8, 4, 4, 1],
        &[0, 11, 0, 2, 1, 0],
        &[0, 23, 0, 0],
    ]
    .concat();
    let mut body = vec![3, 3];
    body.extend([7; 32]);
    body.extend([0, 0, 6, 0xc0, 0x2b, 0xc0, 0x2f, 0xc0, 0x2c, 1, 0, 0]);
    body.push(u8::try_from(extensions.len()).unwrap());
    body.extend(&extensions);
    let len = u8::try_from(body.len()).unwrap();
    [&[22, 3, 1, 0, len + 4, 1, 0, 0, len][..], &body].concat()
}

/// Messages in plain text or in unsupported protocols.
fn invalid_messages() -> Vec<(&'static str, Vec<u8>)> {
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00";

    // The HEADERS frame of a gRPC request, with HPACK literals.
    let mut headers = vec![0x83, 0x86];
    for (name, value) in [
        (":path", "/etcdserverpb.KV/Range"),
        (":authority", "raft-kv"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ] {
        headers.push(0);
        for text in [name, value] {
            headers.push(u8::try_from(text.len()).unwrap());
            headers.extend(text.as_bytes());
        }
    }

    let len = u8::try_from(headers.len()).unwrap();
    let grpc = [
        &preface[..],
        &[0, 0, len, 1, 4, 0, 0, 0, 1],
        &headers,
        &[0, 0, 5, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0],
    ];
    vec![
        ("HTTP/1.1", b"GET /metrics HTTP/1.1\r\nHost: raft-kv\r\n\r\n".to_vec()),
        ("JSON", b"POST /v3/kv/range HTTP/1.1\r\nHost: k\r\nContent-Length: 14\r\n\r\n{\"key\":\"AA==\"}".to_vec()),
        ("HTTP/2", preface.to_vec()),
        ("gRPC", grpc.concat()),
        ("upgrade", b"GET / HTTP/1.1\r\n\
                      Host: k\r\n\
                      Connection: Upgrade, HTTP2-Settings\r\n\
                      Upgrade: h2c\r\n\
                      HTTP2-Settings: AAMAAABkAAQAAP__\r\n\
                      \r\n".to_vec()),
        ("TLS 1.2", tls_1_2_hello()),
        ("SSL 2", [&[0x80, 0x2e, 1, 0, 2, 0, 0x15, 0, 0, 0, 0x10][..], &[1; 37]].concat()),
        ("a plain record", b"\x17\x03\x03\x00\x20GET /version HTTP/1.1\r\n\r\n        ".to_vec()),
        ("DTLS 1.2", [&[22, 0xfe, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 40][..], &[1; 40]].concat()),
        ("nothing known", vec![0; 1200]),
        ("a long text", b"get everything\n".repeat(80)),
    ]
}

/// Sends `bytes` to the TCP port. The only permitted response is a TLS alert.
fn check_tcp(tcp: SocketAddr, what: &str, bytes: &[u8]) {
    let mut stream = TcpStream::connect(tcp).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    // The server may already have closed the connection.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received);
    let alert = received.len() == 7 && received[..2] == [21, 3] && received[3..6] == [0, 2, 2];
    assert!(received.is_empty() || alert, "{what}: {received:x?}");
    if what == "TLS 1.2" {
        // The alert `protocol_version`.
        assert_eq!(received.last(), Some(&70), "{received:x?}");
    }
}

/// Sends all messages to the UDP port. The only permitted responses are a stateless reset and a
/// QUIC version negotiation.
fn check_udp(quic: SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    socket.connect(quic).unwrap();

    for (_, bytes) in invalid_messages() {
        socket.send(&bytes).unwrap();
        let mut padded = bytes;
        padded.resize(1200, 0);
        socket.send(&padded).unwrap();
    }

    // A packet with an unknown QUIC version. Its response arrives after all others.
    let mut probe =
        vec![0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8, 1, 2, 3, 4, 5, 6, 7, 8, 8, 8, 7, 6, 5, 4, 3, 2, 1];
    probe.resize(1200, 0);

    wait_for("the server sends a version negotiation", || {
        socket.send(&probe).unwrap();
        let mut received = [0; 2048];
        loop {
            let count = socket.recv(&mut received).unwrap();
            let received = &received[..count];
            let versions = received[0] & 0x80 != 0 && received.get(1..5) == Some(&[0; 4]);
            if versions && received[6..14] == [8, 7, 6, 5, 4, 3, 2, 1] {
                return Some(());
            }
            assert!(versions || (received[0] & 0x80 == 0 && count < 1200), "{received:x?}");
            assert!(!received.windows(4).any(|part| part == b"HTTP"), "{received:x?}");
        }
    });
}

/// Issues certificates with the key of an authority.
struct CertificateIssuer<'a> {
    root: &'a RootKey,
    now: SystemTime,
    /// The private keys of nodes. Other nodes get a new key.
    keys: Vec<(NodeId, &'a [u8])>,
}

impl CertificateIssuer<'_> {
    fn key(&self, node: NodeId) -> NodeKey {
        let known = self.keys.iter().find(|(id, _)| *id == node);
        known.map_or_else(NodeKey::generate, |(_, key)| NodeKey::from_der(key).unwrap())
    }

    fn issue_from(&self, subject: &Subject, from: SystemTime) -> PresentedCertificate {
        let key = self.key(subject.node);
        let leaf = issue(self.root, subject, &key.public(), from, LEAF_VALIDITY, &mut rand::rng())
            .unwrap();
        PresentedCertificate { chain: vec![leaf], key: key.der().to_vec() }
    }

    fn issue(&self, subject: &Subject) -> PresentedCertificate {
        self.issue_from(subject, self.now)
    }

    /// Issues a certificate with a change that `issue` does not allow.
    fn issue_with(
        &self,
        subject: &Subject,
        change: impl FnOnce(&mut CertificateParams),
    ) -> PresentedCertificate {
        let key = KeyPair::try_from(self.root.key_der()).unwrap();
        let der = self.root.cert_der().into();
        let issuer = Issuer::from_ca_cert_der(&der, key).unwrap();
        let (params, own) = (params(subject, change), self.key(subject.node));
        let public = SubjectPublicKeyInfo::from_der(&own.public()).unwrap();
        let leaf = params.signed_by(&public, &issuer).unwrap();
        PresentedCertificate { chain: vec![leaf.der().to_vec()], key: own.der().to_vec() }
    }
}

fn params(subject: &Subject, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = CertificateParams::new(vec!["raft-kv".into(), "localhost".into()]).unwrap();
    params.distinguished_name = DistinguishedName::new();

    let name = &mut params.distinguished_name;
    if subject.role == Role::Client {
        name.push(DnType::CommonName, subject.name.as_str());
        name.push(DnType::CustomDnType(vec![2, 5, 4, 5]), subject.node.to_string());
    } else {
        name.push(DnType::CommonName, subject.node.to_string());
    }
    name.push(DnType::OrganizationalUnitName, subject.role.as_str());
    name.push(DnType::OrganizationName, subject.cluster.to_string());

    let now = time::OffsetDateTime::now_utc();
    params.not_before = now - time::Duration::hours(1);
    params.not_after = now + time::Duration::days(1);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if subject.role == Role::Manager {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }

    change(&mut params);
    params
}

/// Whether access is granted, for each port and protocol.
const NO_ACCESS: [bool; 5] = [false; 5];
/// Joining requires no certificate. The listener then accepts only join requests with a token.
const JOIN_ACCESS: [bool; 5] = [false, false, false, false, true];
const CLIENT_ACCESS: [bool; 5] = [true, true, false, false, true];
const MEMBER_ACCESS: [bool; 5] = [true; 5];

/// Certificates to present, each with the expected access.
fn certificates(
    recorded: &RecordedCluster,
    removed: &PresentedCertificate,
) -> Vec<(&'static str, Option<PresentedCertificate>, [bool; 5])> {
    let root = &recorded.root;
    let of = |own: &Credentials| own.identity().unwrap();
    let files =
        |name: &str| raft_kv::certificates::read_credentials_in(recorded.path(name)).unwrap();
    let (member, tester, worker) = (recorded.credentials(0), files("tester"), files("worker"));

    let subject = |identity: Identity, name: &str| Subject {
        cluster: identity.cluster,
        node: identity.node,
        role: identity.role,
        name: name.into(),
        hosts: vec!["127.0.0.1".into()],
    };
    let one = subject(of(&member), "");
    let alice = subject(of(&tester), "tester");
    let unknown = Subject { node: NodeId(0x77), ..one.clone() };

    let now = SystemTime::now();
    let keys = vec![(one.node, &member.key[..]), (alice.node, &tester.key[..])];
    let ours = CertificateIssuer { root, now, keys };
    let attacker = CertificateIssuer { root, now, keys: Vec::new() };
    let same_names = RootKey::generate(ClusterId(0xc1), now);
    let foreign = CertificateIssuer { root: &same_names, now, keys: Vec::new() };
    let with = |shown: &PresentedCertificate, more: &[u8]| PresentedCertificate {
        chain: [&shown.chain[..], &[more.to_vec()]].concat(),
        ..shown.clone()
    };

    // A client that uses its own certificate as if it were an authority.
    let below = {
        let signer = KeyPair::try_from(&tester.key[..]).unwrap();
        let der = tester.chain[0].as_slice().into();
        let own = NodeKey::generate();
        let public = SubjectPublicKeyInfo::from_der(&own.public()).unwrap();
        let leaf = params(&one, |_| {})
            .signed_by(&public, &Issuer::from_ca_cert_der(&der, signer).unwrap());
        PresentedCertificate {
            chain: vec![leaf.unwrap().der().to_vec(), tester.chain[0].clone()],
            key: own.der().to_vec(),
        }
    };

    let self_signed = {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let cert = params(&one, |_| {}).self_signed(&key).unwrap();
        PresentedCertificate { chain: vec![cert.der().to_vec()], key: key.serialize_der() }
    };

    let as_root = PresentedCertificate {
        chain: vec![root.cert_der().to_vec()],
        key: NodeKey::generate().der().to_vec(),
    };
    let long_ago = now - Duration::from_secs(100 * 86_400);
    use ExtendedKeyUsagePurpose::{CodeSigning, ServerAuth};

    vec![
        ("a member's own", Some(PresentedCertificate::from(&member)), MEMBER_ACCESS),
        ("a client's own", Some(PresentedCertificate::from(&tester)), CLIENT_ACCESS),
        ("a worker's own", Some(PresentedCertificate::from(&worker)), JOIN_ACCESS),
        // The following certificates are each rejected for one difference from this one.
        (
            "what the root's key makes for a client",
            Some(ours.issue_with(&alice, |_| {})),
            CLIENT_ACCESS,
        ),
        ("none", None, JOIN_ACCESS),
        ("a foreign root's with a member's names", Some(foreign.issue(&one)), NO_ACCESS),
        ("a foreign root's with a client's names", Some(foreign.issue(&alice)), NO_ACCESS),
        (
            "a foreign root's, the true root behind it",
            Some(with(&foreign.issue(&one), root.cert_der())),
            NO_ACCESS,
        ),
        (
            "a foreign root's, that root behind it",
            Some(with(&foreign.issue(&one), same_names.cert_der())),
            NO_ACCESS,
        ),
        ("a self-signed one", Some(self_signed), NO_ACCESS),
        ("a client's, as if it were an authority's", Some(below), NO_ACCESS),
        (
            "a member's, with another key",
            Some(PresentedCertificate {
                key: tester.key.clone(),
                ..PresentedCertificate::from(&member)
            }),
            NO_ACCESS,
        ),
        ("the root itself, with another key", Some(as_root), NO_ACCESS),
        ("an expired one", Some(ours.issue_from(&alice, long_ago)), NO_ACCESS),
        (
            "one of next week",
            Some(ours.issue_from(&alice, now + Duration::from_secs(7 * 86_400))),
            NO_ACCESS,
        ),
        (
            "one for servers",
            Some(ours.issue_with(&alice, |params| params.extended_key_usages = vec![ServerAuth])),
            NO_ACCESS,
        ),
        (
            "one for code",
            Some(ours.issue_with(&one, |params| params.extended_key_usages = vec![CodeSigning])),
            NO_ACCESS,
        ),
        (
            "an authority's",
            Some(ours.issue_with(&one, |params| {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)
            })),
            NO_ACCESS,
        ),
        ("a stolen key's, a client's names", Some(attacker.issue(&alice)), JOIN_ACCESS),
        ("a stolen key's, a member's names", Some(attacker.issue(&one)), JOIN_ACCESS),
        ("a stolen key's, unknown id", Some(ours.issue(&unknown)), JOIN_ACCESS),
        (
            "a stolen key's, a client as a manager",
            Some(ours.issue(&Subject { role: Role::Manager, ..alice.clone() })),
            JOIN_ACCESS,
        ),
        (
            "another cluster's",
            Some(ours.issue(&Subject { cluster: ClusterId(0xc2), ..one.clone() })),
            JOIN_ACCESS,
        ),
        (
            "one without a role",
            Some(ours.issue_with(&one, |params| {
                let _ = params.distinguished_name.remove(DnType::OrganizationalUnitName);
            })),
            JOIN_ACCESS,
        ),
        ("a removed client's", Some(removed.clone()), JOIN_ACCESS),
    ]
}

/// Presents each certificate on each port, with every protocol.
fn check_certificates(
    quic: SocketAddr,
    tcp: SocketAddr,
    cases: Vec<(&'static str, Option<PresentedCertificate>, [bool; 5])>,
) {
    block_on(async {
        // The handshakes run concurrently, because the server waits a moment before it rejects an
        // unknown node. Their number is limited, because a busy machine would otherwise miss the
        // handshake timeout.
        let permits = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        let mut all = Vec::new();
        for (what, shown, expect) in cases {
            let certificate = shown.clone();
            let semaphore = permits.clone();
            let outcome = async move {
                let _permit = semaphore.acquire().await;
                let serves = connections::listener_serves(tcp, certificate.as_ref()).await;
                if serves { Ok(()) } else { Err(String::new()) }
            };
            all.push((what, "the client listener", expect[0], tokio::spawn(outcome)));
            for (purpose, name, expect) in [
                (ConnectionPurpose::Client, "client", expect[1]),
                (ConnectionPurpose::Peer, "peer", expect[2]),
                (ConnectionPurpose::Bulk, "bulk", expect[3]),
                (ConnectionPurpose::Join, "join", expect[4]),
            ] {
                let (shown, semaphore) = (shown.clone(), permits.clone());
                let outcome = async move {
                    let _permit = semaphore.acquire().await;
                    connections::quic_accepts(quic, shown.as_ref(), purpose).await
                };
                all.push((what, name, expect, tokio::spawn(outcome)));
            }
        }

        assert!(all.len() > 100);
        for (what, place, expect, outcome) in all {
            let outcome = outcome.await.unwrap();
            // The real member may connect again at any time. Only an accepted connection is
            // replaced.
            let is_replaced =
                outcome.as_ref().is_err_and(|why| why.contains("replaced by a newer connection"));
            assert_eq!(outcome.is_ok() || is_replaced, expect, "{what} at {place}: {outcome:?}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn ports_accept_only_tls_1_3_with_valid_certificates() {
    let mut recorded = RecordedCluster::new();
    recorded.cli(0, &["put", "k", VALUE], false);

    let out = recorded.path("gone").to_str().unwrap().to_owned();
    recorded.cli(0, &["cert", "issue", "gone", "--out", &out], false);
    let removed = raft_kv::certificates::read_credentials_in(recorded.path("gone")).unwrap();
    recorded.cli(0, &["node", "rm", "gone"], false);

    for member in [0, 1] {
        let (quic, tcp) = ports(&recorded, member);
        for (what, bytes) in invalid_messages() {
            check_tcp(tcp, what, &bytes);
        }
        check_udp(quic);
        check_certificates(
            quic,
            tcp,
            certificates(&recorded, &PresentedCertificate::from(&removed)),
        );

        let output = recorded.with_files(member, "tester", &["get", "k"], &[]);
        assert_eq!(output["count"], 1, "the member still serves requests: {output}");
        assert_eq!(ports(&recorded, member), (quic, tcp));
    }

    check_impostor(&mut recorded);
}

/// An attacker's listener with a member's names, at the address where clients, joining nodes and
/// members expect that member.
fn check_impostor(recorded: &mut RecordedCluster) {
    let now = SystemTime::now();
    let theirs = RootKey::generate(ClusterId(0xc1), now);
    let is = recorded.credentials(1).identity().unwrap();
    let true_root = recorded.root.cert_der().to_vec();
    let issue_certificate = |node, role, name: &str| {
        let issuer = CertificateIssuer { root: &theirs, now, keys: Vec::new() };
        let certificate = issuer.issue(&Subject {
            cluster: is.cluster,
            node,
            role,
            name: name.into(),
            hosts: vec![],
        });
        // The attacker's listener accepts every client, so only the connecting side can reject the
        // connection.
        let roots = vec![true_root.clone(), theirs.cert_der().to_vec()];
        Credentials { chain: certificate.chain, key: certificate.key, roots, ..Default::default() }
    };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let guard = runtime.enter();
    let trust = LiveTrust::new(issue_certificate(is.node, Role::Manager, "")).unwrap();
    let fake = Endpoint::bind(free_address().parse().unwrap(), trust).unwrap();
    drop(guard);
    let relay = recorded.capture.relay(Protocol::Udp, "impostor", fake.local_addr());
    let at = relay.addr.to_string();

    // Clients, and nodes that join with a token.
    let mut token_of = |role: &str| {
        let token = text_field(&recorded.cli(0, &["token", "create", role], true), "token");
        token_file(recorded.temp_dir.path(), &token)
    };
    let (token, worker) = (token_of("manager"), token_of("worker"));
    let [files, out] = ["tester", "none"].map(|name| path_str(&recorded.path(name)).to_owned());
    let get = ["get", "k", "--json", "--endpoints", &at, "--cert-dir", &files];
    let put = [&["put", "k", VALUE], &get[2..]].concat();
    let enrol = [
        "enroll",
        "--token-file",
        &worker,
        "--endpoints",
        &at,
        "--name",
        "w",
        "--out",
        &out,
        "--json",
    ];
    for args in [&get[..], &put, &enrol] {
        let before = recorded.capture.recorded_bytes("impostor");
        let output = raft_kv(args);
        assert!(output.code != Some(0) && output.stderr.contains("certificate"), "{output:?}");
        assert!(
            recorded.capture.recorded_bytes("impostor") > before + 1200,
            "the client has connected"
        );
    }
    let join = new_member("three", &["--etcd-addr", "off", "--token-file", &token, "--join", &at]);
    let error = Member::start_command(join, &recorded.path("three")).unwrap_err();
    assert!(error.code != Some(0) && error.stderr.contains("certificate"), "{error:?}");

    // The other member, which tries to reach the killed one.
    let mut lost = recorded.members.remove(1);
    lost.member.running.kill();
    let before = recorded.capture.recorded_bytes("quic of two");
    let real = lost.quic.target_addr();
    lost.quic.set_target(fake.local_addr());
    wait_until("the other member has connected", || {
        recorded.capture.recorded_bytes("quic of two") > before + 10_000
    });
    assert!(fake.connections().is_empty(), "{:?}", fake.connections());
    let came = runtime
        .block_on(async { tokio::time::timeout(Duration::ZERO, fake.accept()).await.is_ok() });
    assert!(!came, "a client accepted the false server");
    // A client that trusts the attacker's root can connect. This proves that the listener works and
    // the others rejected it.
    let own = issue_certificate(NodeId(5), Role::Client, "friend");
    let endpoints = [at];
    let friend =
        runtime.block_on(MemberConnection::connect(&endpoints, &own, ConnectionPurpose::Client));
    assert!(friend.is_ok() && fake.connections().len() == 1, "{friend:?}");
    runtime.block_on(fake.close());
    lost.quic.set_target(real);
    lost.member = Member::restart(&lost.member.data_dir);
    recorded.members.push(lost);
    recorded.cli(1, &["put", "k", "after"], false);
}
