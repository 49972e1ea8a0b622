//! Invalid datagrams in both directions. A member that receives them continues to serve requests. A
//! client that receives them reports that no member responds.

use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use crate::client_files::ClientFiles;
use crate::process::one_member;

/// Datagrams that no client sends: random bytes, and QUIC headers followed by random bytes.
fn invalid_datagrams() -> Vec<Vec<u8>> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut byte = move || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };

    let mut all = vec![vec![], b"GET / HTTP/1.1\r\n\r\n".to_vec(), vec![0; 1200], vec![0xff; 1472]];
    for size in [1, 7, 20, 100, 1200, 1400] {
        for _ in 0..50 {
            let noise: Vec<u8> = (0..size).map(|_| byte()).collect();
            let mut initial = noise.clone();
            // A long header of QUIC version 1 with a connection ID of eight bytes.
            for (place, head) in initial.iter_mut().zip([0xc3, 0, 0, 0, 1, 8]) {
                *place = head;
            }
            all.extend([noise, initial]);
        }
    }
    all
}

#[test]
#[ignore = "slow"]
fn member_ignores_invalid_datagrams() {
    let (_dir, mut one) = one_member();
    one.cli(&["put", "k", "v"]).json();
    let before = one.revision();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for datagram in invalid_datagrams() {
        socket.send_to(&datagram, &one.addr).unwrap();
    }
    let address = one.addr.parse().unwrap();
    assert!(
        TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_err(),
        "the port does not accept TCP"
    );
    assert!(one.running.is_running());
    assert_eq!(one.revision(), before);
    assert_eq!(one.value("k"), "v");
}

#[test]
#[ignore = "slow"]
fn client_reports_invalid_datagrams_as_no_response() {
    let (temp_dir, one) = one_member();
    let files = ClientFiles::issue(&one, "tester", temp_dir.path(), &[]);

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap().to_string();
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();

    let sender = std::thread::spawn(move || {
        let mut buffer = [0; 2048];
        // Runs until the test drops its end of the channel.
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            if let Ok((_, from)) = socket.recv_from(&mut buffer) {
                for datagram in invalid_datagrams().into_iter().take(20) {
                    let _ = socket.send_to(&datagram, from);
                }
            }
        }
    });

    let output = files.cli(&address, &["get", "k"]);
    drop(stop);
    sender.join().unwrap();
    output.assert_fails(3, &["not_done"]);
}
