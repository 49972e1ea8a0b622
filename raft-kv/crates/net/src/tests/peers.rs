//! Messages between members: order, sender identity, reconnection and overload.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use raft_kv_types::NodeStanding;
use tokio::sync::mpsc;

use super::*;

struct TestMember {
    endpoint: Endpoint,
    net: PeerNet,
    events: mpsc::Receiver<PeerEvent>,
}

fn member(endpoint: Endpoint, room: usize) -> TestMember {
    let (sender, events) = mpsc::channel(room);
    let net = PeerNet::new(endpoint.clone(), sender);
    let (accepting, receiving) = (endpoint.clone(), net.clone());
    tokio::spawn(async move {
        while let Some(accepted) = accepting.accept().await {
            if let AcceptedConnection::Peer(peer) = accepted {
                receiving.receive(peer);
            }
        }
    });
    TestMember { endpoint, net, events }
}

impl TestMember {
    async fn until(&mut self, expect: PeerEvent) {
        while self.events.recv().await.expect("open") != expect {}
    }

    async fn frame(&mut self) -> (NodeId, Bytes) {
        loop {
            if let PeerEvent::Frame { from, frame, .. } = self.events.recv().await.expect("open") {
                return (from, frame);
            }
        }
    }
}

/// Returns member 1, connected to member 2.
async fn pair(ours: &TestCa, room: usize) -> (TestMember, TestMember) {
    let (mut one, two) = (member(ours.manager(1), 1024), member(ours.manager(2), room));
    one.net.set_peers(vec![(NodeId(1), addr(&one.endpoint)), (NodeId(2), addr(&two.endpoint))]);
    one.until(PeerEvent::Connected(NodeId(2))).await;
    (one, two)
}

/// Binds the address of a closed endpoint. Its socket is released by background tasks, after an
/// unknown time.
async fn bind_again(listen: SocketAddr, credentials: &Credentials) -> Endpoint {
    loop {
        match Endpoint::bind(listen, LiveTrust::new(credentials.clone()).unwrap()) {
            Ok(endpoint) => return endpoint,
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

fn append(frame: impl Into<Bytes>) -> Vec<(FramePriority, Bytes)> {
    vec![(FramePriority::Append, frame.into())]
}

#[test]
fn frames_arrive_whole_and_in_order() {
    run(async {
        let (one, mut two) = pair(&TestCa::new(CLUSTER), 16).await;
        let frame = |n: u32| Bytes::from(vec![n as u8; (n as usize * 37) % 3000]);
        for n in 0..3000 {
            one.net.send(NodeId(2), append(frame(n)));
            if n % 500 == 499 {
                one.net.send(NodeId(2), vec![(FramePriority::Urgent, "vote".into())]);
                for m in n - 499..=n {
                    let mut actual = two.frame().await;
                    if actual.1 == "vote" {
                        actual = two.frame().await;
                    }
                    assert_eq!(actual, (NodeId(1), frame(m)));
                }
            }
        }
    });
}

#[test]
fn a_frame_over_the_limit_closes_the_connection() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let (one, mut two) = pair(&ours, 16).await;
        let largest = Bytes::from(vec![1; limits::MAX_FRAME_BYTES]);
        one.net.send(NodeId(2), append(largest.clone()));
        assert_eq!(two.frame().await.1, largest);

        let rogue = ours.manager(3);
        let connection = rogue
            .dial(ConnectionPurpose::Peer, &addr(&two.endpoint), Some(NodeId(2)))
            .await
            .unwrap();
        let mut stream = connection.quic.open_uni().await.unwrap();
        stream.write_all(&u32::MAX.to_le_bytes()).await.unwrap();
        connection.quic.closed().await;
        let rejection = crate::refusal::refusal_of(&connection.quic).unwrap().to_string();
        assert!(rejection.contains("the limit is"), "{rejection}");

        one.net.send(NodeId(2), append("others go on"));
        assert_eq!(&two.frame().await.1[..], b"others go on");
    });
}

