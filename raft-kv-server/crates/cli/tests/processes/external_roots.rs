//! Custom root certificates with real processes: the examples of `docs/src/operate/external-ca.md`
//! exactly as documented, and signers that fail or return wrong certificates.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use raft_kv::{CaStatus, Client, credentials_of, read_custom_root};
use raft_kv_formats::messages::{Request, Response};
use raft_kv_net::pki::{RootDigest, Sha256Digest, certificate_validity};
use raft_kv_types::time::to_seconds;
use raft_kv_types::{CaRequest, CaResponse};

use crate::process::{self, CommandOutput, Member, free_address, path_str, raft_kv, token_file};

pub fn example(name: &str) -> String {
    format!("{}/../../../docs/examples/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Creates a root and an intermediate certificate in a directory with the example script.
pub fn custom_root(folder: &Path) -> PathBuf {
    std::fs::create_dir_all(folder).unwrap();
    let made = Command::new(example("own-root.sh")).arg(folder).output().expect("the example runs");
    assert!(made.status.success(), "{made:?}");
    folder.to_owned()
}

/// Delays the cross certification of a root until the next second. The certificate is then valid
/// only from a later second than that of the request.
const DELAYED_CROSS_SIGNING: &str = r#"request=$(cat); case $request in *'"kind":"cross"'*) sleep 1.1;; esac; printf '%s\n' "$request" | "$0" "$@""#;

/// The options that configure the example's signer for a member, with the key in `folder`.
fn signer_options(folder: &Path) -> Vec<String> {
    let mut words = vec!["--external-signer".to_owned(), "/bin/sh".to_owned()];
    for word in ["-c".to_owned(), DELAYED_CROSS_SIGNING.to_owned(), example("signer.sh")] {
        words.extend(["--external-signer-arg".to_owned(), word]);
    }
    for file in ["signing.pem", "signing.key"] {
        words.extend(["--external-signer-arg".to_owned(), path_str(&folder.join(file)).to_owned()]);
    }
    words
}

fn init_with(folder: &Path, more: &[String]) -> Result<Member, CommandOutput> {
    let listen = free_address();
    let mut words = vec!["start", "--name", "one", "--listen-addr", &listen, "--etcd-addr", "127.0.0.1:0"];
    words.extend(more.iter().map(String::as_str));
    Member::start(&words, &folder.join("one"))
}

fn join_with(by: &Member, name: &str, folder: &Path, more: &[String]) -> Result<Member, CommandOutput> {
    let (token, listen) = (token_file(folder, &by.token()), free_address());
    let mut words = vec!["start", "--name", name, "--listen-addr", &listen, "--etcd-addr", "127.0.0.1:0"];
    words.extend(more.iter().map(String::as_str));
    words.extend(["--token-file", &token, "--join", &by.addr]);
    Member::start(&words, &folder.join(name))
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(process::LIMIT, work).await.expect("in time") })
}

