//! Runs real etcd clients against real raft-kv members, one after another. The last line of the
//! output has the number of passed and failed tests, which `xtask` reads.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use raft_kv_conformance::clients::{
    ClientTestConfig, bugs, etcd_tests, etcdctl, go, managers, scripts,
};

const ALL: [&str; 15] = [
    "etcdctl",
    "rust",
    "python",
    "node",
    "patroni",
    "prometheus",
    "console",
    "object-storage",
    "bugs",
    "go",
    "kubernetes",
    "real-programs",
    "go-module",
    "examples",
    "etcd-tests",
];

/// Run real etcd clients against real members.
#[derive(Debug, Parser)]
struct Arguments {
    /// The raft-kv binary; without it the clients run against etcd.
    #[arg(long)]
    bin: Option<PathBuf>,
    /// Directory in which the clients' packages are kept between runs.
    #[arg(long)]
    tools: PathBuf,
    /// Give the clients only the address of a read replica; for rust, python, node, go and
    /// kubernetes.
    #[arg(long)]
    replica: bool,
    /// The clients to run: etcdctl, rust, python, node, patroni, prometheus, console,
    /// object-storage, bugs, go, kubernetes, real-programs, go-module, examples, etcd-tests
    /// [default: all].
    names: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let setting = ClientTestConfig {
        binary: arguments.bin,
        tools: arguments.tools,
        replica: arguments.replica,
    };

    let names =
        if arguments.names.is_empty() { ALL.map(str::to_owned).to_vec() } else { arguments.names };
    let (mut passed, mut failed) = (0, 0);
    for name in &names {
        let began = Instant::now();
        let outcome = match name.as_str() {
            "etcdctl" => etcdctl::run(&setting).await,
            #[cfg(feature = "rust-client")]
            "rust" => raft_kv_conformance::clients::rust::run(&setting).await.map(|()| 1),
            #[cfg(not(feature = "rust-client"))]
            "rust" => Err("this program was built without the feature rust-client".to_owned()),
            "python" => scripts::python(&setting).await.map(|()| 1),
            "node" => scripts::node(&setting).await.map(|()| 1),
            "patroni" => scripts::patroni(&setting).await.map(|()| 1),
            "prometheus" => scripts::prometheus(&setting).await.map(|()| 1),
            "object-storage" => scripts::object_storage(&setting).await.map(|()| 1),
            "console" => scripts::console(&setting).await.map(|()| 1),
            "bugs" => bugs::run(&setting).await,
            "go" => go::rollback(&setting).and_then(|passed| Ok(passed + go::rotation(&setting)?)),
            "kubernetes" => go::kubernetes(&setting),
            "real-programs" => scripts::real_programs(&setting).map(|()| 1),
            "go-module" => managers::go_module(&setting),
            "examples" => managers::examples(&setting),
            "etcd-tests" => etcd_tests::run(&setting),
            other => Err(format!("unknown client {other:?}")),
        };

        let seconds = began.elapsed().as_secs_f64();
        match outcome {
            Ok(count) => {
                passed += count;
                println!("ok      {name} ({count}, {seconds:.1} s)");
            }
            Err(why) => {
                failed += 1;
                println!("FAILED  {name} ({seconds:.1} s): {why}");
            }
        }
    }

    let word = if failed == 0 { "ok" } else { "FAILED" };
    println!("test result: {word}. {passed} passed; {failed} failed; 0 ignored");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