#[test]
fn a_one_way_stream_needs_few_acknowledgements() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let (_one, mut two) = pair(&ours, 16).await;
        let three = ours.manager(3);
        let connection = three
            .dial(ConnectionPurpose::Peer, &addr(&two.endpoint), Some(NodeId(2)))
            .await
            .unwrap();
        let mut stream = connection.quic.open_uni().await.unwrap();

        let packets = || {
            let stats = connection.quic.stats();
            (stats.udp_tx.datagrams, stats.udp_rx.datagrams)
        };
        let before = packets();
        let frame = Bytes::from(vec![3; 1000]);

        for _ in 0..500 {
            stream.write_all(&(frame.len() as u32).to_le_bytes()).await.unwrap();
            stream.write_all(&frame).await.unwrap();
            assert_eq!(two.frame().await.1, frame);
        }

        let after = packets();
        let (sent, back) = (after.0 - before.0, after.1 - before.1);
        assert!(sent >= 500 && back * 4 < sent, "{back} packets came back for {sent}");
    });
}

#[test]
fn traffic_is_counted_for_each_peer() {
    run(async {
        let (mut one, mut two) = pair(&TestCa::new(CLUSTER), 16).await;
        one.net.send(NodeId(2), append("12345"));
        two.frame().await;

        // A new member connects to the others before they have it in their state.
        two.net.set_peers(vec![(NodeId(1), addr(&one.endpoint))]);
        let received = two.net.traffic().remove(0);
        assert_eq!(received.member, NodeId(1));
        assert_eq!(received.received_bytes, 5);
        assert_eq!(received.sent_bytes, 0);

        let sent = loop {
            let sent = one.net.traffic().remove(0);
            if sent.sent_bytes > 0 {
                break sent;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        };
        assert_eq!(sent.member, NodeId(2));
        assert!(sent.connected);
        assert_eq!(sent.sent_bytes, 5);
        assert!(sent.round_trip.sum() > Duration::ZERO);
        assert_eq!(sent.send_failures, 0);

        two.endpoint.close().await;
        one.until(PeerEvent::Disconnected(NodeId(2))).await;
        one.net.send(NodeId(2), append("lost"));
        let sent = one.net.traffic().remove(0);
        assert!(!sent.connected && sent.send_failures > 0 && sent.sent_bytes == 5, "{sent:?}");
    });
}

#[test]
fn a_restarted_peer_is_reconnected() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let credentials = ours.node(2, Role::Manager);
        let (mut one, two) = pair(&ours, 16).await;
        let listen = two.endpoint.local_addr();
        two.endpoint.close().await;
        drop(two);
        one.until(PeerEvent::Disconnected(NodeId(2))).await;
        one.net.send(NodeId(2), append("lost"));
        one.until(PeerEvent::Unreachable(NodeId(2))).await;
        let endpoint = bind_again(listen, &credentials).await;
        let mut two = member(endpoint, 16);
        one.until(PeerEvent::Connected(NodeId(2))).await;
        one.net.send(NodeId(2), append("again"));
        assert_eq!(two.frame().await, (NodeId(1), "again".into()));
    });
}

/// A runtime with a thread of its own. It can stop without closing its connections.
fn other_process() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

#[test]
fn a_killed_peer_is_detected_when_it_restarts() {
    let ours = TestCa::new(CLUSTER);
    let credentials = ours.node(2, Role::Manager);
    let victim = other_process();
    let two = victim.block_on(async { member(bind(credentials.clone(), 0), 16) });
    run(async {
        let mut one = member(ours.manager(1), 1024);
        let listen = two.endpoint.local_addr();
        one.net.set_peers(vec![(NodeId(2), listen.to_string())]);
        one.until(PeerEvent::Connected(NodeId(2))).await;
        victim.shutdown_background();
        drop(two);
        let endpoint = bind_again(listen, &credentials).await;
        let since = std::time::Instant::now();
        let _two = member(endpoint, 16);
        one.until(PeerEvent::Disconnected(NodeId(2))).await;
        one.until(PeerEvent::Connected(NodeId(2))).await;
        assert!(since.elapsed() < limits::IDLE_TIMEOUT / 2, "{:?}", since.elapsed());
    });
}

