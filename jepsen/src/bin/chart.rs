//! `chart`: tests the Helm chart. It runs in the directory of the repository. The last line of the
//! output has the number of passed and failed tests, which `xtask` reads.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Parser, ValueEnum};
use parking_lot::Mutex;
use raft_kv::Client;
use raft_kv::backups::BackupKey;
use raft_kv_jepsen::kubernetes::{Chart, Kubernetes, documented, find};
use raft_kv_jepsen::network;
use serde_json::{Value, json};
use test_kit::{LIMIT, await_voters, catch_interrupts, etcdctl, tail, wait_for};
use tokio::runtime::Runtime;

/// The page with the manifests for applications.
const MANIFESTS_PAGE: &str = "docs/src/get-started/kubernetes.md";
/// The pause between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// A change to the cluster, which returns once the cluster's pods are ready.
type Change<'a> = &'a dyn Fn(&mut Kubernetes) -> Result<(), String>;

/// Tests the Helm chart
#[derive(Parser, Debug)]
struct Args {
    /// The raft-kv binary
    #[arg(long, value_name = "PATH")]
    bin: PathBuf,
    /// What to test
    test: Test,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Test {
    /// The rendered objects, and the manifests in the documentation
    Manifests,
    /// The pods, run as processes with a network namespace each
    Pods,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let result = match args.test {
        Test::Manifests => check_manifests(),
        Test::Pods => run_pods(&args.bin),
    };
    match result {
        Ok(()) => {
            println!("test result: ok. 1 passed; 0 failed; 0 ignored");
            ExitCode::SUCCESS
        }
        Err(why) => {
            println!("FAILED  {why}\ntest result: FAILED. 0 passed; 1 failed; 0 ignored");
            ExitCode::FAILURE
        }
    }
}

fn read_manifests() -> Result<String, String> {
    fs::read_to_string(MANIFESTS_PAGE)
        .map(|page| documented(&page))
        .map_err(|error| format!("{MANIFESTS_PAGE}: {error}"))
}

fn secret(name: &str, key: &str, content: &str) -> Value {
    json!({ "kind": "Secret", "metadata": { "name": name }, "data": { key: STANDARD.encode(content) } })
}

fn check_manifests() -> Result<(), String> {
    let chart = Chart::new(Path::new("."))?;
    let usual = chart.render(&json!({}), &[], &read_manifests()?)?;

    let (all, image) = (Value::from(usual.as_slice()).to_string(), "localhost/raft-kv:");
    let current = format!("{image}{}\"", env!("CARGO_PKG_VERSION"));
    if all.matches(image).count() != all.matches(&current).count() {
        return Err(format!("Chart.yaml or {MANIFESTS_PAGE} has another version than raft-kv"));
    }

    if !find(&usual, "StatefulSet", None)?["spec"]["persistentVolumeClaimRetentionPolicy"].is_null()
    {
        return Err("`kubectl scale --replicas=0` would delete the data".to_owned());
    }

    let values = json!({
        "replicaCount": 5,
        "image": { "repository": "example/raft-kv", "tag": "next", "pullPolicy": "Always" },
        "imagePullSecrets": [{ "name": "registry" }],
        "tokenSecret": "my-token",
        "settings": { "log": "debug", "snapshot-rate": "50MiB", "metrics-addr": "[::]:2381" },
        "secrets": { "unlock": "my-key" },
        "certificateSecret": "my-certificate",
        "storage": { "size": "1Ti", "storageClassName": "fast" },
        "backup": { "keySecret": "my-key", "keep": "7d", "size": "1Ti", "storageClassName": "slow" },
        "service": { "type": "LoadBalancer", "annotations": { "a": "b" } },
        "nodeSelector": { "disk": "ssd" },
        "tolerations": [{ "operator": "Exists" }],
        "priorityClassName": "high",
        "podAnnotations": { "a": "b" },
        "networkPolicy": { "enabled": true },
        "monitoring": { "serviceMonitor": true, "rules": true, "labels": { "release": "prometheus" } },
    });

    let objects = chart.render(&values, &[], "")?;
    if find(&objects, "PrometheusRule", None)?["spec"]["groups"]
        .as_array()
        .is_none_or(Vec::is_empty)
    {
        return Err("the chart has no alerts".to_owned());
    }

    // An archive in object storage needs no volume.
    let backup = json!({
        "keySecret": "my-key", "url": "s3://backups/a", "environmentSecret": "s3", "caConfigMap": "ca",
    });
    let in_storage = chart.render(&json!({ "backup": backup }), &[], "")?;
    let archiver = find(&in_storage, "Deployment", None)?.to_string();
    if !archiver.contains("s3://backups/a/data") || archiver.contains("persistentVolumeClaim") {
        return Err(format!("the archiver does not write to object storage: {archiver}"));
    }

    // Scaling down must render the job that removes members.
    find(&chart.render(&json!({ "replicaCount": 1 }), &objects, "")?, "Job", None)?;

    for wrong in [
        json!({ "replicas": 5 }),
        json!({ "settings": { "join": "a:1" } }),
        json!({ "settings": { "name": "a" } }),
        json!({ "settings": { "scrub-rate": 1_000_000 } }),
        // The Pod Security Standard "restricted" forbids it.
        json!({ "podSecurityContext": { "runAsNonRoot": false } }),
    ] {
        if chart.render(&wrong, &[], "").is_ok() {
            return Err(format!("the chart accepts {wrong}"));
        }
    }
    Ok(())
}

fn run_pods(binary: &Path) -> Result<(), String> {
    // The builds need the machine's network.
    let chart = Chart::new(Path::new("."))?;
    etcdctl()?;
    network::enter(true)?;
    catch_interrupts()?;

    let dir = std::env::temp_dir().join(format!("chart-{}", std::process::id()));
    let result = Kubernetes::new(binary, &dir).and_then(|mut kubernetes| {
        let result = run_cluster(&mut kubernetes, &chart);
        if result.is_err() {
            for name in kubernetes.pods() {
                eprintln!("{name}{}", tail(&dir.join(format!("{name}.log"))));
            }
        }
        result
    });
    let _ = fs::remove_dir_all(&dir);
    result
}

/// Installs the chart and an application, changes the cluster while the application writes, and
/// restores a backup.
fn run_cluster(kubernetes: &mut Kubernetes, chart: &Chart) -> Result<(), String> {
    let began = Instant::now();
    let report_step = |what: &str| eprintln!("{:5.1} s  {what}", began.elapsed().as_secs_f64());
    kubernetes.create(secret("raft-kv-backup", "key", &BackupKey::generate().to_text()));
    let backup = json!({ "keySecret": "raft-kv-backup" });
    kubernetes.upgrade(chart, &json!({ "backup": backup }))?;
    await_members(kubernetes, 3)?;
    report_step("three members have formed a cluster");

    let token =
        kubernetes.exec("raft-kv-0", &["token", "create", "client", "--expires", "never"])?;
    kubernetes.create(secret("raft-kv-client", "token", &token.success()?));
    let manifests = chart.render(&json!({}), &[], &read_manifests()?)?;
    kubernetes.run_pod("myapp", find(&manifests, "Pod", Some("myapp"))?)?;
    let writer = Writer::start(&kubernetes.volume_path("myapp", "certificate").join("files"))?;
    report_step("the application has a certificate and has written a key with etcdctl");

    let members = |count: u64| json!({ "replicaCount": count, "settings": { "log": "info" }, "backup": backup });
    let changes: [(&str, usize, Change<'_>); 6] = [
        ("a new setting has restarted one member after the other", 3, &|cluster| {
            cluster.upgrade(chart, &members(3))
        }),
        ("the first member has lost its volume", 3, &|cluster| cluster.replace_volume("raft-kv-0")),
        ("all machines have restarted at the same time", 3, &Kubernetes::restart_machines),
        ("two members were added", 5, &|cluster| cluster.upgrade(chart, &members(5))),
        ("two members were removed", 3, &|cluster| cluster.upgrade(chart, &members(3))),
        ("two members were added again", 5, &|cluster| {
            ["raft-kv-3", "raft-kv-4"].iter().try_for_each(|pod| cluster.delete_volume(pod))?;
            cluster.upgrade(chart, &members(5))
        }),
    ];

    for (what, count, change) in changes {
        change(kubernetes)?;
        await_members(kubernetes, count)?;
        writer.await_progress()?;
        report_step(what);
    }

    kubernetes.check_sidecars("myapp")?;
    report_step(&format!("none of {} acknowledged writes is lost", writer.check()?));
    drop(writer);

    kubernetes.check_sidecars("raft-kv-backup")?;
    kubernetes.delete_workloads()?;
    kubernetes.run_pod("restore", find(&manifests, "Pod", Some("restore"))?)?;
    let settings = json!({ "data-dir": "/var/lib/raft-kv/restored" });
    kubernetes.upgrade(chart, &json!({ "settings": settings, "backup": backup }))?;
    await_members(kubernetes, 3)?;
    let greeting = kubernetes.exec("raft-kv-0", &["get", "greeting"])?.success()?;
    if !greeting.contains("hello") {
        return Err(format!("the restored cluster lacks the application's key: {greeting}"));
    }
    report_step("the backup was restored as a cluster of three members");
    Ok(())
}

fn await_members(kubernetes: &Kubernetes, count: usize) -> Result<(), String> {
    await_voters(count, || {
        Ok(kubernetes.exec("raft-kv-0", &["member", "ls", "--json"])?.result()?)
    })
}

/// A client that writes one key after another.
struct Writer {
    runtime: Runtime,
    client: Client,
    acknowledged: Arc<Mutex<Vec<String>>>,
}

impl Writer {
    /// `files` is the directory with its certificate.
    fn start(files: &Path) -> Result<Self, String> {
        let runtime = Runtime::new().map_err(|error| error.to_string())?;
        let endpoints = ["raft-kv-members.default.svc:2380".to_owned()];
        let connected = runtime.block_on(Client::connect_renewing(&endpoints, files));
        let client = connected.map_err(|error| error.to_string())?;

        let acknowledged = Arc::<Mutex<Vec<String>>>::default();
        let (writer, keys) = (client.clone(), acknowledged.clone());
        runtime.spawn(async move {
            for number in 0..u64::MAX {
                let key = format!("key-{number}");
                if writer.put(&key, "").await.is_ok() {
                    keys.lock().push(key);
                }
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        });
        Ok(Self { runtime, client, acknowledged })
    }

    /// Waits for the next acknowledged writes.
    fn await_progress(&self) -> Result<(), String> {
        let count = || self.acknowledged.lock().len();
        // The first one may have been acknowledged before this call.
        let enough = count() + 2;
        wait_for("the application writes", LIMIT, || Ok((count() >= enough).then_some(())))
    }

    /// Checks that all acknowledged keys exist. Returns their number.
    fn check(&self) -> Result<usize, String> {
        let keys = self.acknowledged.lock().clone();
        let found = self.runtime.block_on(self.client.get_prefix("key-"));
        let response = found.map_err(|error| error.to_string())?;
        let response: BTreeSet<&[u8]> = response.iter().map(|pair| pair.key.as_ref()).collect();
        match keys.iter().find(|key| !response.contains(key.as_bytes())) {
            Some(key) => Err(format!("the acknowledged {key} is lost")),
            None => Ok(keys.len()),
        }
    }
}
