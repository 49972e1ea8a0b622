//! Certificate checks for each purpose, with all kinds of invalid certificates.

use raft_kv_pki::{key_digest_of, read_credentials, write_credentials};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{NotDone, Rejection};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{CertifiedNode, KeyDigest, NodeStanding, RootDigest};

use super::*;
use crate::Access;

async fn try_join(shown: &TestCa, token: &JoinToken) -> Result<MemberConnection, Error> {
    let server = serve_echo(shown.manager(1));
    let dialer = MemberConnection::join(&[addr(&server)], token).await?;
    assert_eq!(&dialer.call("hello".into()).await?[..], b"nobody:hello");
    Ok(dialer)
}

#[test]
fn a_joining_node_trusts_only_the_pinned_root() {
    run(async {
        let (ours, theirs) = (TestCa::new(CLUSTER), TestCa::new(CLUSTER));
        try_join(&ours, &ours.token()).await.unwrap();
        refused(try_join(&theirs, &ours.token()).await, "does not belong to the token's cluster");
    });
}

#[test]
fn a_man_in_the_middle_with_the_public_root_is_rejected() {
    run(async {
        let (ours, theirs) = (TestCa::new(CLUSTER), TestCa::new(CLUSTER));
        // The attacker's own leaf, followed by the cluster's public root.
        let mut certificate = theirs.node(1, Role::Manager);
        certificate.roots.push(ours.root.cert_der().to_vec());
        let server = serve_echo(bind(certificate, 0));
        refused(MemberConnection::join(&[addr(&server)], &ours.token()).await, "untrusted root");
        // A valid client certificate does not make it a manager either.
        let mut client = ours.node(1, Role::Client);
        client.roots = vec![ours.root.cert_der().to_vec()];
        let server = serve_echo(bind(client, 0));
        refused(MemberConnection::join(&[addr(&server)], &ours.token()).await, "the server");
    });
}

#[test]
fn without_a_certificate_only_joining_is_allowed() {
    run(async {
        let (ours, server) = echo_server();
        for purpose in [ConnectionPurpose::Peer, ConnectionPurpose::Bulk, ConnectionPurpose::Client]
        {
            let (to, believes) = (addr(&server), ours.node(2, Role::Manager));
            let result = crate::dial::without_certificate(&to, &believes, purpose);
            refused(result.await, "no certificate was presented");
        }
        assert!(server.connections().is_empty());
    });
}

#[test]
fn each_role_is_admitted_for_its_purposes() {
    run(async {
        let (ours, server) = echo_server();
        for (role, open) in [
            (Role::Manager, [true, true, true, true]),
            (Role::Client, [false, false, true, true]),
            (Role::Worker, [false, false, false, true]),
        ] {
            let credentials = ours.node(2, role);
            for (purpose, open) in ConnectionPurpose::ALL.into_iter().zip(open) {
                let result = dial(&server, &credentials, purpose).await;
                if open {
                    result.unwrap();
                } else {
                    refused(result, &format!("a {role} certificate does not allow"));
                }
            }
        }
    });
}

#[test]
fn foreign_and_expired_certificates_are_rejected_with_a_reason() {
    run(async {
        let (ours, theirs) = (TestCa::new(CLUSTER), TestCa::new(ClusterId(0xc2)));
        let server = serve_echo(ours.manager(1));

        let mut stranger = theirs.node(2, Role::Client);
        refused(
            dial_client(&server, &stranger).await,
            "the server's certificate is signed by an untrusted root",
        );

        // The cluster does not admit a foreign client that trusts its root either.
        stranger.roots = vec![ours.root.cert_der().to_vec()];
        refused(dial_client(&server, &stranger).await, "belongs to another cluster");

        let own = bind(ours.with_other_id().node(2, Role::Manager), 0);
        refused(own.connect_to(&addr(&server), None).await, "belongs to another cluster");

        let old = ours.node_at(2, Role::Client, SystemTime::now() - 100 * DAY);
        refused(dial_client(&server, &old).await, "has expired");
        let early = ours.node_at(2, Role::Client, SystemTime::now() + 3 * DAY);
        refused(dial_client(&server, &early).await, "certificate");

        let expired =
            serve_echo(bind(ours.node_at(3, Role::Manager, SystemTime::now() - 100 * DAY), 0));
        refused(
            dial_client(&expired, &ours.node(2, Role::Client)).await,
            "the server's certificate has expired",
        );
    });
}

