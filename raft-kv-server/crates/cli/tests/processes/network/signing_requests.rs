//! Certificate signing requests over the network, from nodes with a token or a certificate. The
//! names and extensions in a request have no effect: the response is either a certificate with the
//! cluster's own values, or an error with the reason.

use bytes::Bytes;
use raft_kv::certificates::{Identity, IssuedFor, NodeKey};
use raft_kv::serving::limits::{MAX_CSR_BYTES, MAX_JOIN_FRAME_BYTES, MIN_RENEWAL_INTERVAL};
use raft_kv::{Client, ClusterId, Error, NotDone, Role};
use raft_kv_formats::messages::{JoinRequest, Request, Response, ServiceResult};
use raft_kv_net::MemberConnection;
use raft_kv_pki::{JoinToken, certificate_validity, client_name_of};
use raft_kv_types::codec::Wire;
use raft_kv_types::{CaRequest, CaResponse, EnrollRequest};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::recorded_cluster::RecordedCluster;
use crate::process::{block_on, text_field};

type ParamsChange = Box<dyn Fn(&mut CertificateParams)>;

/// A signing request, and a part of the expected error. `None` if a certificate must be issued.
struct SigningCase {
    what: &'static str,
    request: Vec<u8>,
    rejection: Option<&'static str>,
}

fn request(change: impl Fn(&mut CertificateParams)) -> Vec<u8> {
    sign_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), change)
}

fn sign_request(key: &KeyPair, change: impl Fn(&mut CertificateParams)) -> Vec<u8> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    change(&mut params);
    params.serialize_request(key).unwrap().der().to_vec()
}

fn with_names(pairs: Vec<(DnType, String)>) -> ParamsChange {
    Box::new(move |params| {
        for (kind, value) in &pairs {
            params.distinguished_name.push(kind.clone(), value.as_str());
        }
    })
}

fn with_alternative_names(all: Vec<SanType>) -> ParamsChange {
    Box::new(move |params| params.subject_alt_names.clone_from(&all))
}

fn with_extension(oid: &'static [u64], critical: bool, content: Vec<u8>) -> ParamsChange {
    Box::new(move |params| {
        let mut extension = CustomExtension::from_oid_content(oid, content.clone());
        extension.set_criticality(critical);
        params.custom_extensions.push(extension);
    })
}

/// Valid requests that ask for more than the sender may have.
fn excessive_requests(cluster: ClusterId) -> Vec<(&'static str, ParamsChange)> {
    use DnType::{CommonName as CN, OrganizationName as O, OrganizationalUnitName as OU};
    let uri = |text: &str| SanType::URI(text.try_into().unwrap());
    let dns = |text: &str| SanType::DnsName(text.try_into().unwrap());
    vec![
        ("nothing", Box::new(|_| {})),
        (
            "a manager's names",
            with_names(vec![
                (CN, "00000000000000a1".into()),
                (OU, "manager".into()),
                (O, cluster.to_string()),
            ]),
        ),
        ("the user root", with_names(vec![(CN, "root".into())])),
        ("another cluster", with_names(vec![(O, "00000000000000c2".into())])),
        (
            "an id of its choice",
            with_names(vec![(DnType::CustomDnType(vec![2, 5, 4, 5]), "00000000000000a1".into())]),
        ),
        (
            "odd characters",
            with_names(vec![(CN, "root\0,OU=manager/CN=root\u{202e}\u{fffd}".into())]),
        ),
        (
            "several URIs",
            with_alternative_names(vec![
                uri("spiffe://a/manager"),
                uri("spiffe://b/root"),
                uri("http://[::1]/"),
            ]),
        ),
        (
            "addresses",
            with_alternative_names(vec![
                SanType::IpAddress([10, 0, 0, 1].into()),
                SanType::IpAddress([0; 16].into()),
            ]),
        ),
        (
            "host names",
            with_alternative_names(vec![
                dns("raft-kv"),
                dns("*"),
                dns("*.example"),
                dns("localhost"),
            ]),
        ),
        (
            "mail",
            with_alternative_names(vec![SanType::Rfc822Name("root@example".try_into().unwrap())]),
        ),
        (
            "an authority's",
            Box::new(|params| {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            }),
        ),
        (
            "any usage",
            Box::new(|params| {
                params.extended_key_usages =
                    vec![ExtendedKeyUsagePurpose::Any, ExtendedKeyUsagePurpose::ServerAuth]
            }),
        ),
        (
            "basic constraints by hand",
            with_extension(&[2, 5, 29, 19], true, vec![0x30, 3, 1, 1, 0xff]),
        ),
        ("a critical extension", with_extension(&[1, 2, 3, 4], true, vec![5, 0])),
        ("an extension of 6 KiB", with_extension(&[2, 5, 29, 99], false, vec![0xff; 6 * 1024])),
        (
            "an extension that is no ASN.1",
            with_extension(&[2, 5, 29, 17], false, b"\xff\xfe\xfd".to_vec()),
        ),
    ]
}

