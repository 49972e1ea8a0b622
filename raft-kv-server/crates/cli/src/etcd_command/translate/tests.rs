//! Command lines, environments and files of real etcd installations.

use super::*;

const NEW: Machine =
    Machine { has_member: false, last_addr: None, has_token: false, free_port: |_| Some(7) };
const WITH_TOKEN: Machine = Machine { has_token: true, ..NEW };
const EXISTING: Machine = Machine { has_member: true, ..NEW };

fn words(text: &str) -> EtcdOptions {
    let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
    parse_words(&words).unwrap()
}

#[track_caller]
fn check(options: &EtcdOptions, machine: Machine, expect: &str) {
    let expect: Vec<&str> = expect.split_whitespace().collect();
    assert_eq!(translate(options, machine).unwrap(), expect);
}

#[track_caller]
fn check_problems(options: &EtcdOptions, machine: Machine, expect: &[&str]) {
    let problems = translate(options, machine).unwrap_err();
    assert_eq!(problems.len(), expect.len(), "{problems:?}");
    for (problem, expect) in problems.iter().zip(expect) {
        assert!(problem.contains(expect), "{problem:?} does not contain {expect:?}");
    }
}

/// The options of `/etc/kubernetes/manifests/etcd.yaml`, as kubeadm 1.36 writes them.
const KUBEADM: &str = "
    --advertise-client-urls=https://10.0.0.1:2379
    --cert-file=/etc/kubernetes/pki/etcd/server.crt
    --client-cert-auth=true
    --data-dir=/var/lib/etcd
    --feature-gates=InitialCorruptCheck=true
    --initial-advertise-peer-urls=https://10.0.0.1:2380
    --initial-cluster=node1=https://10.0.0.1:2380
    --key-file=/etc/kubernetes/pki/etcd/server.key
    --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
    --listen-metrics-urls=http://127.0.0.1:2381
    --listen-peer-urls=https://10.0.0.1:2380
    --name=node1
    --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    --peer-client-cert-auth=true
    --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    --snapshot-count=10000
    --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    --watch-progress-notify-interval=5s";

#[test]
fn manifest_of_kubeadm_works() {
    let expect = "
        --name=node1
        --data-dir=/var/lib/etcd
        --etcd-addr=off
        --compat-listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
        --compat-listen-metrics-urls=http://127.0.0.1:2381
        --compat-advertise-client-urls=https://10.0.0.1:2379
        --listen-addr=10.0.0.1:2380
        --advertise-addr=10.0.0.1:2380
        --compat-peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        --compat-peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
        --compat-peer-key-file=/etc/kubernetes/pki/etcd/peer.key
        --etcd-cert=/etc/kubernetes/pki/etcd/server.crt
        --etcd-key=/etc/kubernetes/pki/etcd/server.key
        --client-ca=/etc/kubernetes/pki/etcd/ca.crt
        --compat-client-cert-auth=true
        --auto-compaction-retention=off
        --watch-progress-notify-interval=5s";
    check(&words(KUBEADM), NEW, expect);
    check(&words(KUBEADM), EXISTING, expect);
    let with_token = translate(&words(KUBEADM), WITH_TOKEN).unwrap();
    assert!(with_token.contains(&"--join=10.0.0.1:2380".to_owned()), "{with_token:?}");

    // Before version 1.34.
    let older = KUBEADM
        .replace(
            "--feature-gates=InitialCorruptCheck=true",
            "--experimental-initial-corrupt-check=true",
        )
        .replace("--watch-progress", "--experimental-watch-progress");
    check(&words(&older), NEW, expect);

    assert_eq!(without_effect(&words(KUBEADM)), ["feature-gates", "snapshot-count"]);
}

#[test]
fn second_control_plane_node_only_joins() {
    let second = format!(
        "{KUBEADM} --name=node2 --initial-advertise-peer-urls=https://10.0.0.2:2380 \
         --initial-cluster=node1=https://10.0.0.1:2380,node2=https://10.0.0.2:2380 \
         --initial-cluster-state=existing"
    );
    let translated = translate(&words(&second), NEW).unwrap();
    assert!(translated.contains(&"--join=10.0.0.1:2380".to_owned()), "{translated:?}");
    assert_eq!(translate(&words(&second), EXISTING).unwrap(), translated);
}

