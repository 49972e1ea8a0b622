//! Change feeds with real processes: no change is lost when readers or members fail.

use std::io::{BufRead, BufReader, Read, Write};
use std::sync::Arc;
use std::time::Instant;

use raft_kv::Credentials;
use raft_kv_net::pki::TLS_NAME;
use serde_json::{Value, json};

use crate::client_files::ClientFiles;
use crate::process::{
    Member, Process, command_on, connect, one_member, spawn, tls_config_for, wait_until, with_client,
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

pub fn feed(member: &Member) -> Value {
    member.cli(&["feed", "ls"]).json()["feeds"][0].clone()
}

fn wait_for_position(member: &Member, position: i64) {
    wait_until("the changes are acknowledged", || feed(member)["position"] == position);
}

pub fn start(member: &Member, words: &[&str]) -> Process {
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