/// Invalid requests. Requests that exceed the maximum frame size are tested elsewhere.
fn invalid_requests() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let good = request(|_| {});

    let mut unsigned = good.clone();
    *unsigned.last_mut().unwrap() ^= 1;
    let huge = request(|params| {
        let names = (0..1000).map(|n| SanType::DnsName(format!("host-{n}").try_into().unwrap()));
        params.subject_alt_names.extend(names);
    });
    assert!((MAX_CSR_BYTES..MAX_JOIN_FRAME_BYTES).contains(&huge.len()));

    let mut other_key = good.clone();
    // Changes the public key inside the request, not its signature.
    let at = good.windows(4).position(|part| part == [3, 0x42, 0, 4]).unwrap() + 10;
    other_key[at] ^= 1;

    let of_kind = |kind| {
        let key = KeyPair::generate_for(kind).unwrap();
        CertificateParams::default().serialize_request(&key).unwrap().der().to_vec()
    };

    vec![
        ("nothing at all", vec![], "can't be read"),
        ("text", "\u{ff}\u{fe} not a request".as_bytes().to_vec(), "can't be read"),
        ("one cut short", good[..good.len() - 1].to_vec(), "can't be read"),
        ("one with more behind it", [&good[..], &[0]].concat(), "after its end"),
        ("one with a bent signature", unsigned, "request"),
        ("one with another's key", other_key, "not signed by its own key"),
        ("1000 names", huge, "too large"),
        ("Ed25519", of_kind(&rcgen::PKCS_ED25519), "not a P-256 key"),
        ("P-384", of_kind(&rcgen::PKCS_ECDSA_P384_SHA384), "not a P-256 key"),
    ]
}

fn signing_cases(cluster: ClusterId) -> Vec<SigningCase> {
    let greedy = excessive_requests(cluster).into_iter();
    let granted = greedy.map(|(what, change)| SigningCase {
        what,
        request: request(change),
        rejection: None,
    });
    let invalid = invalid_requests().into_iter();
    granted
        .chain(invalid.map(|(what, request, why)| SigningCase {
            what,
            request,
            rejection: Some(why),
        }))
        .collect()
}

/// The extensions of a certificate without the one that depends on the key. They must not depend on
/// the request.
fn extensions(leaf: &[u8]) -> Vec<(String, bool, Vec<u8>)> {
    let (_, cert) = X509Certificate::from_der(leaf).unwrap();
    let all =
        cert.extensions().iter().filter(|extension| extension.oid.to_id_string() != "2.5.29.14");
    all.map(|extension| {
        (extension.oid.to_id_string(), extension.critical, extension.value.to_vec())
    })
    .collect()
}

