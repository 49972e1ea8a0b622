//! Connections to one of several endpoints, and the end of an endpoint.

use std::net::UdpSocket;
use std::time::Instant;

use raft_kv_pki::tls::DialVerifier;

use super::*;
use crate::tls::client_config;

/// With one thread, so that nothing is sent before the attempt is given up.
#[tokio::test]
async fn an_abandoned_connection_does_not_keep_the_port_of_a_closed_endpoint() {
    let (ours, server) = echo_server();
    let listen = server.local_addr();
    let caller = ours.manager(2);
    let verifier = DialVerifier::new(caller.live().current().expect_member(None));
    let config = client_config(ConnectionPurpose::Join, None, verifier).unwrap();
    drop(caller.quinn().connect_with(config, listen, "member").unwrap());
    while server.quinn().open_connections() == 0 {
        tokio::task::yield_now().await;
    }
    server.close().await;
    assert_eq!(server.quinn().open_connections(), 1, "quinn has changed; remove `leave_port`");
    drop(server);
    let began = Instant::now();
    while check_listen_addr(listen).is_err() {
        assert!(began.elapsed() < limits::IDLE_TIMEOUT * 3 / 4, "the port is still in use");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn an_endpoint_that_never_responds_does_not_delay_the_others() {
    run(async {
        let (ours, server) = echo_server();
        // Its packets are never read.
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let endpoints = [silent.local_addr().unwrap().to_string(), addr(&server)];
        let (began, client) = (Instant::now(), ours.node(2, Role::Client));
        let connected = MemberConnection::connect(&endpoints, &client, ConnectionPurpose::Client)
            .await
            .unwrap();
        let joining = MemberConnection::join(&endpoints, &ours.token()).await.unwrap();
        assert!(began.elapsed() < limits::HANDSHAKE_TIMEOUT / 2, "{:?}", began.elapsed());
        for connection in [connected, joining] {
            assert_eq!(connection.endpoint(), endpoints[1]);
            connection.call("x".into()).await.unwrap();
        }
    });
}