#[test]
fn a_member_that_was_paused_gives_up_its_connections() {
    let ours = TestCa::new(CLUSTER);
    let running = other_process();
    let two = running.block_on(async { member(ours.manager(2), 16) });

    let paused = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    paused.block_on(async {
        let mut one = member(ours.manager(1), 1024);
        one.net.set_peers(vec![(NodeId(2), addr(&two.endpoint))]);
        one.until(PeerEvent::Connected(NodeId(2))).await;

        // The acknowledgement arrives during the pause, and nothing after it.
        running.spawn(async { std::thread::sleep(limits::KEEP_ALIVE) });
        tokio::time::sleep(limits::KEEP_ALIVE / 4).await;
        one.net.send(NodeId(2), append("last"));
        tokio::time::sleep(limits::KEEP_ALIVE / 4).await;
        std::thread::sleep(limits::IDLE_TIMEOUT);
        running.shutdown_timeout(Duration::ZERO);

        let lost = one.until(PeerEvent::Disconnected(NodeId(2)));
        tokio::time::timeout(limits::IDLE_TIMEOUT * 2, lost).await.expect("it is still connected");
    });
}

#[test]
fn a_handshake_that_was_paused_is_given_up() {
    let ours = TestCa::new(CLUSTER);
    run(async {
        let (one, two) = (ours.manager(1), serve_echo(ours.manager(2)));
        let address = addr(&two);
        let mut connecting = std::pin::pin!(one.connect_to(&address, None));
        let began = std::future::poll_fn(|context| Poll::Ready(connecting.as_mut().poll(context)));
        assert!(began.await.is_pending());

        // After the pause, QUIC has completed it before this task runs again.
        tokio::time::sleep(limits::HANDSHAKE_TIMEOUT + Duration::from_millis(10)).await;
        assert_eq!(connecting.await.unwrap_err(), crate::dial::no_response());
    });
}

#[test]
fn frames_over_the_limit_are_dropped_and_reported() {
    run(async {
        // The channel has room for one event, and nobody reads it.
        let (mut one, _two) = pair(&TestCa::new(CLUSTER), 1).await;
        let frame = Bytes::from(vec![0; 1024 * 1024]);
        for _ in 0..64 {
            one.net.send(NodeId(2), append(frame.clone()));
            tokio::task::yield_now().await;
        }
        one.until(PeerEvent::Unreachable(NodeId(2))).await;
        one.net.send(NodeId(9), append("nobody"));
        one.until(PeerEvent::Unreachable(NodeId(9))).await;
    });
}

/// Member 1 sends a frame that claims to come from member 7. Returns the reported sender.
async fn claimed() -> NodeId {
    let (one, mut two) = pair(&TestCa::new(CLUSTER), 16).await;
    one.net.send(NodeId(2), append(Bytes::copy_from_slice(&7u64.to_le_bytes())));
    two.frame().await.0
}

#[test]
fn a_frame_cannot_claim_another_sender() {
    assert_eq!(run(claimed()), NodeId(1));
}

/// Returns the frames that arrive if an older connection is used after a newer one.
async fn overtaken() -> Vec<Bytes> {
    let ours = TestCa::new(CLUSTER);
    let (one, mut two) = (ours.manager(1), member(ours.manager(2), 16));
    let mut streams = Vec::new();
    for _ in 0..2 {
        let connection =
            one.dial(ConnectionPurpose::Peer, &addr(&two.endpoint), Some(NodeId(2))).await.unwrap();
        let stream = connection.quic.open_uni().await.unwrap();
        streams.push((connection, stream));
    }
    let send = async |at: usize,
                      streams: &mut Vec<(std::sync::Arc<_>, quinn::SendStream)>,
                      text: &'static str| {
        let _ = crate::frame::write_frames(&mut streams[at].1, [Bytes::from(text)]).await;
    };

    send(1, &mut streams, "new").await;
    let mut actual = vec![two.frame().await.1];
    send(0, &mut streams, "old").await;
    let late = tokio::time::timeout(Duration::from_millis(200), two.frame()).await;
    actual.extend(late.ok().map(|(_, frame)| frame));
    actual
}