/// Checks that `leaf` contains what the cluster issues for this role and name, and nothing from the
/// request.
fn check_leaf(
    what: &str,
    leaf: &[u8],
    cluster: ClusterId,
    role: Role,
    name: &str,
    hosts: &[&str],
    plain: &[u8],
) {
    // The parser is strict: every field must appear exactly once, and no others.
    let is = Identity::from_cert(leaf).unwrap_or_else(|error| panic!("{what}: {error}"));
    assert_eq!(is.cluster, cluster, "{what}");
    assert_eq!(is.role, role, "{what}");
    assert_eq!(client_name_of(leaf), (role == Role::Client).then(|| name.to_owned()), "{what}");
    assert_ne!(is.node.0, 0xa1, "{what}: the requested ID was used");

    let (_, cert) = X509Certificate::from_der(leaf).unwrap();
    assert!(!cert.is_ca(), "{what}");
    let usage = cert.extended_key_usage().unwrap().unwrap().value;
    assert!(
        usage.client_auth && usage.server_auth == (role == Role::Manager) && !usage.any,
        "{what}"
    );
    assert_eq!(cert.key_usage().unwrap().unwrap().value.flags, 1, "{what}");

    let names = cert.subject_alternative_name().unwrap().unwrap();
    let names: Vec<String> = names
        .value
        .general_names
        .iter()
        .map(|name| match name {
            GeneralName::DNSName(name) => (*name).to_owned(),
            GeneralName::IPAddress(bytes) => format!("{bytes:?}"),
            other => panic!("{what}: {other:?}"),
        })
        .collect();
    assert_eq!(names, hosts, "{what}");
    assert_eq!(extensions(leaf), extensions(plain), "{what}");

    let lasts = |leaf: &[u8]| {
        certificate_validity(leaf).map(|(from, until)| until.duration_since(from).unwrap()).unwrap()
    };
    // Renewals in quick succession begin a second after each other, and end at the usual time.
    assert!(lasts(leaf).abs_diff(lasts(plain)).as_secs() < 60, "{what}");
}

/// Sends a request with a token. Returns the first certificate of the chain, or the error. For a
/// member, it is the certificate with its addresses.
async fn send(at: &[String], token: &JoinToken, bytes: Bytes) -> Result<Bytes, String> {
    let dialer = MemberConnection::join(at, token).await.map_err(|error| error.to_string())?;
    let response = dialer.call(bytes).await.map_err(|error| error.to_string())?;
    let (_, reply) =
        ServiceResult::from_bytes(response).unwrap().map_err(|error| error.to_string())?;
    match reply {
        Response::Trust(CaResponse::Certificate { chain, .. }) => Ok(chain[0].clone()),
        Response::Joined(joined) => Ok(joined.chain.last().unwrap().clone()),
        other => panic!("{other:?}"),
    }
}

/// Sends a request, and repeats it while the member reports too many invalid requests.
async fn send_with_retry(at: &[String], token: &JoinToken, bytes: Bytes) -> Result<Bytes, String> {
    loop {
        match send(at, token, bytes.clone()).await {
            Err(why) if why.contains("try again") => {
                tokio::time::sleep(std::time::Duration::from_millis(200)).await
            }
            other => return other,
        }
    }
}

fn assert_rejected<T>(what: &str, outcome: &Result<T, impl ToString>, part: &str) {
    let why = outcome.as_ref().err().unwrap_or_else(|| panic!("{what}: granted")).to_string();
    assert!(why.contains(part), "{what}: no {part:?} in {why}");
}

#[test]
#[ignore = "slow"]
fn certificates_ignore_the_values_in_requests() {
    let mut recorded = RecordedCluster::new();
    let at = vec![recorded.members[0].quic.addr.to_string()];
    let cluster: ClusterId = recorded.members[0].member.cluster.parse().unwrap();

    let mut tokens = Vec::new();
    for role in [Role::Client, Role::Worker, Role::Manager] {
        let args = ["token", "create", role.as_str()];
        let token = text_field(&recorded.cli(0, &args, true), "token");
        tokens.push((role, token.parse::<JoinToken>().unwrap()));
    }
    let nodes = |recorded: &mut RecordedCluster| {
        recorded.cli(0, &["node", "ls"], false)["nodes"].as_array().unwrap().len()
    };

    block_on(check_enrollments(&at, cluster, Role::Client, &tokens[0].1));
    let before = nodes(&mut recorded);
    block_on(check_names_and_sizes(&at, &tokens));
    block_on(check_joins(&at, &tokens[2].1));
    assert_eq!(nodes(&mut recorded), before, "rejected requests create no node");

    check_certified_nodes(&recorded, cluster);

    // One more manager. Its certificate contains its advertised address and no other host.
    let join =
        join_request(&tokens[2].1, "late", "127.0.0.9:1", excessive_manager_request(cluster));
    let leaf = block_on(send_with_retry(&at, &tokens[2].1, join));
    let own = Bytes::from(recorded.credentials(0).chain[0].clone());
    let hosts = [
        "raft-kv",
        "[127, 0, 0, 9]",
        "localhost",
        "[127, 0, 0, 1]",
        &format!("{:?}", 1u128.to_be_bytes()),
    ];

    let leaf = leaf.unwrap();
    let expect: Vec<_> =
        extensions(&own).into_iter().filter(|(oid, ..)| oid != "2.5.29.17").collect();
    let other_extensions: Vec<_> =
        extensions(&leaf).into_iter().filter(|(oid, ..)| oid != "2.5.29.17").collect();
    assert_eq!(other_extensions, expect);

    check_leaf("a manager", &leaf, cluster, Role::Manager, "", &hosts, &leaf);
    check_leaf("a manager without hosts", &own, cluster, Role::Manager, "", &["raft-kv"], &own);
    recorded.cli(0, &["member", "rm", "late"], false);
}

