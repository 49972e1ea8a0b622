//! Custom root certificates with real processes: the examples of `docs/src/operate/external-ca.md`
//! exactly as documented, and signers that fail or return wrong certificates.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv::certificates::{CaStatus, credentials_of, read_custom_root};
use raft_kv::{Client, Credentials};
use raft_kv_formats::messages::{Request, Response};
use raft_kv_pki::{RootDigest, Sha256Digest, certificate_validity};
use raft_kv_types::time::to_seconds;
use raft_kv_types::{CaRequest, CaResponse};

use crate::custom_root::{CustomRoot, example};
use crate::process::{
    LIMIT, Member, block_on, cli_on, command, free_address, path_str, run, tls_config_for,
};

/// Delays the cross certification of a root until the next second. The certificate is then valid
/// only from a later second than that of the request.
const DELAYED_CROSS_SIGNING: &str = r#"request=$(cat); case $request in *'"kind":"cross"'*) sleep 1.1;; esac; printf '%s\n' "$request" | "$0" "$@""#;

/// A root in `dir`, below `name`, with the example's signer.
fn custom_root(dir: &Path, name: &str) -> CustomRoot {
    CustomRoot::new(
        dir.join(name),
        &["/bin/sh", "-c", DELAYED_CROSS_SIGNING, &example("signer.sh")],
    )
}

fn trust(member: &Member, call: CaRequest) -> Result<CaResponse, String> {
    block_on(async {
        let (credentials, addr) =
            credentials_of(&member.data_dir).map_err(|error| error.to_string())?;
        let client =
            Client::connect(&[addr], credentials).await.map_err(|error| error.to_string())?;
        let client = client.with_timeout(Duration::from_secs(40));
        match client.call_for_test(Request::Trust(call)).await {
            Ok((_, Response::Trust(reply))) => Ok(reply),
            Ok((_, other)) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        }
    })
}

fn status(member: &Member) -> Option<CaStatus> {
    match trust(member, CaRequest::Status) {
        Ok(CaResponse::Status(status)) => Some(status),
        _ => None,
    }
}

/// Waits until no rotation is in progress and the status matches `settled`.
fn wait_until_settled(one: &Member, two: &Member, settled: impl Fn(&CaStatus) -> bool) -> CaStatus {
    let (mut last, deadline) = (None, Instant::now() + LIMIT / 2);
    while !last
        .as_ref()
        .is_some_and(|status: &CaStatus| status.rotation.is_none() && settled(status))
    {
        assert!(Instant::now() < deadline, "the rotation does not complete: {last:?}");
        // Querying both members presents the newest certificate of each to a listener.
        last = status(two).or(last);
        last = status(one).or(last);
    }
    last.unwrap()
}

/// Completes a TLS handshake with the client listener as `etcdctl` does: the client trusts only the
/// root.
fn check_tls_handshake(member: &Member, root: &CustomRoot) {
    let roots =
        vec![read_custom_root(&root.dir.join("root.pem"), None, None).unwrap().root.to_vec()];
    let config =
        tls_config_for(&Credentials { roots, ..credentials_of(&member.data_dir).unwrap().0 });
    block_on(async {
        let socket = tokio::net::TcpStream::connect(member.etcd_addr()).await.unwrap();
        let name = rustls::pki_types::ServerName::try_from("127.0.0.1").unwrap();
        tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, socket).await.unwrap();
    });
}

