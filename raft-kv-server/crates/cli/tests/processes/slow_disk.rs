//! Disks that hang or are slow. `strace` delays the syncs of real members.

use test_kit::inject_into_syncs;

use crate::process::{
    Member, command_on, one_member, spawn, wait_for_failure, wait_for_success, wait_until,
};

fn is_leader(member: &Member, asked: &Member) -> bool {
    asked.cli(&["status"]).json()["leader"] == member.id.as_str()
}

#[test]
#[ignore = "needs root and strace"]
fn a_leader_whose_disk_hangs_hands_over_and_leases_live() {
    let (temp_dir, one) = one_member();
    let two = one.add_member("two", temp_dir.path());
    let three = one.add_member("three", temp_dir.path());
    one.wait_for_voters(3);
    wait_for_success("the first member leads", || one.cli(&["move-leader", &one.id]));
    two.cli(&["lease", "grant", "5", "--id", "7"]).json();
    two.cli(&["put", "lock", "holder", "--lease", "7"]).json();
    let _renewals = spawn(command_on(&two.data_dir, &["lease", "keep-alive", "7"]));

    let _hung = inject_into_syncs(one.running.id(), "delay_enter=1000s").unwrap();
    wait_until("another member leads", || {
        let is_written = two.cli(&["put", "k", "v", "--timeout", "1s"]).code == Some(0);
        is_written && (is_leader(&two, &two) || is_leader(&three, &two))
    });
    wait_for_failure("the member is not ready", || one.cli(&["ready"]));
    // A lease that nobody renews shows that the time of the other one is up.
    two.cli(&["lease", "grant", "6", "--id", "8"]).json();
    two.cli(&["put", "other", "v", "--lease", "8"]).json();
    wait_until("it expires", || two.cli(&["get", "other", "--count-only"]).json()["count"] == 0);
    assert_eq!(two.value("lock"), "holder");
}

#[test]
#[ignore = "needs root and strace"]
fn with_a_longer_election_timeout_slow_disks_cost_no_election() {
    let (temp_dir, options) = (tempfile::tempdir().unwrap(), ["--election-timeout", "5s"]);
    let members = Member::init_with(temp_dir.path(), &options).grow(3, temp_dir.path(), &options);
    let term = || members[0].cli(&["status"]).json()["term"].as_u64().unwrap();
    let before = term();
    let slow_down =
        |member: &Member| inject_into_syncs(member.running.id(), "delay_enter=2s").unwrap();
    let _slow: Vec<_> = members.iter().map(slow_down).collect();
    for member in &members[..2] {
        member.cli(&["put", "k", "v", "--timeout", "30s"]).json();
    }
    assert_eq!(term(), before);
}
