//! `raft-kv etcd` in place of etcd: with the options and certificates of its users, and `etcdctl`
//! as the client.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

use crate::process::{
    CommandOutput, Process, cli_on, cluster_of, command, free_address, get, path_str, raft_kv, run,
    spawn, wait_for_success, wait_until,
};

/// The CA that kubeadm creates for etcd, and the directory with all certificates.
struct EtcdCa {
    params: CertificateParams,
    key: KeyPair,
    dir: PathBuf,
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
    fn new(dir: &Path) -> Self {
        let (key, mut params) = (rsa_key(), named("etcd-ca", &[]));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        std::fs::write(dir.join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { params, key, dir: dir.to_owned() }
    }

    /// Writes the files `NAME.crt` and `NAME.key`.
    fn issue(&self, name: &str, common_name: &str, hosts: &[&str]) {
        let (key, mut params) = (rsa_key(), named(common_name, hosts));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let cert = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        std::fs::write(self.dir.join(format!("{name}.crt")), cert.pem()).unwrap();
        std::fs::write(self.dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    fn file(&self, name: &str) -> String {
        path_str(&self.dir.join(name)).to_owned()
    }

    /// Runs `etcdctl` as kube-apiserver connects to etcd.
    fn etcdctl(&self, addr: &str, args: &[&str]) -> CommandOutput {
        let mut command = test_kit::etcdctl().expect("etcdctl is built");
        command.args(["--endpoints", &format!("https://{addr}"), "--command-timeout=10s"]);
        for (option, name) in
            [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")]
        {
            command.arg(option).arg(self.file(name));
        }
        command.args(args);
        run(command, &[])
    }
}

/// The line that etcd prints when it serves.
pub const READY: &str = "ready to serve client requests";

/// `raft-kv etcd` with these options, in `dir`.
fn etcd_command(dir: &Path, options: &str) -> Command {
    let mut command = command(&["etcd"]);
    command.current_dir(dir).args(options.split_whitespace());
    command
}

/// Starts a member that is alone.
fn start_alone(dir: &Path, options: &str) -> Process {
    let mut running =
        spawn(etcd_command(dir, &format!("--listen-peer-urls=http://localhost:0 {options}")));
    running.next_message(READY).unwrap();
    running
}

/// Runs `etcdctl` in `dir`.
fn etcdctl(dir: &Path, args: &str) -> CommandOutput {
    etcdctl_with_input(dir, args, "")
}

fn etcdctl_with_input(dir: &Path, args: &str, input: &str) -> CommandOutput {
    let mut command = test_kit::etcdctl().expect("etcdctl is built");
    command.current_dir(dir).arg("--command-timeout=10s").args(args.split_whitespace());
    run(command, input.as_bytes())
}

#[test]
#[ignore = "needs etcd and openssl"]
fn manifest_of_kubeadm_runs_a_member() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ca = EtcdCa::new(temp_dir.path());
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
        assert_eq!(serving["event"], "serving", "{serving}");
        assert_eq!(serving["name"], "node1", "{serving}");
        running
    };

    let running = start(command(&["etcd"]));
    wait_for_success("the member accepts writes", || {
        ca.etcdctl(&clients, &["put", "/registry/x", "v"])
    });
    for job in [&["snapshot", "save", &ca.file("snapshot")][..], &["defrag"], &["user", "list"]] {
        ca.etcdctl(&clients, job).assert_success();
    }
    // The probes of the kubelet.
    for path in ["/livez", "/readyz", "/health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(get(&metrics, path).0, 200, "{path}");
    }
    running.stop().unwrap().assert_success();

    // An upgrade by kubeadm may put etcd back.
    let [client_url, peer_url] = [&clients, &peers].map(|addr| format!("http://{addr}"));
    let etcd = test_kit::etcd(
        "n",
        &temp_dir.path().join("data"),
        &client_url,
        &peer_url,
        &format!("n={peer_url}"),
    );
    run(etcd.unwrap(), &[]).assert_fails(1, &["member"]);

    // The image has a link with the name of etcd.
    let link = temp_dir.path().join("etcd");
    symlink(env!("CARGO_BIN_EXE_raft-kv"), &link).unwrap();
    let running = start(Command::new(link));
    let read = wait_for_success("the member serves its data again", || {
        ca.etcdctl(&clients, &["get", "/registry/x", "--print-value-only"])
    });
    assert_eq!(read.stdout.trim(), "v");
    running.stop().unwrap().assert_success();
}

#[test]
#[ignore = "slow"]
fn options_that_can_not_be_replaced_are_named() {
    let temp_dir = tempfile::tempdir().unwrap();
    let data_dir = temp_dir.path().join("data");
    let with =
        |args: &[&str]| raft_kv(&[&["etcd", "--data-dir", path_str(&data_dir)][..], args].concat());
    with(&["--wal-dir=w", "--auth-token=jwt"]).assert_fails(2, &["--wal-dir=w", "not JWTs"]);
    with(&["--unknown"]).assert_fails(2, &["etcd has no option --unknown"]);
    let version = with(&["--version"]);
    version.assert_success();
    assert!(version.stdout.starts_with("etcd Version: 3."), "{version:?}");
    let help = with(&["--help"]);
    help.assert_success();
    assert!(help.stdout.contains("--peer-cert-file"), "{help:?}");
}

#[test]
#[ignore = "needs etcd and openssl"]
fn a_common_name_is_a_user_only_with_client_cert_auth() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ca = EtcdCa::new(temp_dir.path());
    ca.issue("server", "node1", &["127.0.0.1"]);
    ca.issue("client", "root", &[]);
    let addr = free_address();
    let options = format!(
        "--listen-client-urls=https://{addr} --cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt \
         --tls-max-version=TLS1.2"
    );
    let mut running = start_alone(temp_dir.path(), &options);
    for args in [
        &["user", "add", "root:pw"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        ca.etcdctl(&addr, args).assert_success();
    }
    ca.etcdctl(&addr, &["get", "k"]).assert_fails(1, &["user name is empty"]);
    ca.etcdctl(&addr, &["--user=root:pw", "get", "k"]).assert_success();
    etcdctl(
        temp_dir.path(),
        &format!("--endpoints=https://{addr} --cacert=ca.crt --command-timeout=2s get k"),
    )
    .assert_fails(1, &[]);
    running.next_message("presented no certificate").unwrap();
    drop(running);

    let _running = start_alone(temp_dir.path(), &format!("{options} --client-cert-auth"));
    wait_for_success("root is known by its certificate", || ca.etcdctl(&addr, &["user", "list"]));
}

#[test]
#[ignore = "needs etcd and openssl"]
fn transports_and_limits_are_those_of_the_options() {
    let temp_dir = tempfile::tempdir().unwrap();
    let temp_dir = temp_dir.path();
    EtcdCa::new(temp_dir).issue("stranger", "root", &[]);
    let [plain, tls, pages] = [(); 3].map(|()| free_address());
    let options = format!(
        "--listen-client-urls=http://{plain},https://{tls},unix://a:1,unixs://b:1 --auto-tls \
         --listen-client-http-urls=http://{pages} --enable-grpc-gateway=false \
         --quota-backend-bytes=17179869184 --max-txn-ops=200 --max-request-bytes=10000"
    );
    let _running = start_alone(temp_dir, &options);
    let unverified = "--insecure-transport=false --insecure-skip-tls-verify";
    for endpoint in [
        format!("http://{plain}"),
        format!("https://{tls} {unverified}"),
        format!("https://{tls} {unverified} --cert=stranger.crt --key=stranger.key"),
        "unix://a:1".to_owned(),
        format!("unixs://b:1 {unverified}"),
    ] {
        etcdctl(temp_dir, &format!("--endpoints={endpoint} put k v")).assert_success();
    }
    assert_eq!(get(&pages, "/version").0, 200);
    assert_eq!(get(&pages, "/v3/kv/range").0, 404);
    etcdctl(temp_dir, &format!("--endpoints={pages} put k v")).assert_fails(1, &["404"]);

    wait_until("the quota is set", || {
        etcdctl(temp_dir, &format!("--endpoints={plain} endpoint status -w json"))
            .stdout
            .contains("17179869184")
    });
    let txn = |ops: usize| {
        let puts: String = (0..ops).map(|key| format!("put {key} v\n")).collect();
        etcdctl_with_input(temp_dir, &format!("--endpoints={plain} txn"), &format!("\n{puts}\n\n"))
    };
    txn(200).assert_success();
    txn(201).assert_fails(1, &["too many operations"]);
    etcdctl(temp_dir, &format!("--endpoints={plain} put k {}", "v".repeat(10_000)))
        .assert_fails(1, &["too large"]);
}

#[test]
fn force_new_cluster_continues_with_one_member() {
    let (temp_dir, mut members) = cluster_of(2);
    members[0].put("key", "value");
    let data_dir = members.remove(0).kill();
    drop(members);
    let options =
        format!("--name=one --data-dir={} --listen-client-urls=unix://a:1", path_str(&data_dir));
    let _running = start_alone(temp_dir.path(), &format!("{options} --force-new-cluster"));
    assert!(
        wait_for_success("it has a quorum", || cli_on(&data_dir, &["get", "key"]))
            .stdout
            .contains("key")
    );
}

#[test]
#[ignore = "needs etcd and openssl"]
fn a_ca_of_version_1_works_and_such_a_client_learns_the_cure() {
    let temp_dir = tempfile::tempdir().unwrap();
    let temp_dir = temp_dir.path();
    let certificates = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd/version-1");
    crate::process::copy(&certificates, &temp_dir.join("tls"));
    let addr = free_address();
    let options =
        format!("--listen-client-urls=https://{addr} --auto-tls --trusted-ca-file=tls/ca.crt");
    let mut running = start_alone(temp_dir, &options);
    let put = format!(
        "--endpoints=https://{addr} --insecure-skip-tls-verify --key=tls/client.key put k v"
    );
    etcdctl(temp_dir, &format!("{put} --cert=tls/v3.crt")).assert_success();
    etcdctl(temp_dir, &format!("{put} --cert=tls/v1.crt --command-timeout=2s"))
        .assert_fails(1, &[]);
    running.next_message("-extfile").unwrap();
    let options = format!("{options} --cert-file=tls/v1.crt --key-file=tls/client.key");
    run(etcd_command(temp_dir, &options), &[]).assert_fails(2, &["version 1", "-extfile"]);
}

/// Starts `server` with a configuration in a network of its own, and returns the sockets that it
/// listens on.
fn listening(server: &str, configuration: &Path, certificates: &Path) -> Vec<String> {
    let temp_dir = tempfile::tempdir().unwrap();
    symlink(certificates, temp_dir.path().join("tls")).unwrap();

    let start = match configuration.extension().unwrap().to_str().unwrap() {
        "yaml" => format!("exec {server} --config-file $0"),
        "env" => format!("set -a; . $0; exec {server}"),
        _ => format!("exec {server} $(cat $0)"),
    };
    let script = format!("ip link set lo up; ip addr add 10.0.0.1/32 dev lo; {start}");
    let mut command = Command::new("unshare");
    command.current_dir(temp_dir.path()).args(["--net", "sh", "-efc", &script]).arg(configuration);
    let mut running = spawn(command);
    running.next_message(READY).unwrap_or_else(|why| panic!("{}: {why}", configuration.display()));

    let mut list = Command::new("nsenter");
    list.args(["--net", "--target", &running.id().to_string(), "ss", "-Hltun"]);
    let listed = run(list, &[]).success().unwrap();
    let mut sockets: Vec<String> =
        listed.lines().map(|line| line.split_whitespace().nth(4).unwrap().to_owned()).collect();
    sockets.sort();
    sockets
}

#[test]
#[ignore = "needs etcd and openssl"]
fn real_configurations_listen_where_etcd_does() {
    let certificates = tempfile::tempdir().unwrap();
    EtcdCa::new(certificates.path()).issue(
        "server",
        "node1",
        &["localhost", "127.0.0.1", "10.0.0.1"],
    );

    let etcd = test_kit::etcd("", Path::new(""), "", "", "").unwrap();
    let etcd = etcd.get_program().to_str().unwrap();
    let ours = format!("{} etcd", env!("CARGO_BIN_EXE_raft-kv"));

    let files = crate::process::files_below(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd/configurations"),
    );
    assert_eq!(files.len(), 9);

    for file in files {
        let mut expect = listening(etcd, &file, certificates.path());
        // A member has one socket for the others.
        if expect.contains(&"10.0.0.1:2380".to_owned()) {
            expect.retain(|socket| socket != "127.0.0.1:2380");
        }
        assert_eq!(listening(&ours, &file, certificates.path()), expect, "{}", file.display());
    }
}

#[test]
#[ignore = "needs etcd and openssl"]
fn a_control_plane_node_joins_as_kubeadm_adds_it() {
    let temp_dir = tempfile::tempdir().unwrap();
    let temp_dir = temp_dir.path();
    let ca = EtcdCa::new(temp_dir);
    ca.issue("peer", "node", &["127.0.0.1"]);
    ca.issue("client", "client", &[]);
    let [one, two] = [(); 2].map(|()| format!("https://{}", free_address()));
    let start = |name: &str, url: &str, cert: &str, more: &str| {
        let options = format!(
            "--name={name} --listen-client-urls=unix://{name}:1 --listen-peer-urls={url} \
             --peer-cert-file={cert}.crt --peer-key-file={cert}.key --peer-trusted-ca-file=ca.crt \
             --peer-cert-allowed-cn=node {more}"
        );
        spawn(etcd_command(temp_dir, &options))
    };
    let mut first = start("one", &one, "peer", "");
    first.next_message(READY).unwrap();
    let existing =
        format!("--initial-cluster=one={one},two={two} --initial-cluster-state=existing");
    start("two", &two, "peer", &existing).next_message("run `etcdctl member add`").unwrap();

    let output = etcdctl(
        temp_dir,
        &format!("--endpoints=unix://one:1 member add two --learner --peer-urls={two} -w json"),
    );
    let id = output.json()["member"]["ID"].as_u64().unwrap();
    start("two", &two, "client", &existing)
        .next_message("has no name of --peer-cert-allowed-cn")
        .unwrap();
    let mut second = start("two", &two, "peer", &existing);
    second.next_message(READY).unwrap();
    wait_for_success("it is promoted", || {
        etcdctl(temp_dir, &format!("--endpoints=unix://one:1 member promote {id:x}"))
    });
    wait_for_success("it serves", || etcdctl(temp_dir, "--endpoints=unix://two:1 put k v"));
}

#[test]
#[ignore = "slow"]
fn the_history_is_limited_to_the_quota() {
    let (temp_dir, client) = (tempfile::tempdir().unwrap(), free_address());
    let options = format!(
        "--data-dir=data --listen-client-urls=http://{client} \
         --advertise-client-urls=http://{client} --quota-backend-bytes=16777216"
    );
    let _running = start_alone(temp_dir.path(), &options);

    wait_until("the limit is set", || {
        let history = cli_on(&temp_dir.path().join("data"), &["quota", "history"]).json();
        history["max_bytes"] == 16 << 20
    });
}
