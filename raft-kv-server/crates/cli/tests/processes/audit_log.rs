//! Every member logs each change of the cluster's trust and membership, together with its author.

use crate::client_files::ClientFiles;
use crate::process::{cluster_of, path_str, wait_until};

#[test]
#[ignore = "slow"]
fn every_member_logs_a_change_with_its_author() {
    let (temp_dir, mut members) = cluster_of(3);
    let laptop = ClientFiles::issue(&members[0], "laptop", temp_dir.path(), &["--admin"]);
    let (addr, out) = (members[0].addr.clone(), temp_dir.path().join("backdoor"));
    let revision = members[0].put("k", "v").to_string();

    for (args, action) in [
        (&["cert", "issue", "backdoor", "--admin", "--out", path_str(&out)][..], "cert-issue"),
        (&["token", "create", "manager"], "token-create"),
        (&["compact", &revision], "compact"),
        (&["rollback", "point", "create", "p"], ""),
        (&["rollback", "to", "p", "--all"], "rollback"),
        (&["member", "rm", "three", "--force"], "member-rm-request"),
    ] {
        laptop.cli(&addr, args).assert_success();
        if !action.is_empty() {
            wait_until("another member logs it", || {
                let line =
                    members[1].running.next_message(&format!("\"action\":\"{action}\"")).unwrap();
                line.contains("\"caller\":\"administrator laptop")
            });
        }
    }
}