#[test]
#[ignore = "needs openssl"]
fn cluster_with_custom_root_and_internal_key() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = custom_root(temp_dir.path(), "ca");
    let options = ["--ca-cert", &root.file("chain.pem"), "--ca-key", &root.file("signing.key")];
    let one = Member::init_with(temp_dir.path(), &options);
    let two = one.add_member("two", temp_dir.path());

    one.cli(&["put", "k", "v"]).json();
    check_tls_handshake(&one, &root);
    check_tls_handshake(&two, &root);

    let status = status(&one).unwrap();
    let chain = read_custom_root(&root.dir.join("chain.pem"), None, None).unwrap();
    assert_eq!(status.digests.as_slice(), &[RootDigest::of(&chain.via[0])][..]);
    assert!(!status.external);

    // The intermediate expires before the root.
    let expires = certificate_validity(&chain.via[0]).unwrap().1;
    assert_eq!(status.expires, expires);
    let metric = format!("raft_kv_ca_expiry_timestamp_seconds {}\n", to_seconds(expires));
    assert!(one.metrics().contains(&metric), "no {metric}");

    // OpenSSL accepts the certificate chain too.
    let cert = two.data_dir.join("cert/cert.pem");
    let verified = Command::new("openssl")
        .args([
            "verify",
            "-CAfile",
            &root.file("root.pem"),
            "-untrusted",
            path_str(&cert),
            path_str(&cert),
        ])
        .output()
        .unwrap();
    assert!(verified.status.success(), "{verified:?}");
}

#[test]
#[ignore = "needs openssl"]
fn cluster_with_external_key_changes_its_root() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = custom_root(temp_dir.path(), "ca");
    let one = Member::init_with(
        temp_dir.path(),
        &root.with_signer(&["--ca-cert", &root.file("chain.pem")]),
    );
    let two = one.add_member_with("two", temp_dir.path(), &root.with_signer(&[]));
    check_tls_handshake(&two, &root);
    assert!(status(&one).unwrap().external);
    // Client certificates work as well. The cluster decides what is signed, the external signer
    // whether it signs.
    let files = temp_dir.path().join("client");
    one.cli(&["cert", "issue", "alice", "--out", path_str(&files)]).json();

    // No member stores the signing key.
    let key = std::fs::read_to_string(root.dir.join("signing.key")).unwrap();
    let key = key.lines().nth(2).unwrap().to_owned();
    for member in [&one, &two] {
        let status =
            Command::new("grep").args(["-rqa", &key, path_str(&member.data_dir)]).status().unwrap();
        assert!(!status.success());
    }

    // Replaces the root by one that the cluster generates. The external signer certifies it, and
    // the members renew their certificates under it.
    // The client does not renew its certificate. The rotation waits for it only until the deadline.
    let rotate = |new| CaRequest::Rotate { new, deadline: 5, stolen: false };
    let old = status(&one).unwrap().digests;
    trust(&one, rotate(None)).unwrap();
    wait_until_settled(&one, &two, |status| status.digests != old && !status.external);

    // A custom root with an external key needs a cross certificate.
    let next = read_custom_root(&root.dir.join("chain.pem"), None, None).unwrap();
    let error = trust(&one, rotate(Some(next))).unwrap_err();
    assert!(error.contains("cross certificate"), "{error}");

    // A custom root whose key is stored in the cluster: the members renew under it on their own.
    let other = custom_root(temp_dir.path(), "other");
    let (chain, key) = (other.dir.join("chain.pem"), other.dir.join("signing.key"));
    let own_root = read_custom_root(&chain, Some(&key), None).unwrap();
    let digest = RootDigest::of(&own_root.via[0]);
    trust(&two, rotate(Some(own_root.clone()))).unwrap();
    wait_until_settled(&one, &two, |status| status.digests == [digest]);
    check_tls_handshake(&one, &other);
    check_tls_handshake(&two, &other);
    // The same root is rejected the second time, because it is already trusted.
    let error = trust(&one, rotate(Some(own_root))).unwrap_err();
    assert!(error.contains("key"), "{error}");
    one.cli(&["put", "k", "v"]).json();
}