/// The environment of a pod with three replicas, as the chart of Bitnami sets it with TLS. The
/// service has the name `etcd`.
const CHART: &[(&str, &str)] = &[
    ("ETCD_NAME", "etcd-1"),
    ("ETCD_DATA_DIR", "/bitnami/etcd/data"),
    ("ETCD_ADVERTISE_CLIENT_URLS", "https://etcd-1.db.local:2379,https://db.local:2379"),
    ("ETCD_LISTEN_CLIENT_URLS", "https://0.0.0.0:2379"),
    ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "https://etcd-1.db.local:2380"),
    ("ETCD_LISTEN_PEER_URLS", "https://0.0.0.0:2380"),
    ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster-k8s"),
    ("ETCD_INITIAL_CLUSTER_STATE", "new"),
    (
        "ETCD_INITIAL_CLUSTER",
        "etcd-2=https://etcd-2.db.local:2380,etcd-1=https://etcd-1.db.local:2380,\
         etcd-0=https://etcd-0.db.local:2380,",
    ),
    ("ETCD_CERT_FILE", "/opt/bitnami/etcd/certs/client/tls.crt"),
    ("ETCD_KEY_FILE", "/opt/bitnami/etcd/certs/client/tls.key"),
    ("ETCD_CLIENT_CERT_AUTH", "true"),
    ("ETCD_TRUSTED_CA_FILE", "/opt/bitnami/etcd/certs/client/ca.crt"),
    ("ETCD_PEER_AUTO_TLS", "true"),
    ("ETCD_AUTO_COMPACTION_MODE", "revision"),
    ("ETCD_AUTO_COMPACTION_RETENTION", "1000"),
    ("ETCD_QUOTA_BACKEND_BYTES", "4294967296"),
    ("ETCD_LOG_LEVEL", "info"),
    ("ETCD_ON_K8S", "yes"),
    ("ETCD_CLUSTER_DOMAIN", "db.local"),
    ("ETCDCTL_API", "3"),
    ("ETCD_WAL_DIR", ""),
    ("ETCD_SOCKET_REUSE_PORT", "true"),
    ("ETCD_SERVICE_HOST", "10.0.0.9"),
    ("ETCD_PORT", "tcp://10.0.0.9:2379"),
    ("ETCD_PORT_2379_TCP_ADDR", "10.0.0.9"),
];

#[test]
fn environment_of_a_chart_works() {
    let variables = CHART.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let (options, unknown) = parse_environment(variables);
    assert_eq!(unknown, ["ETCD_ON_K8S", "ETCD_CLUSTER_DOMAIN"]);
    assert!(options.contains_key("socket-reuse-port"));

    let addrs = [0, 1, 2].map(|number| format!("etcd-{number}.db.local:2380"));
    let expect = format!(
        "--name=etcd-1 --data-dir=/bitnami/etcd/data --etcd-addr=off \
         --compat-listen-client-urls=https://0.0.0.0:2379 \
         --compat-advertise-client-urls=https://etcd-1.db.local:2379 --listen-addr=0.0.0.0:2380 \
         --advertise-addr={} --join={} --etcd-cert=/opt/bitnami/etcd/certs/client/tls.crt \
         --etcd-key=/opt/bitnami/etcd/certs/client/tls.key \
         --client-ca=/opt/bitnami/etcd/certs/client/ca.crt --compat-client-cert-auth=true \
         --compat-quota-backend-bytes=4294967296",
        addrs[1],
        addrs.join(",")
    );
    let translated = translate(&options, WITH_TOKEN).unwrap();
    let (last, others) = translated.split_last().unwrap();
    assert_eq!(others, expect.split(' ').collect::<Vec<_>>());
    assert_eq!(last, "--auto-compaction-retention=1000 revisions");
}

#[test]
fn configuration_file_works() {
    let file = "
name: 'one'
data-dir: /data
listen-peer-urls: https://127.0.0.1:1
listen-client-urls: https://127.0.0.1:2,https://[::1]:2
initial-cluster:
auto-compaction-retention: '8'
experimental-watch-progress-notify-interval: 5000000000
client-transport-security:
  cert-file: c
  key-file: k
  client-cert-auth: true
  trusted-ca-file: ca
  auto-tls: false
peer-transport-security:
  cert-file: p
  allowed-cn: [a, b]
log-level: debug
unknown: 1
";
    let options = parse_file(file).unwrap();
    let expect = "--name=one --data-dir=/data --etcd-addr=off \
                  --compat-listen-client-urls=https://127.0.0.1:2,https://[::1]:2 \
                  --compat-advertise-client-urls=https://127.0.0.1:2 \
                  --listen-addr=127.0.0.1:1 --advertise-addr=127.0.0.1:1 --join=127.0.0.1:1 \
                  --etcd-cert=c --etcd-key=k --client-ca=ca --compat-client-cert-auth=true \
                  --auto-compaction-retention=8h \
                  --watch-progress-notify-interval=5000000000ns --log=error,raft=debug,audit=debug";

    check(&options, Machine { has_token: true, ..EXISTING }, expect);
    check_problems(
        &options,
        NEW,
        &["--peer-trusted-ca-file is missing", "--peer-key-file is missing"],
    );
    assert_eq!(options["peer-cert-allowed-cn"], "a,b");
    assert!(parse_file("name: [").is_err());
}

