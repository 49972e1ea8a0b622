//! `feed send` with real processes: no change is lost when the sender, a member or the webhook fails.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use serde_json::Value;

use crate::client_files::ClientFiles;
use crate::feeds::{feed, start};
use crate::process::{
    LIMIT, cluster_of, command, endpoints_of, json_lines, one_member, path_str, spawn, wait_until,
    with_client,
};

/// A request to the webhook. It waits until the test gives the status of its response.
struct Posted {
    head: String,
    revisions: Vec<i64>,
    body: Value,
    status: mpsc::Sender<u16>,
}

/// Starts a webhook. Returns its URL and its requests.
fn webhook() -> (String, mpsc::Receiver<Posted>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook?token=s3cret", listener.local_addr().unwrap());
    let (posted, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, mut head) = (BufReader::new(stream.unwrap()), String::new());
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).is_ok_and(|len| len > 0) {}
            // A sender that was killed leaves an incomplete request.
            let Some(Ok(body)) =
                serde_json::Deserializer::from_reader(&mut stream).into_iter::<Value>().next()
            else {
                continue;
            };
            let events = body["events"].as_array().unwrap().iter();
            let revisions = events.map(|event| event["revision"].as_i64().unwrap()).collect();
            let (status, chosen) = mpsc::channel();
            if posted.send(Posted { head, revisions, body, status }).is_err() {
                return;
            }
            if let Ok(status) = chosen.recv() {
                let response = format!(
                    "HTTP/1.1 {status} -\r\nLocation: /\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                );
                let _ = stream.get_mut().write_all(response.as_bytes());
            }
        }
    });
    (url, requests)
}

#[test]
fn webhook_gets_every_change_in_order() {
    let (folder, mut members) = cluster_of(3);
    let (url, requests) = webhook();
    let next = || requests.recv_timeout(LIMIT).expect("the webhook is called");
    let endpoints = endpoints_of(&members).join(",");
    let ClientFiles(certificate) = ClientFiles::issue(&members[0], "sender", folder.path(), &[]);
    members[0].cli(&["feed", "create", "f", "--prefix", "app/"]).json();
    let send = || {
        let connection = ["--endpoints", &endpoints, "--cert-dir", path_str(&certificate)];
        let mut send = command(&[&["feed", "send", "f", &url][..], &connection].concat());
        send.env("RAFT_KV_WEBHOOK_SECRET", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
        spawn(send)
    };

    // Neither an error, nor a redirect, nor a request without a response acknowledges a change.
    let sender = send();
    let first = members[0].put("app/a", "v");
    for status in [500, 302] {
        let request = next();
        assert!(request.revisions == [first] && request.head.contains("webhook-signature: v1,"));
        request.status.send(status).unwrap();
    }
    let unanswered = next();
    let output = sender.stop().unwrap();
    assert!(output.stderr.contains("500") && !output.stderr.contains("s3cret"), "{output:?}");
    drop(unanswered);
    assert_eq!(feed(&members[0])["position"], first - 1);

    // The member of the sender fails between a delivery and its acknowledgement.
    let _sender = send();
    let request = next();
    assert_eq!(request.revisions, [first]);
    let later = ["app/b", "app/c"].map(|key| members[1].put(key, "v"));
    members.remove(0).running.kill();
    request.status.send(204).unwrap();
    let mut received = Vec::new();
    while received.len() < later.len() {
        let request = next();
        received.extend(request.revisions);
        request.status.send(200).unwrap();
    }
    assert_eq!(received, later);
    wait_until("the changes are acknowledged", || {
        let listed = members[0].cli(&["feed", "ls"]);
        listed.code == Some(0) && listed.json()["feeds"][0]["position"] == later[1]
    });
}

#[test]
fn webhook_gets_the_waiting_changes_together_and_with_their_authors() {
    const CHANGES: usize = 100;
    let (_folder, member) = one_member();
    let (url, requests) = webhook();
    let next = || requests.recv_timeout(LIMIT).expect("the webhook is called");
    member.cli(&["feed", "create", "f"]).json();
    let _sender = start(&member, &["send", "f", &url]);
    member.cli(&["put", "first", "v", "--reason", "ticket 7"]).json();
    let mut request = next();
    let author = &request.body["events"][0]["author"];
    assert_eq!(author["reason"], "ticket 7");
    assert_eq!(*author, json_lines(&member.cli(&["history", "first"]))[0]["author"]);

    // The webhook is slow: it responds after all these changes.
    with_client(&member.data_dir, None, async |client| {
        for _ in 0..CHANGES {
            client.put("k", "v").await.unwrap();
        }
    });
    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < CHANGES {
        request.status.send(204).unwrap();
        request = next();
        sizes.push(request.revisions.len());
    }
    assert!(sizes.len() <= 5, "{sizes:?}");
}