#[test]
#[ignore = "needs openssl"]
fn invalid_roots_are_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = custom_root(temp_dir.path(), "ca");
    let file = |name: &str| root.file(name);
    let init = |args: &[&str]| {
        cli_on(
            &temp_dir.path().join("none"),
            &[&["start", "--listen-addr", &free_address()], args].concat(),
        )
    };

    init(&["--ca-cert", &file("chain.pem")]).assert_fails(1, &["--ca-key", "--external-signer"]);
    init(&["--ca-key", &file("root.key")]).assert_fails(2, &["--ca-cert"]);
    init(&["--ca-cert", &file("chain.pem"), "--ca-key", &file("root.key")])
        .assert_fails(1, &["another certificate"]);
    init(&["--ca-cert", &file("signing.pem"), "--ca-key", &file("signing.key")])
        .assert_fails(1, &["not a root"]);
    init(&["--ca-cert", &file("absent.pem")]).assert_fails(1, &["absent.pem"]);
    init(&["--ca-cert", &file("root.key")]).assert_fails(1, &["also contains a private key"]);

    let weak = format!(
        "{}/../../../raft-kv/crates/pki/src/crypto/custom_root/roots/sha1.pem",
        env!("CARGO_MANIFEST_DIR")
    );
    init(&["--ca-cert", &weak, "--external-signer", "/bin/true"])
        .assert_fails(1, &["weak or unknown"]);
    init(&["--external-signer", "/bin/true"]).assert_fails(1, &["--ca-cert"]);

    assert!(!temp_dir.path().join("none/node").exists());
}

#[test]
#[ignore = "needs openssl"]
fn faulty_signers_are_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = custom_root(temp_dir.path(), "ca");
    let stranger = custom_root(temp_dir.path(), "stranger");
    let good = std::fs::read_to_string(example("signer.sh")).unwrap();
    let check = |name: &str, content: &str, keys: &CustomRoot, part: &str| {
        let (script, data_dir) = (temp_dir.path().join(name), temp_dir.path().join("none"));
        std::fs::write(&script, content).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o700)).unwrap();
        let mut start = command(&["start", "--listen-addr", &free_address(), "--etcd-addr", "off"]);
        start.args(["--data-dir", path_str(&data_dir), "--ca-cert", &root.file("chain.pem")]);
        start.args(["--external-signer", path_str(&script)]);
        for name in ["signing.pem", "signing.key"] {
            start.args(["--external-signer-arg", &keys.file(name)]);
        }

        run(start, &[]).assert_fails(1, &[part]);
        assert!(!data_dir.join("node").exists());
    };
    let bent = |from: &str, to: &str| {
        assert!(good.contains(from), "{from}");
        good.replace(from, to)
    };

    check("another-issuer", &good, &stranger, "not accepted");
    check(
        "authority",
        &bent("critical, CA:false", "critical, CA:true"),
        &root,
        "it is a CA certificate",
    );
    let subject = "/CN=00000000000000aa/OU=manager/O=00000000000000aa";
    check("name", &bent("$(text text)", subject), &root, "subject");
    let usage = "clientAuth,serverAuth,codeSigning";
    check("role", &bent("$(text extended_key_usage)", usage), &root, "extendedKeyUsage");

    let names = "DNS:raft-kv,DNS:*.example";
    check("names", &bent("$(text subject_alt_names)", names), &root, "alternative name");
    let days = |days: &str| format!("-days {days} -extfile \"$work/extensions\"\n    ;;\ncross");
    check("long", &bent(&days("\"$days\""), &days("400")), &root, "expires later");
    let key = "openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 2>/dev/null | \
               openssl pkey -pubout >\"$work/public.pem\"; openssl x509 -new";
    check("key", &bent("openssl x509 -new", key), &root, "key differs");

    check("garbage", "#!/bin/sh\necho garbage\n", &root, "does not contain a PEM certificate");
    check("huge", "#!/bin/sh\nyes\n", &root, "exceeds 65536 bytes");
    check("failing", "#!/bin/sh\necho 'no, thank you' >&2\nexit 1\n", &root, "failed");
    check("hanging", "#!/bin/sh\nsleep 600\n", &root, "did not finish within 30 s");
}

