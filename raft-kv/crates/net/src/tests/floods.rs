//! Peers that open as many connections or requests as they can. Others must still be served, also
//! from the same address.

use std::net::Ipv4Addr;

use raft_kv_pki::TLS_NAME;
use raft_kv_pki::tls::{DialVerifier, ExpectedServer};
use tokio::net::UdpSocket;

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

#[test]
fn unfinished_handshakes_do_not_block_others() {
    run(async {
        let (ours, server) = echo_server();
        let relay = start_muting_relay(server.local_addr()).await;
        let flood = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let mut unfinished = Vec::new();
        // As many as are served at the same time for one address.
        for number in 0..limits::MAX_HANDSHAKES / 2 {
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
        let own = ours.node(2, Role::Client);
        let verifier = DialVerifier::new(ExpectedServer::member(&own).unwrap());
        let config = client_config(ConnectionPurpose::Client, Some(&own), verifier).unwrap();
        let flood = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let flood =
            flood.connect_with(config, server.local_addr(), TLS_NAME).unwrap().await.unwrap();
        let (mut unfinished, mut responses) = (Vec::new(), tokio::task::JoinSet::new());
        for _ in 0..=limits::MAX_OPEN_REQUEST_BYTES / 2 / limits::MAX_REQUEST_FRAME_BYTES {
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
        let refused = loop {
            match MemberConnection::join(&[addr(&server)], &ours.token()).await {
                Ok(connection) => joining.push(connection),
                Err(error) => break error.to_string(),
            }
        };
        assert!(refused.contains("too many connections"), "{refused}");
        assert_eq!(joining.len(), limits::MAX_JOIN_CONNECTIONS / 2);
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
