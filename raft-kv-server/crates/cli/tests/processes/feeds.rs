//! Change feeds with real processes: no change is lost when readers, members or the webhook fail.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use raft_kv::Credentials;
use raft_kv_net::pki::TLS_NAME;
use serde_json::{Value, json};

use crate::client_files::ClientFiles;
use crate::process::{
    LIMIT, Member, Process, cluster_of, command, command_on, connect, endpoints_of, json_lines, one_member,
    path_str, spawn, tls_config_for, wait_until, with_client,
};

/// The objects in the response of the JSON gateway.
fn post_as(
    own: &Credentials,
    member: &Member,
    path: &str,
    body: &Value,
) -> impl Iterator<Item = Value> + use<> {
    let tls = rustls::ClientConnection::new(Arc::new(tls_config_for(own)), TLS_NAME.try_into().unwrap());
    let socket = connect(member.etcd_addr());
    let (mut stream, body) = (rustls::StreamOwned::new(tls.unwrap(), socket), body.to_string());
    let head = format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all((head + &body).as_bytes()).unwrap();
    let mut stream = BufReader::new(stream);
    std::iter::from_fn(move || {
        // Skips the headers, or the length of a chunk.
        stream.skip_until(b'{').ok()?;
        serde_json::Deserializer::from_reader(b"{".chain(&mut stream)).into_iter().next()?.ok()
    })
}

fn post(member: &Member, path: &str, body: &Value) -> impl Iterator<Item = Value> + use<> {
    post_as(&raft_kv::certificates::credentials_of(&member.data_dir).unwrap().0, member, path, body)
}

fn feed(member: &Member) -> Value {
    member.cli(&["feed", "ls"]).json()["feeds"][0].clone()
}

fn wait_for_position(member: &Member, position: i64) {
    wait_until("the changes are acknowledged", || feed(member)["position"] == position);
}

fn start(member: &Member, words: &[&str]) -> Process {
    spawn(command_on(&member.data_dir, &[&["feed"], words].concat()))
}

fn next_revisions(reader: &mut Process, count: usize) -> Vec<i64> {
    (0..count).map(|_| reader.next_json().unwrap()["revision"].as_i64().unwrap()).collect()
}

#[test]
fn changes_are_kept_until_they_are_acknowledged() {
    let (_folder, member) = one_member();
    member.put("app/before", "v");
    let begin = member.cli(&["feed", "create", "f", "--prefix", "app/", "--max-lag", "5"]).json();
    let revisions = ["app/a", "other", "app/b"].map(|key| member.put(key, "v"));
    let compacted = member.cli(&["compact", &revisions[2].to_string(), "--physical"]).json();
    assert_eq!(compacted["compacted"], begin["position"]);
    let member = Member::restart(&member.kill());

    for words in [&["read", "f", "--no-ack"][..], &["read", "f"]] {
        let mut reader = start(&member, words);
        assert_eq!(next_revisions(&mut reader, 2), [revisions[0], revisions[2]], "{words:?}");
        if words.len() == 2 {
            wait_for_position(&member, revisions[2]);
        }
        assert_eq!(reader.stop().unwrap().code, Some(0));
    }
    let (skipped, next) = (member.put("app/c", "v"), member.put("app/d", "v"));
    member.cli(&["feed", "ack", "f", &skipped.to_string()]).json();
    assert_eq!(next_revisions(&mut start(&member, &["read", "f", "--no-ack"]), 1), [next]);

    // Beyond its limit, a feed keeps nothing, and says so.
    let [.., last] = ["app/e"; 5].map(|key| member.put(key, "v"));
    assert_eq!(feed(&member)["status"], "at-risk");
    assert_eq!(member.cli(&["compact", &last.to_string()]).json()["compacted"], last);
    assert_eq!(feed(&member)["status"], "expired");
    member.cli(&["feed", "read", "f"]).assert_fails(1, &["has expired", "create it again"]);
    member.cli(&["feed", "ack", "f", &last.to_string()]).assert_fails(1, &["has expired"]);

    member.cli(&["feed", "create", "f"]).assert_fails(1, &["another feed"]);
    member.cli(&["feed", "create", "g", "--since", "1"]).assert_fails(1, &["compacted"]);
    member.cli(&["feed", "rm", "f"]).json();
    member.cli(&["feed", "read", "f"]).assert_fails(6, &["no feed"]);
}

#[test]
fn position_follows_the_changes_of_other_keys() {
    let (_folder, member) = one_member();
    member.cli(&["feed", "create", "f", "--prefix", "quiet/"]).json();
    let _reader = start(&member, &["read", "f"]);
    with_client(&member.data_dir, None, async |client| {
        for _ in 0..20 {
            futures_util::future::try_join_all((0..50).map(|_| client.put("busy", "v"))).await.unwrap();
        }
    });
    wait_until("the position moves", || feed(&member)["position"].as_i64() >= Some(1000));
}