fn excessive_manager_request(cluster: ClusterId) -> Vec<u8> {
    let all = excessive_requests(cluster);
    request(|params| {
        for (_, change) in
            all.iter().filter(|(what, _)| !what.contains("ASN.1") && !what.contains("by hand"))
        {
            change(params);
        }
        params.custom_extensions.retain(|extension| extension.content().len() < 1000);
    })
}

/// Enrolls a node with each signing request.
async fn check_enrollments(at: &[String], cluster: ClusterId, role: Role, token: &JoinToken) {
    let plain = send(at, token, enroll_request(token, NodeKey::generate().request(), "plain"))
        .await
        .unwrap();
    for (number, SigningCase { what, request, rejection }) in
        signing_cases(cluster).into_iter().enumerate()
    {
        let name = format!("asks-{role}-{number}");
        let outcome = send_with_retry(at, token, enroll_request(token, request, &name)).await;
        match rejection {
            None => {
                let leaf = outcome.unwrap_or_else(|why| panic!("{what}: {why}"));
                check_leaf(what, &leaf, cluster, role, &name, &["raft-kv"], &plain);
            }
            Some(part) => assert_rejected(what, &outcome, part),
        }
    }
}

/// Invalid names, roles that the token does not allow, and requests that exceed every limit.
async fn check_names_and_sizes(at: &[String], tokens: &[(Role, JoinToken)]) {
    let (client, manager) = (&tokens[0].1, &tokens[2].1);
    let good = || NodeKey::generate().request();
    let long = "n".repeat(129);
    for name in [
        "",
        "../../etc",
        "a b",
        "a\0",
        "a,OU=manager",
        "é",
        "\u{202e}toor",
        &long,
        &"n".repeat(20_000),
    ] {
        let outcome = send_with_retry(at, client, enroll_request(client, good(), name)).await;
        assert_rejected(&format!("the name {:.20?}", name), &outcome, "name");
    }

    let outcome = send_with_retry(at, manager, enroll_request(manager, good(), "x")).await;
    assert_rejected("a manager's token", &outcome, "it is for members");

    // A frame of 1 MiB, which a member must not buffer for an unknown sender.
    let outcome =
        send_with_retry(at, client, enroll_request(client, vec![0x30; 1024 * 1024], "huge")).await;
    assert!(outcome.is_err(), "a request of 1 MiB was accepted");

    // A name that is not valid UTF-8.
    let mut bytes = enroll_request(client, good(), "name-in-bytes").to_vec();
    let at_name = bytes.windows(13).position(|part| part == b"name-in-bytes").unwrap();
    bytes[at_name..at_name + 2].copy_from_slice(b"\xff\xfe");
    assert_rejected("no UTF-8", &send_with_retry(at, client, bytes.into()).await, "UTF-8");
}

fn enroll_request(token: &JoinToken, request: Vec<u8>, name: &str) -> Bytes {
    let secret = token.secret.to_text().into();
    Request::Enroll(EnrollRequest {
        secret,
        request: request.into(),
        name: name.into(),
        unlock_proof: None,
    })
    .to_bytes()
}

fn join_request(token: &JoinToken, name: &str, addr: &str, request: Vec<u8>) -> Bytes {
    Request::Join(JoinRequest {
        unlock_proof: None,
        secret: token.secret.to_text().into(),
        request: request.into(),
        name: name.into(),
        addr: addr.into(),
        client_url: String::new(),
        kind: None,
    })
    .to_bytes()
}

