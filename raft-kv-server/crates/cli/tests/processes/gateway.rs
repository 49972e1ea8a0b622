//! The JSON gateway in front of fake services that record requests and return prepared responses.
//! Tests the conversion of requests, responses and errors, and compares every response with that of
//! etcd.

use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use raft_kv::certificates::Identity;
use raft_kv::{ClusterId, NodeId, Role};
use raft_kv_net::ClientCertificate;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::gateway_fixtures::{
    self, FakeResponse, FakeServices, RealEtcd, chunked_body, post, send_request,
};

/// Sends `body` to `path`. Checks which gRPC request reached the fake service (`None` if there must
/// be none), and the gateway's response.
async fn check(
    path: &str,
    body: &str,
    response: FakeResponse,
    reached: Option<(&str, Value)>,
    expect: (u16, Value),
) {
    let fakes = FakeServices::responding(response);
    let reply = post(&fakes, path, body).await;
    let requests = fakes.requests();
    let expected_requests: Vec<_> =
        reached.into_iter().map(|(call, message)| (call.to_owned(), message)).collect();
    assert_eq!(requests, expected_requests, "{path} {body}");
    assert_eq!((reply.status, reply.json()), expect, "{path} {body}");
}

fn rejection(code: i32, text: &str) -> Value {
    json!({"error": text, "message": text, "code": code})
}

#[tokio::test]
async fn every_path_maps_to_its_method() {
    let header = json!({"header": {"cluster_id": "18446744073709551615", "revision": "-7"}});
    let paths = [
        ("kv/range", "range"),
        ("kv/put", "put"),
        ("kv/deleterange", "delete_range"),
        ("kv/txn", "txn"),
        ("kv/compaction", "compact"),
        ("lease/grant", "lease_grant"),
        ("lease/revoke", "lease_revoke"),
        ("lease/timetolive", "lease_time_to_live"),
        ("lease/leases", "lease_leases"),
        ("kv/lease/revoke", "lease_revoke"),
        ("kv/lease/timetolive", "lease_time_to_live"),
        ("kv/lease/leases", "lease_leases"),
        ("cluster/member/add", "member_add"),
        ("cluster/member/remove", "member_remove"),
        ("cluster/member/update", "member_update"),
        ("cluster/member/list", "member_list"),
        ("cluster/member/promote", "member_promote"),
        ("maintenance/alarm", "alarm"),
        ("maintenance/status", "status"),
        ("maintenance/defragment", "defragment"),
        ("maintenance/hash", "hash"),
        ("maintenance/hashkv", "hash_kv"),
        ("maintenance/transfer-leadership", "move_leader"),
        ("maintenance/downgrade", "downgrade"),
        ("auth/enable", "auth_enable"),
        ("auth/disable", "auth_disable"),
        ("auth/status", "auth_status"),
        ("auth/authenticate", "authenticate"),
        ("auth/user/add", "user_add"),
        ("auth/user/get", "user_get"),
        ("auth/user/list", "user_list"),
        ("auth/user/delete", "user_delete"),
        ("auth/user/changepw", "user_change_password"),
        ("auth/user/grant", "user_grant_role"),
        ("auth/user/revoke", "user_revoke_role"),
        ("auth/role/add", "role_add"),
        ("auth/role/get", "role_get"),
        ("auth/role/list", "role_list"),
        ("auth/role/delete", "role_delete"),
        ("auth/role/grant", "role_grant_permission"),
        ("auth/role/revoke", "role_revoke_permission"),
        ("lock/lock", "lock"),
        ("lock/unlock", "unlock"),
        ("election/campaign", "campaign"),
        ("election/proclaim", "proclaim"),
        ("election/leader", "leader"),
        ("election/resign", "resign"),
    ];

    for prefix in ["/v3", "/v3beta"] {
        for (path, call) in paths {
            for body in ["", "{}", " \n", "null", "{\"unknown\": [1, {\"a\": null}]} trailing"] {
                let path = format!("{prefix}/{path}");
                let expected_request = Some((call, json!({})));
                check(
                    &path,
                    body,
                    FakeResponse::Answer(header.clone()),
                    expected_request,
                    (200, header.clone()),
                )
                .await;
            }
        }

        for (path, call) in [("maintenance/snapshot", "snapshot"), ("election/observe", "observe")]
        {
            let response = FakeResponse::Stream(vec![Ok(header.clone())]);
            let path = format!("{prefix}/{path}");
            check(&path, "", response, Some((call, json!({}))), (200, json!({ "result": header })))
                .await;
        }
    }
}

