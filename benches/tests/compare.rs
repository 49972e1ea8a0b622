//! Runs `bench compare` briefly, with etcd compared with itself, and checks that everything
//! was measured.

use std::process::Command;

use serde_json::Value;

#[test]
#[ignore = "needs etcd"]
fn the_program_measures_etcd_twice_and_the_baseline() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_bench"));
    command.arg("compare");
    command.args(["--only", "put,watch,failover,baseline", "--kills", "1", "--clients", "2"]);
    let output = command
        .args(["--seconds", "1", "--rounds", "1", "--dir"])
        .arg(dir.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let json = std::fs::read(dir.path().join("compare.json")).unwrap();
    let report: Value = serde_json::from_slice(&json).unwrap();
    let some = |value: &Value| assert!(value.as_f64().unwrap_or(0.0) > 0.0, "{report:#}");
    for cell in [0, 1] {
        for server in ["etcd", "etcd 2"] {
            some(&report["cells"][cell][server][0]["done"]);
        }
    }
    some(&report["many_keys"][0]["etcd"][0]);
    some(&report["baseline"]["tls_round_trips_per_second"]);
    some(&report["baseline"]["server_that_does_nothing"][1]["seen"]["done"]);

    // The report in three formats, and no data.
    assert_eq!(dir.path().read_dir().unwrap().count(), 3, "data is left");
}
