//! `raft-kv etcd` in place of etcd: with the options and certificates of kubeadm, and `etcdctl` as
//! the client.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};

use crate::process::{
    CommandOutput, command, free_address, get, path_str, raft_kv, run, spawn, wait_for_success,
};

/// The CA that kubeadm creates for etcd, and the directory with all certificates.
struct EtcdCa {
    params: CertificateParams,
    key: KeyPair,
    folder: PathBuf,
}

fn named(common_name: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn rsa_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap()
}

impl EtcdCa {
    fn new(folder: &Path) -> Self {
        let (key, mut params) = (rsa_key(), named("etcd-ca", &[]));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        std::fs::write(folder.join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { params, key, folder: folder.to_owned() }
    }

    /// Writes the files `NAME.crt` and `NAME.key`.
    fn issue(&self, name: &str, common_name: &str, hosts: &[&str]) {
        let (key, mut params) = (rsa_key(), named(common_name, hosts));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let cert = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        std::fs::write(self.folder.join(format!("{name}.crt")), cert.pem()).unwrap();
        std::fs::write(self.folder.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    fn file(&self, name: &str) -> String {
        path_str(&self.folder.join(name)).to_owned()
    }

    /// Runs `etcdctl` as kube-apiserver connects to etcd.
    fn etcdctl(&self, addr: &str, words: &[&str]) -> CommandOutput {
        let mut command = test_kit::etcdctl().expect("etcdctl is built");
        command.args(["--endpoints", &format!("https://{addr}"), "--command-timeout=10s"]);
        for (option, name) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
            command.arg(option).arg(self.file(name));
        }
        command.args(words);
        run(command, &[])
    }
}

#[test]
fn manifest_of_kubeadm_runs_a_member_with_tools() {
    let folder = tempfile::tempdir().unwrap();
    let ca = EtcdCa::new(folder.path());
    ca.issue("server", "node1", &["node1", "localhost", "127.0.0.1"]);
    ca.issue("client", "kube-apiserver-etcd-client", &[]);
    let [clients, peers, metrics] = [(); 3].map(|()| free_address());
    let manifest = [
        format!("--advertise-client-urls=https://{clients}"),
        format!("--cert-file={}", ca.file("server.crt")),
        "--client-cert-auth=true".to_owned(),
        format!("--data-dir={}", ca.file("data")),
        "--feature-gates=InitialCorruptCheck=true".to_owned(),
        format!("--initial-advertise-peer-urls=https://{peers}"),
        format!("--initial-cluster=node1=https://{peers}"),
        format!("--key-file={}", ca.file("server.key")),
        format!("--listen-client-urls=https://{clients}"),
        format!("--listen-metrics-urls=http://{metrics}"),
        format!("--listen-peer-urls=https://{peers}"),
        "--name=node1".to_owned(),
        format!("--peer-cert-file={}", ca.file("server.crt")),
        "--peer-client-cert-auth=true".to_owned(),
        format!("--peer-key-file={}", ca.file("server.key")),
        format!("--peer-trusted-ca-file={}", ca.file("ca.crt")),
        "--snapshot-count=10000".to_owned(),
        format!("--trusted-ca-file={}", ca.file("ca.crt")),
        "--watch-progress-notify-interval=5s".to_owned(),
        "--log-format=json".to_owned(),
    ];
    let start = |mut command: Command| {
        command.args(&manifest);
        let mut running = spawn(command);
        let serving = running.next_json().unwrap();
        assert_eq!((&serving["event"], &serving["name"]), (&"serving".into(), &"node1".into()), "{serving}");
        running
    };

    let running = start(command(&["etcd"]));
    wait_for_success("the member accepts writes", || ca.etcdctl(&clients, &["put", "/registry/x", "v"]));
    // Only the cluster's own certificates can administer it.
    ca.etcdctl(&clients, &["user", "add", "x", "--no-password"]).assert_fails(1, &["needs an administrator"]);
    // The probes of the kubelet.
    for path in ["/livez", "/readyz", "/health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(get(&metrics, path).0, 200, "{path}");
    }
    running.stop().unwrap().assert_success();

    // The image has a link with the name of etcd.
    let link = folder.path().join("etcd");
    symlink(env!("CARGO_BIN_EXE_raft-kv"), &link).unwrap();
    let running = start(Command::new(link));
    let read = wait_for_success("the member serves its data again", || {
        ca.etcdctl(&clients, &["get", "/registry/x", "--print-value-only"])
    });
    assert_eq!(read.stdout.trim(), "v");
    running.stop().unwrap().assert_success();
}

#[test]
fn options_that_can_not_be_replaced_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let data_dir = folder.path().join("data");
    let with = |words: &[&str]| raft_kv(&[&["etcd", "--data-dir", path_str(&data_dir)][..], words].concat());
    with(&[]).assert_fails(2, &["can't take the place of etcd with these options", "only with TLS"]);
    with(&["--wal-dir=w", "--force-new-cluster"]).assert_fails(2, &["--wal-dir=w", "`raft-kv recover`"]);
    with(&["--unknown"]).assert_fails(2, &["etcd has no option --unknown"]);
    std::fs::create_dir_all(data_dir.join("member/wal")).unwrap();
    with(&[]).assert_fails(2, &["contains the data of etcd", "raft-kv import"]);
    let version = with(&["--version"]);
    version.assert_success();
    assert!(version.stdout.starts_with("etcd Version: 3."), "{version:?}");
    let help = with(&["--help"]);
    help.assert_success();
    assert!(help.stdout.contains("--peer-cert-file"), "{help:?}");
}