async fn dial_another() -> Result<MemberConnection, Error> {
    let ours = TestCa::new(CLUSTER);
    let (one, two) = (ours.manager(1), ours.manager(2));
    serve_echo(two.clone());
    one.connect_to(&addr(&two), Some(NodeId(2))).await.unwrap();
    one.connect_to(&addr(&two), Some(NodeId(3))).await
}

#[test]
fn connecting_to_the_wrong_member_fails() {
    refused(run(dial_another()), "not 0000000000000003");
}

#[test]
fn a_client_rejects_a_server_that_is_not_a_manager() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let fake = serve_echo(bind(ours.node(5, Role::Client), 0));
        refused(dial_client(&fake, &ours.node(2, Role::Client)).await, "the server");
    });
}

#[test]
fn a_removed_node_is_rejected_and_its_connections_can_be_closed() {
    run(async {
        let (ours, server) = echo_server();
        let credentials = ours.node(2, Role::Client);
        let (gone, stays) = (
            dial_client(&server, &credentials).await.unwrap(),
            dial_client(&server, &ours.node(3, Role::Client)).await.unwrap(),
        );
        gone.call("x".into()).await.unwrap();
        assert_eq!(server.connections().len(), 2);
        server.live().set_standing(only_removed(2));
        assert_eq!(server.recheck(|_| false), 1);
        refused(gone.call("x".into()).await, "removed");
        refused(dial_client(&server, &credentials).await, "was removed");
        stays.call("x".into()).await.unwrap();
    });
}

#[test]
fn a_removed_node_receives_no_response_even_before_its_connection_is_closed() {
    run(async {
        let (ours, server) = echo_server();
        let removed = dial_client(&server, &ours.node(2, Role::Client)).await.unwrap();
        removed.call("x".into()).await.unwrap();

        server.live().set_standing(only_removed(2));
        refused(removed.call("x".into()).await, "removed");
    });
}

#[test]
fn only_a_trusted_manager_can_report_a_removal() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let member = ours.manager(1);
        member.live().set_standing(only_removed(3));

        for (server, is_believed) in [
            (ours.node(2, Role::Manager), true),
            (ours.node(3, Role::Manager), false),
            (TestCa::new(CLUSTER).node(2, Role::Manager), false),
        ] {
            let server = serve_echo(bind(server, 0));
            server.live().set_standing(only_removed(1));
            match member.connect_to(&addr(&server), None).await.unwrap_err() {
                Error::Rejected(Rejection::NodeRemoved) if is_believed => {}
                Error::Rejected(Rejection::HandshakeFailed { .. }) if !is_believed => {}
                other => panic!("{:?}: {other:?}", server.live().identity()),
            }
        }
    });
}

/// A stranger can relay a handshake to a manager, and then close the connection without the keys of
/// its session.
#[test]
fn a_reason_without_the_tag_of_the_session_is_ignored() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let config =
            crate::tls::server_config(LiveTrust::new(ours.node(2, Role::Manager)).unwrap());
        let server = quinn::Endpoint::server(config, ([127, 0, 0, 1], 0).into()).unwrap();
        let server_addr = server.local_addr().unwrap().to_string();
        let member = ours.manager(1);

        for forged_tag in [&[][..], &[0; 16]] {
            let close = async {
                let connection = server.accept().await.unwrap().await.unwrap();
                let reason = [forged_tag, &Rejection::NodeRemoved.to_bytes()].concat();
                connection.close(crate::refusal::CLOSE_REFUSED.into(), &reason);
            };
            let (connected, ()) = tokio::join!(member.connect_to(&server_addr, None), close);
            assert!(matches!(connected, Err(Error::NotDone(_))), "{connected:?}");
        }
    });
}

/// Connects a client whose status on the server is `standing`, and sends a request.
async fn let_in(standing: NodeStanding) -> Result<Bytes, Error> {
    let (ours, server) = echo_server();
    server.live().set_standing(move |_| standing.clone());
    dial_client(&server, &ours.node(2, Role::Client)).await?.call("x".into()).await
}