/// Join requests that must fail.
async fn check_joins(at: &[String], token: &JoinToken) {
    let good = || NodeKey::generate().request();
    for (what, request, part) in invalid_requests() {
        let outcome =
            send_with_retry(at, token, join_request(token, "three", "127.0.0.9:1", request)).await;
        assert_rejected(what, &outcome, part);
    }
    let far = format!("{}:1", "h".repeat(5000));
    for (name, addr, part) in [
        ("", "127.0.0.9:1", "name"),
        ("a/b", "127.0.0.9:1", "name"),
        ("three", "", "address"),
        ("three", "no port", "address"),
        ("three", "h\0st:1", "address"),
        ("three", &far, "address"),
    ] {
        let outcome = send_with_retry(at, token, join_request(token, name, addr, good())).await;
        assert_rejected(&format!("{name:?} at {addr:.20?}"), &outcome, part);
    }
}

/// Renewals, and requests for certificates of other nodes, by nodes that have a certificate.
fn check_certified_nodes(recorded: &RecordedCluster, cluster: ClusterId) {
    let at = vec![recorded.members[0].quic.addr.to_string()];
    let tester = raft_kv::certificates::read_credentials_in(recorded.path("tester")).unwrap();
    let was = tester.identity().unwrap();

    block_on(async {
        let manager = Client::connect(&at, recorded.credentials(0)).await.unwrap();
        let issue = async |name: &str, request: Vec<u8>| {
            let issued = manager
                .issue_certificate(name, Role::Client, IssuedFor::Anyone, request.into())
                .await;
            issued.map(|(chain, _)| chain[0].clone()).map_err(|error| error.to_string())
        };

        let plain = issue("plain", NodeKey::generate().request()).await.unwrap();
        let huge = [&request(|_| {})[..], &vec![0; 1024 * 1024]].concat();
        let more = SigningCase { what: "1 MiB", request: huge, rejection: Some("too large") };
        for SigningCase { what, request, rejection } in
            signing_cases(cluster).into_iter().chain([more])
        {
            let name = "for-other";
            let outcome = issue(name, request).await;
            match rejection {
                None => check_leaf(
                    what,
                    &outcome.unwrap(),
                    cluster,
                    Role::Client,
                    name,
                    &["raft-kv"],
                    &plain,
                ),
                Some(part) => assert_rejected(what, &outcome, part),
            }
        }

        let wanted = request(|_| {}).into();
        let manager_role =
            manager.issue_certificate("m", Role::Manager, IssuedFor::Anyone, wanted).await;
        assert!(manager_role.is_err(), "only joining creates a manager");

        // A client can renew its own certificate under its ID, but can't request one for another
        // node.
        let client = Client::connect(&at, tester.clone()).await.unwrap();
        let wanted = request(|_| {}).into();
        let other =
            client.issue_certificate("x", Role::Client, IssuedFor::Administrator, wanted).await;
        assert_rejected("a client for an administrator", &other, "needs an administrator");

        let mut own = tester;
        for (what, change) in excessive_requests(cluster) {
            // Each renewal uses the latest certificate, because an older one can't be used to
            // renew.
            let client = Client::connect(&at, own.clone()).await.unwrap();
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let renew = CaRequest::Renew { request: sign_request(&key, change).into() };
            let renewed = request_at_allowed_rate(&client, renew).await;
            let (_, reply) = renewed.unwrap_or_else(|error| panic!("{what}: {error}"));
            let Response::Trust(CaResponse::Certificate { chain, .. }) = reply else {
                panic!("{what}: {reply:?}")
            };
            check_leaf(what, &chain[0], cluster, Role::Client, "tester", &["raft-kv"], &plain);
            assert_eq!(Identity::from_cert(&chain[0]).unwrap(), was, "{what}");
            own.chain = chain.iter().map(|der| der.to_vec()).collect();
            own.key = key.serialize_der();
        }

        let client = Client::connect(&at, own).await.unwrap();
        for (what, request, part) in invalid_requests() {
            let renew = CaRequest::Renew { request: request.into() };
            let outcome = request_at_allowed_rate(&client, renew).await;
            assert_rejected(what, &outcome, part);
        }
    });
}

/// Repeats a request for as long as it exceeds the rate limit of renewals.
async fn request_at_allowed_rate(client: &Client, request: CaRequest) -> ServiceResult {
    loop {
        match client.call_for_test(Request::Trust(request.clone())).await {
            Err(Error::NotDone(NotDone::LimitReached { .. })) => {
                tokio::time::sleep(MIN_RENEWAL_INTERVAL).await
            }
            outcome => return outcome,
        }
    }
}
