//! Peers that open as many connections or requests as they can. Others must still be served, also
//! from the same address.

use std::net::Ipv4Addr;
use std::sync::Arc;

use raft_kv_pki::TLS_NAME;
use raft_kv_pki::tls::{DialVerifier, ExpectedServer};
use tokio::net::UdpSocket;
use tokio::runtime::Handle;

use super::*;
use crate::tls::client_config;

/// Starts a relay to `server` and returns its address. Of the responses, it passes on only the
/// requests to prove one's address. To the server, its clients therefore seem to stop after that.
async fn start_muting_relay(server: SocketAddr) -> SocketAddr {
    let near = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let far = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let addr = near.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut request, mut response, mut client) = ([0; 2048], [0; 2048], None);
        loop {
            tokio::select! {
                received = near.recv_from(&mut request) => {
                    let (len, from) = received.unwrap();
                    client = Some(from);
                    far.send_to(&request[..len], server).await.unwrap();
                }
                received = far.recv_from(&mut response) => {
                    let (len, _) = received.unwrap();
                    // The first bits of a Retry packet.
                    if response[0] >> 4 == 0b1111 && let Some(client) = client {
                        near.send_to(&response[..len], client).await.unwrap();
                    }
                }
            }
        }
    });
    addr
}

/// Opens a client connection on which the test can break the protocol.
async fn connect_raw(server: &Endpoint, own: &Credentials) -> quinn::Connection {
    let verifier = DialVerifier::new(ExpectedServer::member(own).unwrap());
    let config = client_config(ConnectionPurpose::Client, Some(own), verifier).unwrap();

    let client = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    client.connect_with(config, server.local_addr(), TLS_NAME).unwrap().await.unwrap()
}

/// Returns a CA, its member 1, and that member's pool with these `sizes`.
fn member_with_pool(sizes: PoolSizes) -> (TestCa, Endpoint, Arc<MemoryPool>) {
    let ours = TestCa::new(CLUSTER);
    let trust = LiveTrust::new(ours.node(1, Role::Manager)).unwrap();
    let pool = MemoryPool::new(sizes);
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let server = Endpoint::bind_with(listen, trust, &Handle::current(), pool.clone()).unwrap();
    (ours, server, pool)
}

async fn accept_client(server: &Endpoint) -> ClientConn {
    match server.accept().await {
        Some(AcceptedConnection::Client(client)) => client,
        other => panic!("not a client: {other:?}"),
    }
}

#[test]
fn idle_connections_are_limited_by_memory_and_leave_room_for_members() {
    run(async {
        let connections = 16 * limits::QUIC_CONNECTION_BYTES;
        let (ours, server, _) = member_with_pool(PoolSizes { connections, ..Default::default() });
        let server = serve_echo(server);

        let mut idle = Vec::new();
        while let Ok(connection) = dial_client(&server, &ours.node(2, Role::Client)).await {
            idle.push(connection);
            assert!(idle.len() <= 16, "the connections are not limited");
        }

        dial_client(&server, &ours.node(3, Role::Manager)).await.unwrap();
        dial(&server, &ours.node(3, Role::Manager), ConnectionPurpose::Peer).await.unwrap();
    });
}

#[test]
fn data_after_a_request_is_discarded() {
    run(async {
        let (ours, server, _) = member_with_pool(PoolSizes::default());
        let client = connect_raw(&server, &ours.node(2, Role::Client)).await;
        let (mut send, _responses) = client.open_bi().await.unwrap();
        send.write_all(b"\x02\0\0\0hi, and more").await.unwrap();

        let mut stream = accept_client(&server).await.next_stream().await.unwrap();
        assert_eq!(stream.recv().await, Ok(Some("hi".into())));
        assert!(send.stopped().await.unwrap().is_some(), "the server accepts further data");
    });
}

#[test]
fn requests_beyond_the_share_of_a_client_are_refused() {
    run(async {
        let requests = 16 * limits::OPEN_REQUEST_BYTES;
        let (ours, server, _) = member_with_pool(PoolSizes { requests, ..Default::default() });
        let client = dial_client(&server, &ours.node(2, Role::Client)).await.unwrap();
        let mut sent = Vec::new();
        for _ in 0..16 {
            sent.push(client.open_stream("unanswered".into()).await.unwrap());
        }

        let accepted = accept_client(&server).await;
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Some(stream) = accepted.next_stream().await {
                open.push(stream);
            }
        });
        assert_eq!(sent.pop().unwrap().next().await, Err(crate::request::too_many_requests()));
    });
}