#[test]
fn removed_and_unknown_nodes_are_rejected() {
    refused(run(let_in(NodeStanding::Removed)), "was removed");
    refused(run(let_in(NodeStanding::Unknown)), "does not know this node");
    refused(run(let_in(NodeStanding::Known(Role::Worker))), "was not given that role");
    run(let_in(NodeStanding::Known(Role::Client))).unwrap();
}

fn key_of(credentials: &Credentials) -> KeyDigest {
    key_digest_of(&credentials.chain[0]).unwrap()
}

/// The record of a node that was issued `newest` after `previous`.
fn record_of(
    newest: &Credentials,
    previous: &Credentials,
    replaced: Option<SystemTime>,
) -> CertifiedNode {
    let identity = newest.identity().unwrap();
    let record = CertifiedNode::new(identity.node, identity.role, "", RootDigest::default());
    CertifiedNode { key: key_of(newest), previous_key: Some(key_of(previous)), replaced, ..record }
}

/// Which certificates of a node a server admits: the newest one, the previous one, and one that the
/// cluster did not issue. The newest one was first seen at the time `replaced`.
async fn admitted_keys(replaced: Option<SystemTime>) -> [bool; 3] {
    let (ours, server) = echo_server();
    let shown = [(); 3].map(|()| ours.node(2, Role::Manager));
    let record = record_of(&shown[0], &shown[1], replaced);
    server.live().set_records(move |_| Some(record.clone()));
    let mut admitted = [false; 3];
    for (own, admitted) in shown.iter().zip(&mut admitted) {
        let dialled = dial_client(&server, own).await;
        *admitted = dialled.is_ok();
        if !*admitted {
            refused(dialled, "newer certificate");
        }
    }
    assert_eq!(
        server.live().take_new_keys().len(),
        usize::from(replaced.is_none()),
        "the first use"
    );
    admitted
}

#[test]
fn a_node_is_admitted_with_the_keys_in_its_record() {
    let now = SystemTime::now();
    // The node may not have received the newest certificate.
    assert_eq!(run(admitted_keys(None)), [true, true, false]);
    assert_eq!(run(admitted_keys(Some(now))), [true, true, false]);
    // The clock was wrong in the last case.
    for replaced in [now - limits::REPLACED_CERTIFICATE_GRACE, now + DAY] {
        assert_eq!(run(admitted_keys(Some(replaced))), [true, false, false]);
    }
}

#[test]
fn a_recheck_closes_connections_with_a_replaced_certificate() {
    run(async {
        let (ours, server) = echo_server();
        let (new, old) = (ours.node(2, Role::Manager), ours.node(2, Role::Manager));
        let stays = dial_client(&server, &new).await.unwrap();
        let gone = dial_client(&server, &old).await.unwrap();
        let record = record_of(&new, &old, Some(SystemTime::now()));
        let later = CertifiedNode { replaced: Some(SystemTime::now() - DAY), ..record.clone() };
        server.live().set_records(move |_| Some(record.clone()));
        assert_eq!(server.recheck(|_| false), 0);
        server.live().set_records(move |_| Some(later.clone()));
        assert_eq!(server.recheck(|_| false), 1);
        refused(gone.call("x".into()).await, "newer certificate");
        stays.call("x".into()).await.unwrap();
    });
}

#[test]
fn a_member_compares_the_key_of_a_server_with_its_record() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let (one, two) = (ours.manager(1), ours.manager(2));
        serve_echo(two.clone());
        let (real, forged) = (two.live().credentials(), ours.node(2, Role::Manager));
        let record = record_of(&forged, &forged, None);
        one.live().set_records(move |_| Some(record.clone()));
        refused(one.connect_to(&addr(&two), Some(NodeId(2))).await, "newer certificate");
        // Its record may be outdated: someone has to confirm the key.
        assert_eq!(one.live().unknown_managers().await, [NodeId(2)].into());
        let found = one.manager_at(&addr(&two)).await.unwrap();
        assert_eq!((found.identity().node, found.key()), (NodeId(2), key_of(&real)));
        one.live().admit_provisionally(NodeId(2), key_of(&real), Access::Replication);
        one.connect_to(&addr(&two), Some(NodeId(2))).await.unwrap();
    });
}

