//! A background task that keeps failing shows in the log, `status`, the alerts and the metrics.

use raft_kv::monitoring::AlertKind;
use serde_json::json;

use crate::process::{Member, one_member, path_str, wait_for, wait_until};

#[test]
#[ignore = "slow"]
fn failing_task_of_a_follower_is_reported_until_it_works_again() {
    let (temp_dir, leader) = one_member();
    let file = temp_dir.path().join("client-ca.pem");
    let root = raft_kv::certificates::credentials_of(&leader.data_dir).unwrap().0.to_pem().cacert;
    std::fs::write(&file, &root).unwrap();
    let mut follower =
        leader.add_member_with("two", temp_dir.path(), &["--client-ca", path_str(&file)]);
    leader.wait_for_voters(2);
    let alerts =
        || leader.cli(&["alert", "ls"]).json()["alerts"].as_array().cloned().unwrap_or_default();
    let gauge = |member: &Member| member.alert_gauge(AlertKind::BackgroundTaskFailing);
    assert_eq!(gauge(&follower), 0);

    std::fs::remove_file(&file).unwrap();
    let alert = wait_for("there is an alert", || {
        alerts().into_iter().find(|alert| alert["cause"] == "background-task-failing")
    });
    assert_eq!(alert["subject"], json!(format!("{}/certificate-files", follower.id)));
    assert_eq!([gauge(&follower), gauge(&leader)], [1, 1]);
    let status = leader.cli_text(&["status"]).stdout;
    assert!(status.starts_with("degraded: alert background-task-failing on two\n"), "{status}");
    assert!(status.contains("task certificate-files of member two is failing"), "{status}");
    wait_until("there is a warning", || {
        let mut lines = std::iter::from_fn(|| follower.running.stderr.next_line());
        lines.any(|line| {
            line.contains("WARN") && line.contains("is failing") && line.contains("client-ca.pem")
        })
    });

    std::fs::write(&file, &root).unwrap();
    wait_until("the alert ends", || alerts().is_empty() && gauge(&follower) == 0);
}