/// QUIC keeps a response after `send` has returned, until the client acknowledges it.
#[test]
fn a_response_holds_its_memory_until_it_has_arrived() {
    run(async {
        const RESPONSE_BYTES: usize = 100_000;
        let (ours, server, pool) = member_with_pool(PoolSizes::default());
        let client = dial_client(&server, &ours.node(2, Role::Client)).await.unwrap();
        let mut responses = client.open_stream("request".into()).await.unwrap();
        let mut stream = accept_client(&server).await.next_stream().await.unwrap();

        // The test has a single thread, so no packet is sent before the assertion.
        stream.send(vec![0; RESPONSE_BYTES].into()).await.unwrap();
        assert!(pool.large_responses.used() >= RESPONSE_BYTES);

        assert_eq!(responses.next().await.unwrap().unwrap().len(), RESPONSE_BYTES);
        while pool.large_responses.used() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn unfinished_handshakes_do_not_block_others() {
    run(async {
        let (ours, server) = echo_server();
        let relay = start_muting_relay(server.local_addr()).await;
        let flood = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let mut unfinished = Vec::new();
        // As many as are served at the same time for one address.
        for number in 0..PoolSizes::default().handshakes / 2 {
            let verifier = DialVerifier::new(ExpectedServer::Pinned(ours.root.digest()));
            let config = client_config(ConnectionPurpose::Join, None, verifier).unwrap();
            unfinished.push(flood.connect_with(config, relay, TLS_NAME).unwrap());
            while server.quinn().open_connections() <= number {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        dial(&server, &ours.node(2, Role::Manager), ConnectionPurpose::Peer).await.unwrap();
        dial_client(&server, &ours.node(3, Role::Client)).await.unwrap();
    });
}

/// A client announces many large requests and sends nothing of them.
#[test]
fn unfinished_requests_leave_memory_for_others() {
    run(async {
        let (ours, server) = echo_server();
        let flood = connect_raw(&server, &ours.node(2, Role::Client)).await;
        let (mut unfinished, mut responses) = (Vec::new(), tokio::task::JoinSet::new());
        for _ in 0..=PoolSizes::default().requests / 2 / limits::MAX_REQUEST_FRAME_BYTES {
            let (mut send, mut recv) = flood.open_bi().await.unwrap();
            send.write_all(&(limits::MAX_REQUEST_FRAME_BYTES as u32).to_le_bytes()).await.unwrap();
            unfinished.push(send);
            responses.spawn(async move { recv.read_to_end(1024).await.unwrap() });
        }
        let first = responses.join_next().await.unwrap().unwrap();
        let first = String::from_utf8_lossy(&first);
        assert!(first.contains("its share of the unfinished requests"), "{first}");
        let other = dial_client(&server, &ours.node(3, Role::Client)).await;
        let large = Bytes::from(vec![0; limits::MAX_REQUEST_BYTES]);
        assert!(other.unwrap().call(large.clone()).await.unwrap().ends_with(&large));
    });
}

#[test]
fn joining_nodes_do_not_use_up_the_connections_of_others() {
    run(async {
        let (ours, server) = echo_server();
        let mut joining = Vec::new();
        let rejection = loop {
            match MemberConnection::join(&[addr(&server)], &ours.token()).await {
                Ok(connection) => joining.push(connection),
                Err(error) => break error.to_string(),
            }
        };
        assert!(rejection.contains("too many connections"), "{rejection}");
        assert_eq!(joining.len(), PoolSizes::default().handshakes);
        dial_client(&server, &ours.node(3, Role::Client)).await.unwrap();
    });
}

#[test]
fn joining_node_can_stay_connected_only_for_a_limited_time() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (ours, server) = echo_server();
        let joining = MemberConnection::join(&[addr(&server)], &ours.token()).await.unwrap();
        // From here on, the clock jumps ahead whenever all tasks wait for it.
        tokio::time::pause();
        let begun = tokio::time::Instant::now();
        while joining.call("again".into()).await.is_ok() {
            assert!(
                begun.elapsed() < limits::MAX_JOIN_CONNECTION_TIME * 2,
                "it is still connected"
            );
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
}