/// Whether a node that the server does not know can connect for `purpose`, once it has been admitted
/// provisionally with `access`.
async fn connects_provisionally(role: Role, access: Access, purpose: ConnectionPurpose) -> bool {
    let (ours, server) = echo_server();
    server.live().set_standing(|_| NodeStanding::Unknown);
    let own = ours.node(2, role);
    server.live().admit_provisionally(NodeId(2), key_of(&own), access);
    dial(&server, &own, purpose).await.is_ok()
}

#[test]
fn a_provisional_admission_is_limited_to_managers_and_to_its_access() {
    use ConnectionPurpose::{Bulk, Client, Peer};

    let admitted = run(async {
        tokio::join!(
            connects_provisionally(Role::Manager, Access::Full, Client),
            connects_provisionally(Role::Manager, Access::Replication, Peer),
            connects_provisionally(Role::Manager, Access::Replication, Bulk),
            connects_provisionally(Role::Manager, Access::Replication, Client),
            connects_provisionally(Role::Client, Access::Full, Client),
        )
    });
    assert_eq!(admitted, (true, true, true, false, false));
}

#[test]
fn the_local_state_overrides_a_provisional_admission() {
    run(async {
        let (ours, server) = echo_server();
        let own = ours.node(2, Role::Manager);
        server.live().admit_provisionally(NodeId(2), key_of(&own), Access::Full);
        server.live().set_standing(only_removed(2));
        refused(dial_client(&server, &own).await, "was removed");
    });
}

#[test]
fn a_connection_is_closed_when_its_provisional_admission_ends() {
    run(async {
        let (ours, server) = echo_server();
        server.live().set_standing(|_| NodeStanding::Unknown);
        let own = ours.node(2, Role::Manager);
        server.live().admit_provisionally(NodeId(2), key_of(&own), Access::Full);
        let connection = dial_client(&server, &own).await.unwrap();
        assert_eq!(server.recheck(|_| false), 0);

        server.live().end_provisional(&[NodeId(2)].into());
        assert_eq!(server.recheck(|_| false), 1);
        refused(connection.call("x".into()).await, "does not know this node");
    });
}

/// A member connects to an address where a removed member responds.
async fn ask_removed() -> Result<MemberConnection, Error> {
    let ours = TestCa::new(CLUSTER);
    let (server, old) = (ours.manager(1), ours.manager(2));
    serve_echo(old.clone());
    server.live().set_standing(only_removed(2));
    server.connect_to(&addr(&old), None).await
}

#[test]
fn a_removed_member_receives_no_requests() {
    let error = run(ask_removed()).unwrap_err();
    assert!(
        matches!(&error, Error::NotDone(NotDone::Unreachable(why)) if why.contains("was removed")),
        "{error}"
    );
}

#[test]
fn a_node_that_becomes_known_in_time_is_admitted() {
    run(async {
        let (ours, server) = echo_server();
        server.live().set_standing(|_| NodeStanding::Unknown);
        let own = ours.node(2, Role::Client);
        let (connected, ()) = tokio::join!(dial_client(&server, &own), async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            server.live().set_standing(|who| NodeStanding::Known(who.role));
        });
        connected.unwrap().call("x".into()).await.unwrap();
    });
}