#[test]
fn only_the_user_of_a_feed_reads_it() {
    let (folder, member) = one_member();
    let auth = |path: &str, body: Value| {
        let response = post(&member, &format!("auth/{path}"), &body).next().unwrap();
        assert!(response["header"].is_object(), "{path}: {response}");
    };
    for name in ["root", "app"] {
        auth("user/add", json!({ "name": name, "options": { "no_password": true } }));
        auth("role/add", json!({ "name": name }));
        auth("user/grant", json!({ "user": name, "role": name }));
    }
    // Read permission for the prefix `app/`.
    auth("role/grant", json!({ "name": "app", "perm": { "key": "YXBwLw==", "range_end": "YXBwMA==" } }));
    auth("enable", json!({}));
    let app = ClientFiles::issue(&member, "app", folder.path(), &["--user", "app"]);
    for line in ["own --prefix app/ --user app", "too-wide --user app", "other --prefix app/"] {
        member.cli(&["feed", "create"].into_iter().chain(line.split(' ')).collect::<Vec<_>>()).json();
    }
    let as_app = |words: &[&str]| app.cli(&member.addr, &[&["feed"], words].concat());
    let listed = as_app(&["ls"]).json();
    let names: Vec<_> = listed["feeds"].as_array().unwrap().iter().map(|feed| &feed["name"]).collect();
    assert_eq!(names, ["own", "too-wide"]);
    as_app(&["read", "other"]).assert_fails(6, &["no feed"]);
    for words in [["read", "too-wide"], ["create", "new"], ["rm", "own"]] {
        as_app(&words).assert_fails(1, &["permission"]);
    }
    let revision = member.put("app/a", "v");
    let mut reader = spawn(app.command(&member.addr, &["feed", "read", "own"]));
    assert_eq!(next_revisions(&mut reader, 1), [revision]);
    wait_until("it is acknowledged", || as_app(&["ls"]).json()["feeds"][0]["lag"] == 0);

    // Readers end when their user loses its permission.
    reader.stop().unwrap();
    let revision = member.put("app/b", "v");
    let mut reader = spawn(app.command(&member.addr, &["feed", "read", "own", "--no-ack"]));
    let mut stream = post_as(&app.credentials(), &member, "raftkv/feed/read", &json!({ "name": "own" }));
    assert_eq!(next_revisions(&mut reader, 1), [revision]);
    assert_eq!(stream.next().unwrap()["result"]["position"], revision.to_string());
    auth("user/revoke", json!({ "name": "app", "role": "app" }));
    member.put("app/secret", "v");
    assert_eq!(stream.next().unwrap()["error"]["grpc_code"], 7);
    reader.finish().unwrap().assert_fails(1, &["permission"]);
}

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

#[test]
fn stream_collects_changes_until_its_last_response_is_acknowledged() {
    let (_folder, member) = one_member();
    member.cli(&["feed", "create", "f"]).json();
    member.cli(&["put", "first", "v", "--reason", "ticket 7"]).json();
    let begun = Instant::now();
    let mut stream = post(&member, "raftkv/feed/read", &json!({ "name": "f" }));
    assert_eq!(stream.next().unwrap()["result"]["events"][0]["author"]["reason"], "ticket 7");
    let last = with_client(&member.data_dir, None, async |client| {
        for _ in 0..50 {
            client.put("k", "v").await.unwrap();
        }
        json!(client.put("k", "v").await.unwrap().to_string())
    });
    let further = stream.position(|response| response["result"]["position"] == last).unwrap();
    assert!(further as u64 <= begun.elapsed().as_secs(), "more than one response a second: {further}");
}

#[test]
fn the_gateway_serves_feeds() {
    let (_folder, member) = one_member();
    let post = |path: &str, body: Value| post(&member, &format!("raftkv/feed/{path}"), &body).next().unwrap();
    let id = post("create", json!({ "name": "f" }))["feed"]["id"].clone();
    let revision = json!(member.put("k", "v").to_string());
    let read = post("read", json!({ "name": "f" }))["result"].clone();
    assert_eq!(
        [&read["id"], &read["position"], &read["events"][0]["kv"]["key"]],
        [&id, &revision, &json!("aw==")]
    );
    assert_eq!(post("acknowledge", json!({ "name": "f", "id": 1, "position": revision }))["code"], 5);
    post("acknowledge", json!({ "name": "f", "id": id, "position": revision }));
    assert_eq!(post("list", json!({}))["feeds"][0]["position"], revision);
    post("remove", json!({ "name": "f" }));
    assert_eq!(post("read", json!({ "name": "f" }))["error"]["grpc_code"], 5);
}