#[test]
fn options_have_the_syntax_of_go() {
    let options =
        words("-name n --client-cert-auth --data-dir=d --discovery= -strict-reconfig-check");
    let expect = [
        ("client-cert-auth", "true"),
        ("data-dir", "d"),
        ("discovery", ""),
        ("name", "n"),
        ("strict-reconfig-check", "true"),
    ];
    assert_eq!(
        options,
        EtcdOptions::from(expect.map(|(name, value)| (name.to_owned(), value.to_owned())))
    );
    for wrong in ["gateway", "--nam=n", "--", "--name=n x"] {
        let words: Vec<String> = wrong.split(' ').map(str::to_owned).collect();
        parse_words(&words).unwrap_err();
    }
}

#[test]
fn numbers_have_the_forms_that_etcd_accepts() {
    let quota = |options: EtcdOptions| parse_number::<i64>(&options["quota-backend-bytes"]);
    assert_eq!(quota(words("--quota-backend-bytes -1")), Ok(-1));
    for number in ["8e9", "8_000_000_000"] {
        let options = parse_file(&format!("quota-backend-bytes: {number}")).unwrap();
        assert_eq!(quota(options), Ok(8_000_000_000));
    }
}

#[test]
fn all_problems_are_named() {
    let many = "--client-cert-auth=maybe --listen-client-urls=https://h:1,http://[::1]:1,https://[::1]:1 \
                --listen-peer-urls=http://10.0.0.1:1,http://10.0.0.2:1 --wal-dir=w --initial-cluster-state=existing";
    let expect = [
        "--wal-dir=w: the log is always stored in the data directory",
        "expected IP:PORT instead of h:1",
        "use another port",
        "on one address",
        "add the other members",
        "expected true or false",
    ];
    check_problems(&words(many), NEW, &expect);
}

#[test]
fn members_listen_for_each_other_on_one_listed_address() {
    for (listen, advertise, expect) in [
        (
            "http://127.0.0.1:1,http://10.0.0.1:1",
            "http://host:1",
            "10.0.0.1:1 --advertise-addr=host:1",
        ),
        (
            "http://10.0.0.1:1,http://10.0.0.2:1",
            "http://10.0.0.2:1",
            "10.0.0.2:1 --advertise-addr=10.0.0.2:1",
        ),
        ("http://0.0.0.0:1", "http://[fd00::1]:1", "0.0.0.0:1 --advertise-addr=[fd00::1]:1"),
        ("http://0.0.0.0:1", "http://0.0.0.0:1", "0.0.0.0:1 --advertise-addr=127.0.0.1:1"),
        ("http://localhost:0", "", "127.0.0.1:7 --advertise-addr=127.0.0.1:7"),
    ] {
        let options = words(&format!(
            "--listen-peer-urls={listen} --initial-advertise-peer-urls={advertise}"
        ));
        let settings = translate(&options, NEW).unwrap().join(" ");
        assert!(settings.contains(&format!("--listen-addr={expect} ")), "{settings}");
    }
}

#[test]
fn a_restart_needs_no_initial_options() {
    let machine = Machine { last_addr: Some("host:1"), ..EXISTING };
    let settings = translate(&words("--listen-peer-urls=http://0.0.0.0:1"), machine).unwrap();
    assert!(settings.contains(&"--advertise-addr=host:1".to_owned()), "{settings:?}");
}

#[test]
fn times_have_the_units_of_etcd() {
    let with = |option: &str| words(&format!("{KUBEADM} {option}"));
    for (option, expect) in [
        ("--auth-token-ttl=300", "--auth-token-ttl=300s"),
        ("--election-timeout=5000", "--election-timeout=5000ms"),
        ("--election-timeout=500", "--election-timeout=1000ms"),
    ] {
        let settings = translate(&with(option), NEW).unwrap();
        assert!(settings.contains(&expect.to_owned()), "{settings:?}");
    }
    check_problems(&with("--auth-token-ttl=5m"), NEW, &["expected a whole number"]);
}