#[test]
fn a_recheck_closes_untrusted_connections_of_every_purpose() {
    run(async {
        let (ours, server) = echo_server();
        for (role, purposes) in [
            (
                Role::Manager,
                &[ConnectionPurpose::Peer, ConnectionPurpose::Bulk, ConnectionPurpose::Client][..],
            ),
            (Role::Client, &[ConnectionPurpose::Client]),
        ] {
            for purpose in purposes {
                let gone = dial(&server, &ours.node(2, role), *purpose).await.unwrap();
                let stays = dial(&server, &ours.node(3, role), *purpose).await.unwrap();
                server.live().set_standing(only_removed(2));
                assert!(server.recheck(|_| false) > 0, "{role} {purpose:?}");
                let ended = async {
                    while !gone.is_closed() {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                };
                tokio::time::timeout(Duration::from_secs(10), ended).await.unwrap();
                assert!(!stays.is_closed());
                server.live().set_standing(|who| NodeStanding::Known(who.role));
            }
        }
    });
}

#[test]
fn credentials_can_be_replaced_while_serving() {
    run(async {
        let (old, new) = (TestCa::new(CLUSTER), TestCa::new(CLUSTER));
        let server = serve_echo(old.manager(1));
        let before = dial_client(&server, &old.node(2, Role::Client)).await.unwrap();

        let mut both = old.node(1, Role::Manager);
        both.roots.push(new.root.cert_der().to_vec());
        server.live().swap(both).unwrap();
        let mut moved = new.node(2, Role::Client);
        moved.roots.push(old.root.cert_der().to_vec());
        dial_client(&server, &moved).await.unwrap();

        server.live().swap(new.node(1, Role::Manager)).unwrap();
        dial_client(&server, &new.node(2, Role::Client)).await.unwrap();
        let mut left = old.node(3, Role::Client);
        left.roots.push(new.root.cert_der().to_vec());
        refused(dial_client(&server, &left).await, "the peer does not trust its root");

        before.call("open connections stay".into()).await.unwrap();
        assert!(server.live().swap(new.node(9, Role::Manager)).is_err());
        assert!(server.live().swap(Credentials::default()).is_err());
    });
}

/// Connects with certificates of a replaced root: a client to a member, and that member to another
/// one. `keys` gives the newest and the previous key in the record of a node, for the key that it
/// uses.
async fn with_replaced_root(
    keys: fn(KeyDigest) -> (KeyDigest, Option<KeyDigest>),
) -> [Result<(), Error>; 2] {
    let (old, new) = (TestCa::new(CLUSTER), TestCa::new(CLUSTER));
    let replaced_roots = vec![old.root.cert_der().to_vec()];
    let server = serve_echo(bind(Credentials { replaced_roots, ..new.node(1, Role::Manager) }, 0));
    let roots = vec![new.root.cert_der().to_vec()];
    let client = Credentials { roots: roots.clone(), ..old.node(2, Role::Client) };
    let member = Credentials { roots, ..old.node(3, Role::Manager) };

    let record = |id, role, of: &Credentials| {
        let (key, previous_key) = keys(key_of(of));
        CertifiedNode {
            key,
            previous_key,
            ..CertifiedNode::new(NodeId(id), role, "tester", RootDigest::default())
        }
    };
    let records = [record(2, Role::Client, &client), record(3, Role::Manager, &member)];
    server.live().set_records(move |id| records.iter().find(|node| node.id == id).cloned());

    let member = serve_echo(bind(member, 0));
    [
        dial_client(&server, &client).await.map(drop),
        server.connect_to(&addr(&member), Some(NodeId(3))).await.map(drop),
    ]
}

#[test]
fn of_a_replaced_root_only_recorded_certificates_are_accepted() {
    const OTHER: KeyDigest = KeyDigest([1; 32]);
    assert_eq!(run(with_replaced_root(|used| (used, None))), [Ok(()), Ok(())]);
    // A renewal was recorded, but its certificate has not reached the node.
    assert_eq!(run(with_replaced_root(|used| (OTHER, Some(used)))), [Ok(()), Ok(())]);

    let [client, member] = run(with_replaced_root(|_| (OTHER, None)));
    refused(client, "newer certificate");
    refused(member, "newer certificate");
}

#[test]
fn single_and_streamed_requests_get_responses() {
    run(async {
        let (ours, server) = echo_server();
        let nobody = "127.0.0.1:1".to_owned();
        let client = MemberConnection::connect(
            &[addr(&server), nobody],
            &ours.node(2, Role::Client),
            ConnectionPurpose::Client,
        )
        .await
        .unwrap();

        let big = Bytes::from(vec![7; limits::MAX_REQUEST_BYTES]);
        let (one, two) = tokio::join!(client.call("a".into()), client.call(big.clone()));
        assert_eq!(&one.unwrap()[..], b"0000000000000002:a");
        assert_eq!(two.unwrap().len(), big.len() + 17);

        let mut stream = client.open_stream("1".into()).await.unwrap();
        assert_eq!(&stream.next().await.unwrap().unwrap()[..], b"0000000000000002:1");
        stream.finish();
        assert!(stream.next().await.unwrap().is_none());

        refused(client.call(Bytes::from(vec![0; 2 * big.len()])).await, "the limit is");
        client.call("still here".into()).await.unwrap();
        drop(server);
    });
}

#[test]
fn a_too_large_join_request_is_rejected() {
    run(async {
        let (ours, server) = echo_server();
        let joiner = MemberConnection::join(&[addr(&server)], &ours.token()).await.unwrap();
        let response = joiner.call(Bytes::from(vec![0; 100_000])).await.unwrap();
        assert!(response.starts_with(b"rejected: the request has 100000 bytes"), "{response:?}");
    });
}

#[test]
fn a_closed_listener_is_reported_as_unreachable() {
    run(async {
        let (ours, server) = echo_server();
        let client = dial_client(&server, &ours.node(2, Role::Client)).await.unwrap();
        let mut open = client.open_stream(STAY_OPEN.into()).await.unwrap();
        open.next().await.unwrap();
        server.close().await;
        assert!(matches!(open.next().await, Err(Error::Unknown(_))));
        assert!(client.is_closed());
        assert!(matches!(
            client.call("x".into()).await,
            Err(Error::NotDone(NotDone::Unreachable(_)))
        ));
        assert!(server.accept().await.is_none());
    });
}

#[test]
fn invalid_packets_do_not_disturb_other_connections() {
    run(async {
        let (ours, server) = echo_server();
        let client = dial_client(&server, &ours.node(2, Role::Client)).await.unwrap();
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        for n in 0..500u32 {
            let len = rand::random_range(0..1500);
            let mut junk: Vec<u8> = (0..len).map(|_| rand::random()).collect();
            // Half of the packets look like the start of a handshake.
            if n % 2 == 0 && len > 20 {
                junk[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
            }
            socket.send_to(&junk, server.local_addr()).await.unwrap();
        }
        client.call("x".into()).await.unwrap();
        dial_client(&server, &ours.node(3, Role::Client)).await.unwrap();
    });
}

#[test]
fn an_unusable_listen_address_is_explained() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let server = ours.manager(1);
        let live = LiveTrust::new(ours.node(2, Role::Manager)).unwrap();
        refused_bind(
            Endpoint::bind(server.local_addr(), live.clone()),
            "it is in use by another process",
        );

        // DHCP or a VPN may still provide the address, so this error is worth a retry.
        let foreign = Endpoint::bind("192.0.2.1:0".parse().unwrap(), live);
        let Err(Error::NotDone(why)) = foreign else { panic!("{foreign:?}") };
        assert!(why.to_string().contains("does not have this address"), "{why}");

        let client = ours.node(3, Role::Client);
        refused(
            MemberConnection::connect(&[], &client, ConnectionPurpose::Client).await,
            "at least one",
        );
        refused(
            MemberConnection::connect(&["no port".into()], &client, ConnectionPurpose::Client)
                .await,
            "can't be resolved",
        );
    });
}

#[track_caller]
fn refused_bind(result: Result<Endpoint, Error>, expect: &str) {
    let Err(Error::Rejected(rejection)) = result else { panic!("bound") };
    assert!(rejection.to_string().contains(expect), "{rejection}");
}

#[test]
fn credential_files_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let credentials = TestCa::new(CLUSTER).node(2, Role::Client);
    let at = |name| dir.path().join(name);
    for _ in 0..2 {
        write_credentials(dir.path(), &credentials).unwrap();
        let read = read_credentials(at("cacert.pem"), at("cert.pem"), at("key.pem"));
        assert_eq!(read.unwrap(), credentials);
    }
    for name in ["cacert.pem", "cert.pem", "key.pem"] {
        assert_eq!(std::fs::metadata(at(name)).unwrap().permissions().mode() & 0o777, 0o600);
    }
    let swapped = read_credentials(at("cacert.pem"), at("key.pem"), at("cert.pem"));
    assert!(swapped.unwrap_err().to_string().contains("cert file"));
    let missing = read_credentials(at("none"), at("cert.pem"), at("key.pem"));
    assert!(missing.unwrap_err().to_string().contains("none"));
}
