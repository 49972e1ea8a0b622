//! A member that is started from an old copy of its data directory, with real processes. The other
//! members detect it. The member reports the problem, sends no votes or acknowledgments under its
//! old ID, and rejoins with a new ID and current data.

use std::fs;

use test_kit::Signal;

use crate::process::{Member, cli_on, command_on, copy, one_member, spawn};

fn write_keys(to: &Member, value: &str) {
    for number in 0..20 {
        to.cli(&["put", &format!("key-{number}"), value]).assert_success();
    }
}

/// Copies the data directory of a stopped or running member, lets the member continue, and starts
/// it again from the copy.
fn check_old_copy(copy_while_running: bool) {
    let (temp_dir, one) = one_member();
    let _two = one.add_member("two", temp_dir.path());
    let mut third = one.add_member("three", temp_dir.path());
    one.wait_for_voters(3);
    write_keys(&one, "early");
    third.wait_until_caught_up(&one);
    let (data_dir, old, image) =
        (third.data_dir.clone(), third.id.clone(), temp_dir.path().join("image"));
    let third = if copy_while_running {
        // The member is paused, so that the copy is consistent like a disk snapshot.
        third.running.pause().unwrap();
        copy(&data_dir, &image);
        third.running.signal(Signal::CONT).unwrap();
        third
    } else {
        third.stop();
        copy(&data_dir, &image);
        Member::restart(&data_dir)
    };
    assert_eq!(third.id, old);
    write_keys(&one, "late");
    third.wait_until_caught_up(&one);
    third.stop();
    fs::remove_dir_all(&data_dir).unwrap();
    copy(&image, &data_dir);

    let mut running = spawn(command_on(&data_dir, &["start"]));
    loop {
        let serving = running.next_json().expect("the member serves requests");
        assert_eq!(serving["event"], "serving", "{serving}");
        if serving["id"] != old.as_str() {
            break;
        }
    }
    one.wait_for_voters(3);
    assert!(one.members().iter().all(|member| member["id"] != old.as_str()));
    assert_eq!(cli_on(&data_dir, &["get", "key-19"]).json()["kvs"][0]["value"], "late");
    let report = fs::read_to_string(data_dir.join("damaged/report")).unwrap();
    assert!(report.contains("outdated copy"), "{report}");
    let output = running.stop().unwrap();
    assert_eq!(output.code, Some(0), "{output:?}");
    for part in
        ["this directory is an outdated copy", "restarting this member", "rejoined with a new id"]
    {
        assert!(output.stderr.contains(part), "no {part:?} in {}", output.stderr);
    }
}

#[test]
#[ignore = "slow"]
fn copy_of_a_stopped_member_rejoins_with_new_id() {
    check_old_copy(false);
}

#[test]
#[ignore = "slow"]
fn copy_of_a_running_member_rejoins_with_new_id() {
    check_old_copy(true);
}