fn trust(member: &Member, call: CaRequest) -> Result<CaResponse, String> {
    block_on(async {
        let (credentials, addr) = credentials_of(&member.data_dir).map_err(|error| error.to_string())?;
        let client = Client::connect(&[addr], credentials).await.map_err(|error| error.to_string())?;
        let client = client.with_timeout(Duration::from_secs(40));
        match client.call(Request::Trust(call)).await {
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

/// Completes a TLS handshake with the client listener as `etcdctl` does: the client trusts only the
/// root.
fn check_tls_handshake(member: &Member, root: &Path) {
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
    let (credentials, _) = credentials_of(&member.data_dir).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(read_custom_root(root, None, None).unwrap().root.to_vec().into()).unwrap();
    let chain = credentials.chain.into_iter().map(CertificateDer::from).collect();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(credentials.key));
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .unwrap();
    let addr = member.etcd_url.strip_prefix("https://").unwrap().to_owned();
    block_on(async {
        let socket = tokio::net::TcpStream::connect(&addr).await.unwrap();
        let name = rustls::pki_types::ServerName::try_from("127.0.0.1").unwrap();
        tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, socket).await.unwrap();
    });
}

#[test]
fn cluster_with_custom_root_and_internal_key_with_tools() {
    let folder = tempfile::tempdir().unwrap();
    let root = custom_root(&folder.path().join("ca"));
    let file = |name: &str| path_str(&root.join(name)).to_owned();
    let words = ["--ca-cert".into(), file("chain.pem"), "--ca-key".into(), file("signing.key")];
    let one = init_with(folder.path(), &words).unwrap_or_else(|ended| panic!("{ended:?}"));
    let two = join_with(&one, "two", folder.path(), &[]).unwrap_or_else(|ended| panic!("{ended:?}"));
    one.cli(&["put", "k", "v"]).json();
    check_tls_handshake(&one, &root.join("root.pem"));
    check_tls_handshake(&two, &root.join("root.pem"));
    let shown = status(&one).unwrap();
    let own = read_custom_root(&root.join("root.pem"), None, None).unwrap();
    assert_eq!((shown.digests.as_slice(), shown.external), (&[RootDigest::of(&own.root)][..], false));
    // The intermediate expires before the root.
    let chain = read_custom_root(&root.join("chain.pem"), None, None).unwrap();
    let expires = certificate_validity(&chain.via[0]).unwrap().1;
    assert_eq!(shown.expires, expires);
    let metric = format!("raft_kv_ca_expiry_timestamp_seconds {}\n", to_seconds(expires));
    assert!(one.metrics().contains(&metric), "no {metric}");
    // OpenSSL accepts the certificate chain too.
    let cert = two.data_dir.join("cert/cert.pem");
    let verified = Command::new("openssl")
        .args(["verify", "-CAfile", &file("root.pem"), "-untrusted", path_str(&cert), path_str(&cert)])
        .output()
        .unwrap();
    assert!(verified.status.success(), "{verified:?}");
}

#[test]
fn cluster_with_external_key_changes_its_root_with_tools() {
    let folder = tempfile::tempdir().unwrap();
    let root = custom_root(&folder.path().join("ca"));
    let chain = path_str(&root.join("chain.pem")).to_owned();
    let words = [vec!["--ca-cert".to_owned(), chain], signer_options(&root)].concat();
    let one = init_with(folder.path(), &words).unwrap_or_else(|ended| panic!("{ended:?}"));
    let two = join_with(&one, "two", folder.path(), &signer_options(&root))
        .unwrap_or_else(|ended| panic!("{ended:?}"));
    check_tls_handshake(&two, &root.join("root.pem"));
    assert!(status(&one).unwrap().external);
    // Client certificates work as well. The cluster decides what is signed, the external signer
    // whether it signs.
    let files = folder.path().join("client");
    one.cli(&["cert", "issue", "alice", "--out", path_str(&files)]).json();

    // No member stores the signing key.
    let key = std::fs::read_to_string(root.join("signing.key")).unwrap();
    let key = key.lines().nth(2).unwrap().to_owned();
    for member in [&one, &two] {
        let found = Command::new("grep").args(["-rqa", &key, path_str(&member.data_dir)]).status().unwrap();
        assert!(!found.success());
    }

    // Replaces the root by one that the cluster generates. The external signer certifies it, and
    // the members renew their certificates under it.
    let wait_until_settled = |settled: &dyn Fn(&CaStatus) -> bool| {
        let mut last = None;
        let deadline = std::time::Instant::now() + process::LIMIT / 2;
        while !last.as_ref().is_some_and(|it: &CaStatus| it.rotation.is_none() && settled(it)) {
            assert!(std::time::Instant::now() < deadline, "the rotation does not complete: {last:?}");
            // Querying both members presents the newest certificate of each to a listener.
            last = status(&two).or(last);
            last = status(&one).or(last);
        }
    };
    // The client does not renew its certificate. The rotation waits for it only until the deadline.
    let rotate = |new| CaRequest::Rotate { new, deadline: 5, stolen: false };
    let old = status(&one).unwrap().digests;
    trust(&one, rotate(None)).unwrap();
    wait_until_settled(&|it| it.digests != old && !it.external);

    // A custom root with an external key needs a cross certificate.
    let next = read_custom_root(&root.join("chain.pem"), None, None).unwrap();
    let refused = trust(&one, rotate(Some(next))).unwrap_err();
    assert!(refused.contains("cross certificate"), "{refused}");

    // A custom root whose key is stored in the cluster: the members renew under it on their own.
    let other = custom_root(&folder.path().join("other"));
    let mine = read_custom_root(&other.join("chain.pem"), Some(&other.join("signing.key")), None).unwrap();
    let digest = RootDigest::of(&mine.root);
    trust(&two, rotate(Some(mine.clone()))).unwrap();
    wait_until_settled(&|it| it.digests == [digest]);
    check_tls_handshake(&one, &other.join("root.pem"));
    check_tls_handshake(&two, &other.join("root.pem"));
    // The same root is rejected the second time, because it is already trusted.
    let refused = trust(&one, rotate(Some(mine))).unwrap_err();
    assert!(refused.contains("key"), "{refused}");
    one.cli(&["put", "k", "v"]).json();
}

#[test]
fn invalid_roots_are_rejected_with_tools() {
    let folder = tempfile::tempdir().unwrap();
    let root = custom_root(&folder.path().join("ca"));
    let file = |name: &str| path_str(&root.join(name)).to_owned();
    let init = |words: &[&str]| {
        let data_dir = folder.path().join("none");
        raft_kv(
            &[&["start", "--data-dir", path_str(&data_dir), "--listen-addr", "127.0.0.1:0"], words].concat(),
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
        "{}/../../../raft-kv/crates/net/src/pki/custom_root/roots/sha1.pem",
        env!("CARGO_MANIFEST_DIR")
    );
    init(&["--ca-cert", &weak, "--external-signer", "/bin/true"]).assert_fails(1, &["weak or unknown"]);
    init(&["--external-signer", "/bin/true"]).assert_fails(1, &["--ca-cert"]);
    assert!(!folder.path().join("none/node").exists());
}

#[test]
fn faulty_signers_are_rejected_with_tools() {
    let folder = tempfile::tempdir().unwrap();
    let root = custom_root(&folder.path().join("ca"));
    let stranger = custom_root(&folder.path().join("stranger"));
    let good = std::fs::read_to_string(example("signer.sh")).unwrap();
    let script = |name: &str, content: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
        path
    };
    let check = |name: &str, content: &str, keys: &Path, part: &str| {
        let path = script(name, content);
        let (chain, cert) = (root.join("chain.pem"), keys.join("signing.pem"));
        let key = keys.join("signing.key");
        let data_dir = folder.path().join("none");
        let ended = raft_kv(&[
            "start",
            "--data-dir",
            path_str(&data_dir),
            "--listen-addr",
            "127.0.0.1:0",
            "--etcd-addr",
            "off",
            "--ca-cert",
            path_str(&chain),
            "--external-signer",
            path_str(&path),
            "--external-signer-arg",
            path_str(&cert),
            "--external-signer-arg",
            path_str(&key),
        ]);
        ended.assert_fails(1, &[part]);
        assert!(!data_dir.join("node").exists());
    };
    let bent = |from: &str, to: &str| {
        assert!(good.contains(from), "{from}");
        good.replace(from, to)
    };
    check("another-issuer", &good, &stranger, "not accepted");
    check("authority", &bent("critical, CA:false", "critical, CA:true"), &root, "it is a CA certificate");
    check(
        "name",
        &bent("$(text text)", "/CN=00000000000000aa/OU=manager/O=00000000000000aa"),
        &root,
        "subject",
    );
    check(
        "role",
        &bent("$(text extended_key_usage)", "clientAuth,serverAuth,codeSigning"),
        &root,
        "extendedKeyUsage",
    );
    check(
        "names",
        &bent("$(text subject_alt_names)", "DNS:raft-kv,DNS:*.example"),
        &root,
        "alternative name",
    );
    check(
        "long",
        &bent(
            "-days \"$days\" -extfile \"$work/extensions\"\n    ;;\ncross",
            "-days 400 -extfile \"$work/extensions\"\n    ;;\ncross",
        ),
        &root,
        "expires later",
    );
    let key = "openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 2>/dev/null | openssl pkey -pubout >\"$work/public.pem\"; openssl x509 -new";
    check("key", &bent("openssl x509 -new", key), &root, "key differs");
    check("garbage", "#!/bin/sh\necho garbage\n", &root, "does not contain a PEM certificate");
    check("huge", "#!/bin/sh\nyes\n", &root, "exceeds 65536 bytes");
    check("failing", "#!/bin/sh\necho 'no, thank you' >&2\nexit 1\n", &root, "failed");
    check("hanging", "#!/bin/sh\nsleep 600\n", &root, "did not finish within 30 s");
}

#[test]
fn member_serves_without_its_signer_with_tools() {
    let folder = tempfile::tempdir().unwrap();
    let root = custom_root(&folder.path().join("ca"));
    let words =
        [vec!["--ca-cert".to_owned(), path_str(&root.join("chain.pem")).to_owned()], signer_options(&root)];
    let mut one = init_with(folder.path(), &words.concat()).unwrap_or_else(|ended| panic!("{ended:?}"));
    let data_dir = one.data_dir.clone();
    one.running.kill();
    drop(one);
    let one = Member::restart(&data_dir);
    one.cli(&["put", "k", "v"]).json();
    let files = folder.path().join("client");
    one.cli(&["cert", "issue", "alice", "--out", path_str(&files)]).assert_fails(1, &["--external-signer"]);
    drop(one);
    let words = signer_options(&root);
    let words: Vec<&str> = std::iter::once("start").chain(words.iter().map(String::as_str)).collect();
    let one = Member::start(&words, &data_dir).unwrap_or_else(|ended| panic!("{ended:?}"));
    one.cli(&["cert", "issue", "alice", "--out", path_str(&files)]).json();
}

#[test]
fn members_renew_after_a_change_to_an_external_key_with_tools() {
    let folder = tempfile::tempdir().unwrap();
    let (old, new) = (custom_root(&folder.path().join("old")), custom_root(&folder.path().join("new")));
    let file = |name: &str| path_str(&old.join(name)).to_owned();
    let words = ["--ca-cert".into(), file("chain.pem"), "--ca-key".into(), file("signing.key")];
    let mut one = init_with(folder.path(), &words).unwrap_or_else(|ended| panic!("{ended:?}"));
    let data_dir = one.data_dir.clone();
    one.running.kill();
    let signer = signer_options(&new);
    let words: Vec<&str> = std::iter::once("start").chain(signer.iter().map(String::as_str)).collect();
    let one = Member::start(&words, &data_dir).unwrap_or_else(|ended| panic!("{ended:?}"));
    let two = join_with(&one, "two", folder.path(), &signer).unwrap_or_else(|ended| panic!("{ended:?}"));

    // The new signing key, certified manually by the active one.
    std::fs::write(new.join("cross.conf"), "basicConstraints=critical,CA:true,pathlen:0\n").unwrap();
    let cross = |days: &str| {
        let path = new.join(format!("cross-{days}.pem"));
        let made = Command::new("openssl")
            .args(["x509", "-req", "-in", path_str(&new.join("signing.csr")), "-CA", &file("signing.pem")])
            .args(["-CAkey", &file("signing.key"), "-sha256", "-days", days])
            .args(["-extfile", path_str(&new.join("cross.conf")), "-out", path_str(&path)])
            .output()
            .unwrap();
        assert!(made.status.success(), "{made:?}");
        path
    };
    let chain = new.join("chain.pem");
    let read = |cross: &Path| read_custom_root(&chain, None, Some(cross)).unwrap();
    let rotate = |own| CaRequest::Rotate { new: Some(own), deadline: 5, stolen: false };
    let refused = trust(&one, rotate(read(&cross("367")))).unwrap_err();
    assert!(refused.contains("valid for too long"), "{refused}");
    let cross = cross("90");
    let digest = RootDigest::of(&read(&cross).root);
    let words = [
        "ca",
        "rotate",
        "--yes",
        "--detach",
        "--deadline",
        "5s",
        "--ca-cert",
        path_str(&chain),
        "--cross-cert",
    ];
    one.cli(&[&words[..], &[path_str(&cross)]].concat()).json();
    let deadline = std::time::Instant::now() + process::LIMIT / 2;
    let mut last = None;
    while !last.as_ref().is_some_and(|it: &CaStatus| it.rotation.is_none() && it.digests == [digest]) {
        assert!(std::time::Instant::now() < deadline, "the rotation does not complete: {last:?}");
        last = status(&two).or(last);
        last = status(&one).or(last);
    }
    let last = last.unwrap();
    assert!(last.external && last.nodes.iter().all(|node| node.issuer == digest && node.error.is_empty()));
    check_tls_handshake(&one, &new.join("root.pem"));
    check_tls_handshake(&two, &new.join("root.pem"));
}