#[test]
#[ignore = "needs openssl"]
fn member_serves_without_its_signer() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = custom_root(temp_dir.path(), "ca");
    let data_dir = Member::init_with(
        temp_dir.path(),
        &root.with_signer(&["--ca-cert", &root.file("chain.pem")]),
    )
    .kill();
    let one = Member::restart(&data_dir);
    one.cli(&["put", "k", "v"]).json();
    let files = temp_dir.path().join("client");
    one.cli(&["cert", "issue", "alice", "--out", path_str(&files)])
        .assert_fails(1, &["--external-signer"]);
    drop(one);
    let one = Member::start(&root.with_signer(&["start"]), &data_dir).unwrap();
    one.cli(&["cert", "issue", "alice", "--out", path_str(&files)]).json();
}

#[test]
#[ignore = "needs openssl"]
fn members_renew_after_a_change_to_an_external_key() {
    rotate_to_an_external_key("signing");
}

/// Nodes do not trust the company's root, so this cross certificate is useless to them.
#[test]
#[ignore = "needs openssl"]
fn members_learn_of_a_ca_that_only_the_companys_root_has_cross_signed() {
    let took = rotate_to_an_external_key("root");
    assert!(took >= Duration::from_secs(1), "the nodes had no time to learn of the new CA");
}

/// Rotates to a CA that the old certificate called `certifier` has cross-signed. Returns the time
/// that the rotation has taken.
fn rotate_to_an_external_key(certifier: &str) -> Duration {
    let temp_dir = tempfile::tempdir().unwrap();
    let (old, new) = (custom_root(temp_dir.path(), "old"), custom_root(temp_dir.path(), "new"));
    let file = |name: &str| old.file(name);
    let options = ["--ca-cert", &file("chain.pem"), "--ca-key", &file("signing.key")];
    let data_dir = Member::init_with(temp_dir.path(), &options).kill();
    let one = Member::start(&new.with_signer(&["start"]), &data_dir).unwrap();
    let two = one.add_member_with("two", temp_dir.path(), &new.with_signer(&[]));

    // The new signing key, certified manually by the old CA.
    let [cert, key] = ["pem", "key"].map(|kind| file(&format!("{certifier}.{kind}")));
    std::fs::write(new.dir.join("cross.conf"), "basicConstraints=critical,CA:true,pathlen:0\n")
        .unwrap();
    let cross = |days: &str| {
        let path = new.dir.join(format!("cross-{days}.pem"));
        let created = Command::new("openssl")
            .args(["x509", "-req", "-in", &new.file("signing.csr"), "-CA", &cert])
            .args(["-CAkey", &key, "-sha256", "-days", days])
            .args(["-extfile", &new.file("cross.conf"), "-out", path_str(&path)])
            .output()
            .unwrap();
        assert!(created.status.success(), "{created:?}");
        path
    };
    let chain = new.dir.join("chain.pem");
    let read = |cross: &Path| read_custom_root(&chain, None, Some(cross)).unwrap();
    let rotate = |own| CaRequest::Rotate { new: Some(own), deadline: 5, stolen: false };
    let error = trust(&one, rotate(read(&cross("367")))).unwrap_err();
    assert!(error.contains("valid for too long"), "{error}");
    let cross = cross("90");
    let digest = RootDigest::of(&read(&cross).via[0]);
    let began = Instant::now();
    let rotate = ["ca", "rotate", "--yes", "--detach", "--deadline", "5s"];
    one.cli(
        &[&rotate[..], &["--ca-cert", path_str(&chain), "--cross-cert", path_str(&cross)]].concat(),
    )
    .json();
    let last = wait_until_settled(&one, &two, |status| status.digests == [digest]);
    assert!(
        last.external
            && last.nodes.iter().all(|node| node.issuer == digest && node.error.is_empty())
    );
    check_tls_handshake(&one, &new);
    check_tls_handshake(&two, &new);
    two.cli(&["put", "k", "v"]).json();
    began.elapsed()
}