#[tokio::test]
async fn json_is_parsed_like_etcd() {
    let accepted_cases = [
        (
            "kv/range",
            r#"{"key":"a2V5","limit":5,"revision":"6"}"#,
            json!({"key":"a2V5","limit":"5","revision":"6"}),
        ),
        (
            "kv/range",
            r#"{"key":"a2V5","rangeEnd":"eg=="}"#,
            json!({"key":"a2V5","range_end":"eg=="}),
        ),
        (
            "kv/range",
            r#"{"key":"-_8=","sort_target":"CREATE"}"#,
            json!({"key":"+/8=","sort_target":"CREATE"}),
        ),
        (
            "kv/range",
            r#"{"key":"+/8","sort_target":2,"sort_order":0}"#,
            json!({"key":"+/8=","sort_target":"CREATE"}),
        ),
        ("kv/range", r#"{"key":"a2V5","limit":null,"sort_order":null}"#, json!({"key":"a2V5"})),
        ("kv/range", r#"{"key":null,"limit":-1}"#, json!({"limit":"-1"})),
        ("kv/range", r#"{"key":"bnVsbA==","KEY":"eg=="}"#, json!({"key":"bnVsbA=="})),
        (
            "kv/txn",
            r#"{"success":null,"compare":[{"value":""}]}"#,
            json!({"compare":[{"value":""}]}),
        ),
        (
            "kv/txn",
            r#"{"compare":[{"key":"YQ==","result":"NOT_EQUAL","target":"MOD","mod_revision":"3"},{"target":4,"result":1}],
                "success":[{"requestPut":{"key":"YQ==","value":"Yg=="}},{"request_range":null},{}],
                "failure":[{"request_txn":{"success":[{"request_delete_range":{"key":"YQ==","prev_kv":true}}]}}]}"#,
            json!({
                "compare":[
                    {"result":"NOT_EQUAL","target":"MOD","key":"YQ==","mod_revision":"3"},
                    {"result":"GREATER","target":"LEASE"},
                ],
                "success":[{"request_put":{"key":"YQ==","value":"Yg=="}},{},{}],
                "failure":[{"request_txn":{"success":[{"request_delete_range":{"key":"YQ==","prev_kv":true}}]}}],
            }),
        ),
        ("lease/grant", r#"{"TTL":"100","ID":77}"#, json!({"TTL":"100","ID":"77"})),
        (
            "auth/role/grant",
            r#"{"name":"r","perm":{"permType":2,"key":"YQ==","range_end":"Yg=="}}"#,
            json!({"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}),
        ),
    ];

    for (path, body, message) in accepted_cases {
        let fakes = FakeServices::responding(FakeResponse::Answer(json!({})));
        let response = post(&fakes, &format!("/v3/{path}"), body).await;
        assert_eq!(response.status, 200, "{path} {body}: {}", response.text());
        assert_eq!(fakes.requests()[0].1, message, "{path} {body}");
    }
}

#[tokio::test]
async fn invalid_json_is_rejected() {
    let too_deep = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(200), "}]}".repeat(200));
    let too_many_ops = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(70_000));
    let oversized_key = format!("{{\"key\":\"{}\"}}", "A".repeat(3 * 1024 * 1024));
    let bodies = [
        "[]",
        "\"x\"",
        "5",
        "garbage",
        "{",
        r#"{"key":"a2V5""#,
        r#"{"key":5}"#,
        r#"{"key":"!!"}"#,
        r#"{"key":["YQ=="]}"#,
        r#"{"key":"a2 V5"}"#,
        r#"{"key":"a2V5x"}"#,
        r#"{"limit":"x"}"#,
        r#"{"limit":1.5}"#,
        r#"{"limit":1e30}"#,
        r#"{"limit":""}"#,
        r#"{"limit":"99999999999999999999"}"#,
        r#"{"limit":true}"#,
        r#"{"serializable":"true"}"#,
        r#"{"serializable":1}"#,
        r#"{"sort_order":"descend"}"#,
        r#"{"sort_order":"2"}"#,
        r#"{"sort_order":1.5}"#,
        r#"{"sort_order":99}"#,
        r#"{"sort_order":true}"#,
        "{\"key\":\"\u{0}\"}",
        r#"{"key":null,"limit":"x"}"#,
        &format!(r#"{{"sort_order":"{}"}}"#, "é".repeat(4000)),
    ];

    for body in bodies {
        let fakes = FakeServices::responding(FakeResponse::Answer(json!({})));
        let response = post(&fakes, "/v3/kv/range", body).await;
        let json = response.json();
        assert_eq!(response.status, 400, "{body}: {json}");
        assert_eq!(json["code"], json!(3), "{body}: {json}");
        assert_eq!(json["error"], json["message"]);
        assert!(json["error"].as_str().is_some_and(|text| (1..4096).contains(&text.len())));
        assert_eq!(fakes.requests(), [], "{body}");
    }

    let too_large = rejection(3, "etcdserver: request is too large");
    for body in [&too_many_ops, &oversized_key] {
        check("/v3/kv/txn", body, FakeResponse::Answer(json!({})), None, (400, too_large.clone()))
            .await;
    }

    for body in [
        too_deep.as_str(),
        r#"{"success":[null]}"#,
        r#"{"success":{"0":1}}"#,
        r#"{"success":[{"request_range":"x"}]}"#,
    ] {
        let response =
            post(&FakeServices::responding(FakeResponse::Answer(json!({}))), "/v3/kv/txn", body)
                .await;
        assert_eq!(response.status, 400);
        assert_eq!(&response.json()["code"], &json!(3));
    }
}

#[tokio::test]
async fn grpc_codes_map_to_http_status() {
    let codes = [
        (Code::Cancelled, 499),
        (Code::Unknown, 500),
        (Code::InvalidArgument, 400),
        (Code::DeadlineExceeded, 504),
        (Code::NotFound, 404),
        (Code::AlreadyExists, 409),
        (Code::PermissionDenied, 403),
        (Code::ResourceExhausted, 429),
        (Code::FailedPrecondition, 400),
        (Code::Aborted, 409),
        (Code::OutOfRange, 400),
        (Code::Unimplemented, 501),
        (Code::Internal, 500),
        (Code::Unavailable, 503),
        (Code::DataLoss, 500),
        (Code::Unauthenticated, 401),
    ];

    for (code, http) in codes {
        let status = Status::new(code, "etcdserver: \"so\"");
        let response = FakeResponse::Refuse(status.clone());
        let expect = (http, rejection(code as i32, "etcdserver: \"so\""));
        check("/v3/kv/put", "{}", response, Some(("put", json!({}))), expect).await;

        for response in
            [FakeResponse::Refuse(status.clone()), FakeResponse::Stream(vec![Err(status.clone())])]
        {
            let reply =
                post(&FakeServices::responding(response), "/v3/maintenance/snapshot", "{}").await;
            let error = &reply.json()["error"];
            assert_eq!(reply.status, http);
            assert_eq!(error["code"], json!(code as i32));
            assert_eq!(error["grpc_code"], error["code"]);
            assert_eq!(error["http_code"], json!(http));
            assert_eq!(error["message"], json!("etcdserver: \"so\""));
        }
    }

    let broken = Status::unavailable("etcdserver: no leader");
    let response = FakeResponse::Stream(vec![Ok(json!({"remaining_bytes":"1"})), Err(broken)]);
    let reply = post(&FakeServices::responding(response), "/v3/maintenance/snapshot", "{}").await;
    let error = r#"{"error":{"code":14,"grpc_code":14,"http_code":503,"message":"etcdserver: no leader","http_status":"Service Unavailable"}}"#;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.text(), format!("{{\"result\":{{\"remaining_bytes\":\"1\"}}}}\n{error}"));
}

#[tokio::test]
async fn unknown_paths_and_methods_are_rejected() {
    let fakes = FakeServices::responding(FakeResponse::Answer(json!({})));

    for path in [
        "/v3/kv/nothing",
        "/v3/",
        "/v3/nothing",
        "/v3/kv/range/",
        "/v3beta/x",
        "/v3/kv/lease/grant",
    ] {
        let response = post(&fakes, path, "{}").await;
        assert_eq!(response.status, 404, "{path}");
        assert_eq!(response.json(), rejection(5, "Not Found"), "{path}");
    }

    for method in ["GET", "PUT", "DELETE"] {
        let request = http::Request::builder()
            .method(method)
            .uri("/v3/kv/range")
            .body(Body::empty())
            .unwrap();
        let response = send_request(&fakes, request).await;
        let expect = (501, rejection(12, "Method Not Allowed"));
        assert_eq!((response.status, response.json()), expect, "{method}");
    }

    assert_eq!(fakes.requests(), []);
}

#[tokio::test]
async fn metadata_and_certificate_reach_the_service() {
    let post = |path: &str| http::Request::post(path.to_owned());
    for path in ["/v3/kv/range", "/v3/watch", "/v3/maintenance/snapshot", "/v3/lease/keepalive"] {
        let fakes = FakeServices::responding(FakeResponse::Answer(json!({})));
        let identity = Identity { cluster: ClusterId(1), node: NodeId(77), role: Role::Client };
        let request = post(path)
            .header("Authorization", "token.1")
            .header("Grpc-Metadata-HasLeader", "true")
            .header("token", "not metadata")
            .extension(ClientCertificate::new(identity, Default::default()))
            .body(Body::from("{}"))
            .unwrap();

        send_request(&fakes, request).await;
        let metadata = fakes.metadata_received();
        assert_eq!(metadata["authorization"], "token.1", "{path}");
        assert_eq!(metadata["hasleader"].as_str(), "true", "{path}");
        assert_eq!(metadata.get("token"), None, "{path}");
        assert_eq!(metadata["certificate"], "77", "{path}");
    }
    let unresponsive = FakeServices::responding(FakeResponse::Never);
    let request = post("/v3/kv/range").header("Grpc-Timeout", "1m").body(Body::from("{}")).unwrap();
    let response = send_request(&unresponsive, request).await;
    assert_eq!(response.status, 504);
    assert_eq!(response.json(), rejection(4, "context deadline exceeded"));

    for wrong in ["bad", "", "1", "999999999S", "-1S"] {
        let request =
            post("/v3/kv/range").header("Grpc-Timeout", wrong).body(Body::from("{}")).unwrap();
        let response = send_request(&unresponsive, request).await;
        assert_eq!(response.status, 400);
        assert_eq!(response.json(), rejection(3, &format!("invalid grpc-timeout: {wrong}")));
    }
}

#[tokio::test]
async fn bidirectional_streams_are_split_into_messages() {
    let cases = [
        (vec![r#"{"ID":77}"#], vec!["77"]),
        (vec![r#"{"ID":77}{"ID":"78"}"#, "\n ", r#"{"I"#, r#"D":79} "#], vec!["77", "78", "79"]),
        // Invalid JSON ends the stream. Messages before it were accepted.
        (vec![r#"{"ID":77}garbage{"ID":78}"#], vec!["77"]),
        (vec![r#"{"ID":77}{"ID":"#], vec!["77"]),
        (vec![r#"{"ID":77,"x":"}\"{"}{"ID":78}"#], vec!["77", "78"]),
        (vec![], vec![]),
        (vec![" "], vec![]),
    ];

    for (body, ids) in cases {
        let fakes = FakeServices::responding(FakeResponse::Echo);
        let request = http::Request::post("/v3/lease/keepalive").body(chunked_body(&body)).unwrap();
        let response = send_request(&fakes, request).await;
        let lines: String =
            ids.iter().map(|id| format!("{{\"result\":{{\"ID\":\"{id}\"}}}}\n")).collect();
        assert_eq!(response.status, 200, "{body:?}");
        assert_eq!(response.text(), lines, "{body:?}");
    }

    for (path, body) in [
        ("lease/keepalive", "garbage"),
        ("lease/keepalive", r#"{"ID":"x"}"#),
        ("watch", "[]"),
        ("watch", "{"),
    ] {
        let fakes = FakeServices::responding(FakeResponse::Echo);
        let response = post(&fakes, &format!("/v3/{path}"), body).await;
        assert_eq!(response.status, 400, "{path} {body}");
        assert_eq!(&response.json()["code"], &json!(3), "{path} {body}");
        assert_eq!(fakes.requests(), []);
    }

    let endless = format!("{{\"x\":\"{}", "A".repeat(4 * 1024 * 1024));
    let response = post(&FakeServices::responding(FakeResponse::Echo), "/v3/watch", &endless).await;
    assert_eq!(response.status, 400);
    assert_eq!(response.json(), rejection(3, "etcdserver: request is too large"));
}

#[tokio::test]
async fn watch_ends_with_its_client() {
    let fakes = FakeServices::responding(FakeResponse::Echo);
    let request = http::Request::post("/v3/watch")
        .body(chunked_body(&[
            r#"{"create_request":{"watch_id":7}}"#,
            r#"{"cancel_request":{"watch_id":8}}"#,
        ]))
        .unwrap();
    let response = gateway_fixtures::call_gateway(&fakes, request).await;
    assert_eq!(response.headers()["content-type"], "application/json");

    let mut body = response.into_body();
    for id in ["7", "8"] {
        // Each event arrives in its own frame, without a wait for the next one.
        let frame = tokio::time::timeout(Duration::from_secs(10), body.frame())
            .await
            .expect("an event arrives");
        let data = frame.expect("open").expect("whole").into_data().expect("no trailers");
        assert_eq!(data, format!("{{\"result\":{{\"watch_id\":\"{id}\"}}}}\n"));
    }

    assert!(!fakes.is_stream_closed(), "the watch ended with its request");
    drop(body);
    tokio::time::timeout(Duration::from_secs(10), fakes.wait_until_closed())
        .await
        .expect("the watch ends with its client");
}

#[tokio::test]
async fn streams_have_backpressure() {
    let response = FakeResponse::Endless;
    let fakes = FakeServices::responding(response);
    let request = http::Request::post("/v3/maintenance/snapshot").body(Body::empty()).unwrap();
    let mut body = gateway_fixtures::call_gateway(&fakes, request).await.into_body();
    for taken in 1..=5 {
        body.frame().await.expect("endless").expect("whole");
        assert!(
            fakes.messages_sent() <= taken + 1,
            "{} made, {taken} taken",
            fakes.messages_sent()
        );
    }
}

/// An error with only the fields that etcd sends since version 3.6.
fn without_old_fields(mut line: Value) -> Value {
    let error = if line["error"].is_object() { &mut line["error"] } else { &mut line };
    if let Some(fields) = error.as_object_mut().filter(|fields| fields.contains_key("message")) {
        fields.retain(|name, _| name == "code" || name == "message");
    }
    line
}

/// Sends every request to etcd and to the gateway, whose services return etcd's response. Status
/// and JSON must be equal, except for the fields of errors that etcd no longer sends.
#[tokio::test]
#[ignore = "needs etcd"]
async fn responses_equal_those_of_etcd() {
    let etcd = RealEtcd::start().await;
    let mut compared = 0;

    for (path, body) in gateway_fixtures::requests() {
        let theirs = etcd.post(&path, body).await;
        let response = FakeResponse::from_etcd(&theirs);
        let fakes = FakeServices::responding(response);
        let ours = post(&fakes, &path, body).await;

        assert_eq!(
            ours.status,
            theirs.status,
            "{path} {body}: {} / {}",
            ours.text(),
            theirs.text()
        );
        assert_eq!(ours.content_type, theirs.content_type, "{path} {body}");
        if theirs.is_parse_error() {
            // The text of these errors is specific to Go and is not compared.
            assert_eq!(ours.json()["code"], theirs.json()["code"], "{path} {body}");
            assert_eq!(fakes.requests(), [], "{path} {body}");
        } else {
            let ours: Vec<Value> = ours.lines().into_iter().map(without_old_fields).collect();
            assert_eq!(ours, theirs.lines(), "{path} {body}");
        }
        compared += 1;
    }

    assert!(compared > 90, "only {compared} requests were compared");
}