#[test]
fn frames_from_a_replaced_connection_are_ignored() {
    assert_eq!(run(overtaken()), ["new"]);
}

/// Nothing listens at this address.
const WRONG: &str = "127.0.0.1:1";

#[test]
fn a_peer_with_a_wrong_address_is_found_by_its_own_connection() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let (mut one, mut two) = (member(ours.manager(1), 1024), member(ours.manager(2), 1024));
        one.net.set_peers(vec![(NodeId(2), WRONG.into())]);
        two.net.set_peers(vec![(NodeId(1), addr(&one.endpoint))]);
        one.until(PeerEvent::Connected(NodeId(2))).await;
        assert_eq!(one.net.addresses(), BTreeMap::from([(NodeId(2), addr(&two.endpoint))]));
        // A new address does not close the connection.
        one.net.set_peers(vec![(NodeId(2), "127.0.0.1:2".into())]);
        one.net.send(NodeId(2), append("still connected"));
        assert_eq!(two.frame().await, (NodeId(1), "still connected".into()));
    });
}

#[test]
fn a_peer_is_found_at_a_reported_address() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let (mut one, two) = (member(ours.manager(1), 1024), member(ours.manager(2), 1024));
        one.net.set_peers(vec![(NodeId(2), WRONG.into())]);
        assert!(one.net.connected().is_empty());
        one.net.report_address(NodeId(2), addr(&two.endpoint));
        one.until(PeerEvent::Connected(NodeId(2))).await;
        assert_eq!(one.net.connected(), BTreeMap::from([(NodeId(2), addr(&two.endpoint))]));
    });
}

#[test]
fn removed_peers_are_disconnected() {
    run(async {
        let (one, two) = pair(&TestCa::new(CLUSTER), 16).await;
        assert_eq!(one.endpoint.connections().len(), 1);
        one.net.set_peers(vec![]);
        while !(one.endpoint.connections().is_empty() && two.endpoint.connections().is_empty()) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
}

#[test]
fn only_connections_for_raft_messages_use_their_runtime() {
    let ours = TestCa::new(CLUSTER);
    let mut peers = tokio::runtime::Builder::new_multi_thread();
    let peers = peers.worker_threads(1).thread_name("peers").enable_all().build().unwrap();
    let on_peers = Arc::new(AtomicBool::new(false));

    run(async {
        let trust = LiveTrust::new(ours.node(1, Role::Manager)).unwrap();
        let admitted_on_peers = on_peers.clone();
        trust.set_standing(move |who| {
            admitted_on_peers
                .store(std::thread::current().name() == Some("peers"), Ordering::Relaxed);
            NodeStanding::Known(who.role)
        });
        let one = serve_echo(
            Endpoint::bind_with(
                ([127, 0, 0, 1], 0).into(),
                trust,
                peers.handle(),
                MemoryPool::new(PoolSizes::default()),
            )
            .unwrap(),
        );

        let two = ours.manager(2);
        for (purpose, expect) in
            [(ConnectionPurpose::Client, false), (ConnectionPurpose::Peer, true)]
        {
            let _connection = two.dial(purpose, &addr(&one), None).await.unwrap();
            assert_eq!(on_peers.load(Ordering::Relaxed), expect, "{purpose:?}");
        }
    });

    peers.shutdown_background();
}

#[test]
fn a_peer_that_starts_late_is_not_mistaken_for_a_congested_link() {
    run(async {
        let ours = TestCa::new(CLUSTER);
        let dialer = ours.manager(1);
        let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let listen = silent.local_addr().unwrap();

        let start_late = async {
            // The first packet of the handshake is lost, and so are its first repetitions.
            for _ in 0..4 {
                silent.recv(&mut [0; 2048]).await.unwrap();
            }
            drop(silent);
            bind_again(listen, &ours.node(2, Role::Manager)).await
        };
        let addr = listen.to_string();
        let connecting = dialer.dial(ConnectionPurpose::Peer, &addr, None);
        let (connection, _peer) = tokio::join!(connecting, start_late);

        let congestion = connection.unwrap().quic.congestion_state();
        assert_eq!(congestion.metrics().ssthresh, Some(u64::MAX), "slow start has ended");
    });
}
