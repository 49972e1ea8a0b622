//! Connections to one of several endpoints.

use std::net::UdpSocket;
use std::time::Instant;

use super::*;

#[test]
fn an_endpoint_that_never_responds_does_not_delay_the_others() {
    run(async {
        let (ours, server) = echo_server();
        // Its packets are never read.
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let endpoints = [silent.local_addr().unwrap().to_string(), addr(&server)];
        let (began, client) = (Instant::now(), ours.node(2, Role::Client));
        let connected =
            MemberConnection::connect(&endpoints, &client, ConnectionPurpose::Client).await.unwrap();
        let joining = MemberConnection::join(&endpoints, &ours.token()).await.unwrap();
        assert!(began.elapsed() < limits::HANDSHAKE_TIMEOUT / 2, "{:?}", began.elapsed());
        for connection in [connected, joining] {
            assert_eq!(connection.endpoint(), endpoints[1]);
            connection.call("x".into()).await.unwrap();
        }
    });
}
