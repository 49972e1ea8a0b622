//! Certificates that must be rejected: expired ones, those of another cluster, and invalid files.

use std::path::Path;
use std::time::{Duration, SystemTime};

use raft_kv::certificates::write_credentials;
use raft_kv::{ClusterId, NodeId, Role};
use raft_kv_pki::{RootKey, Subject};

use crate::client_files::ClientFiles;
use crate::process::{CommandOutput, Member, raft_kv};

fn cli(dir: &Path, endpoint: &str) -> CommandOutput {
    let file = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let (cacert, cert, key) = (file("cacert.pem"), file("cert.pem"), file("key.pem"));
    let at =
        ["--json", "--endpoints", endpoint, "--cacert", &cacert, "--cert", &cert, "--key", &key];
    raft_kv(&[&["put", "k", "changed"], &at[..]].concat())
}

#[test]
#[ignore = "slow"]
fn invalid_certificates_are_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ours = Member::init(&temp_dir.path().join("ours"));
    ours.cli(&["put", "k", "kept"]).json();
    let before = ours.revision();
    let ClientFiles(good) = ClientFiles::issue(&ours, "tester", temp_dir.path(), &[]);

    // Expired: issued a year ago for one day.
    let expired = temp_dir.path().join("expired");
    std::fs::create_dir(&expired).unwrap();
    let then = SystemTime::now() - Duration::from_secs(365 * 24 * 3600);
    let cluster: ClusterId = ours.cluster.parse().unwrap();
    let (role, name) = (Role::Client, String::from("tester"));
    let subject = Subject { cluster, node: NodeId(7), role, name, hosts: vec![] };
    let day = Duration::from_secs(24 * 3600);
    let credentials =
        RootKey::generate(cluster, then).issue_credentials(&subject, then, day).unwrap();
    write_credentials(&expired, &credentials).unwrap();
    cli(&expired, &ours.addr).assert_fails(1, &["certificate", "expired"]);

    // A certificate of another cluster.
    let theirs = Member::init(&temp_dir.path().join("theirs"));
    let ClientFiles(foreign) =
        ClientFiles::issue(&theirs, "tester", &temp_dir.path().join("theirs"), &[]);
    let output = cli(&foreign, &ours.addr);
    assert!(matches!(output.code, Some(1 | 3)), "{output:?}");
    assert!(output.stderr.contains("certificate") || output.stderr.contains("root"), "{output:?}");

    // A key that belongs to another certificate, a file that is not a certificate, and a missing
    // file.
    let mixed = temp_dir.path().join("mixed");
    std::fs::create_dir(&mixed).unwrap();
    for (from, name) in [(&good, "cacert.pem"), (&good, "cert.pem"), (&foreign, "key.pem")] {
        std::fs::copy(from.join(name), mixed.join(name)).unwrap();
    }
    cli(&mixed, &ours.addr).assert_fails(1, &["the private key belongs to another certificate"]);
    std::fs::write(mixed.join("cert.pem"), "not a certificate").unwrap();
    cli(&mixed, &ours.addr).assert_fails(1, &["cert"]);
    std::fs::remove_file(mixed.join("cert.pem")).unwrap();
    cli(&mixed, &ours.addr).assert_fails(1, &["cert.pem"]);

    assert_eq!(ours.revision(), before, "an invalid certificate changed data");
    cli(&good, &ours.addr).json();
}
