//! Members that are started at a new address, and `member update`.

use std::fs;
use std::process::Command;

use crate::namespaces::with_own_network;
use crate::process::{Member, cluster_of, free_address, one_member, path_str, run, wait_until};

/// The address of `member` in the list that `other` returns.
fn recorded_addr(other: &Member, member: &Member) -> String {
    let members = other.members();
    let member =
        members.iter().find(|known| known["id"] == member.id.as_str()).expect("it is a member");
    member["addr"].as_str().expect("an address").to_owned()
}

/// Starts `member` at another address, and waits until the cluster has recorded it.
fn moved(member: Member, other: &Member) -> Member {
    let (data_dir, addr) = (member.stop(), free_address());
    let member = Member::start(&["start", "--listen-addr", &addr], &data_dir).unwrap();
    assert_eq!(member.addr, addr);
    wait_until("the new address is recorded", || recorded_addr(other, &member) == addr);
    member
}

#[test]
#[ignore = "slow"]
fn members_get_new_addresses() {
    let (_dir, mut members) = cluster_of(3);
    let (three, two) = (members.remove(2), members.remove(1));
    // While the second one moves, the first one is needed for a quorum.
    let two = moved(two, &members[0]);
    let three = moved(three, &members[0]);
    three.cli(&["put", "k", "v"]).assert_success();

    let wrong = "127.0.0.3:9";
    let updated = members[0].cli(&["member", "update", "two", "--addr", wrong]).json();
    assert!(
        updated["members"].as_array().unwrap().iter().any(|member| member["addr"] == wrong),
        "{updated}"
    );
    members[0]
        .cli(&["member", "update", "three", "--addr", wrong])
        .assert_fails(1, &["is used by member"]);
    // Commands on the member's own machine still reach it.
    assert_eq!(recorded_addr(&two, &two), wrong);
    two.cli(&["member", "update", &two.id, "--addr", &two.addr]).assert_success();
    assert_eq!(recorded_addr(&two, &two), two.addr);
}

#[test]
#[ignore = "slow"]
fn address_that_is_removed_from_the_file_has_its_default_again() {
    let (temp_dir, one) = one_member();
    let (file, right) = (temp_dir.path().join("raft-kv.toml"), one.addr.clone());
    let data_dir = one.stop();
    let start = |more: &str| {
        let addresses = format!("listen-addr = \"{right}\"\netcd-addr = \"off\"\n");
        fs::write(&file, addresses + more).unwrap();
        Member::start(&["start", "--config", path_str(&file)], &data_dir).unwrap()
    };
    let one = start("advertise-addr = \"127.0.0.3:9\"\n");
    assert_eq!(one.addr, "127.0.0.3:9");
    one.stop();
    let one = start("");
    assert_eq!(one.addr, right);

    // The file never contained this one.
    one.cli(&["member", "update", "one", "--addr", "127.0.0.4:9"]).assert_success();
    wait_until("the member has stored the address", || {
        fs::read_to_string(data_dir.join("node")).unwrap().contains("advertise = 127.0.0.4:9\n")
    });
    one.stop();
    assert_eq!(start("").addr, "127.0.0.4:9");
}

#[test]
#[ignore = "slow"]
fn a_detected_address_is_detected_again_and_a_missing_one_is_temporary() {
    let name = "moved_members::a_detected_address_is_detected_again_and_a_missing_one_is_temporary";
    with_own_network(name, || {
        let ip = |args: &str| {
            let mut command = Command::new("ip");
            command.args(args.split(' '));
            run(command, &[]).assert_success();
        };
        let temp_dir = tempfile::tempdir().unwrap();
        let start = |args: &[&str]| Member::start(&[&["start"], args].concat(), temp_dir.path());
        ip("link set lo up");

        // Exit code 3 makes systemd try again.
        start(&[]).unwrap_err().assert_fails(3, &["no address"]);
        for option in ["--listen-addr", "--etcd-addr", "--metrics-addr"] {
            let options = ["--advertise-addr", "10.7.0.1:2380", option, "10.7.0.1:2390"];
            start(&options).unwrap_err().assert_fails(3, &["does not have this address"]);
        }

        ip("address add 10.7.0.1/32 dev lo");
        start(&[]).unwrap().stop();
        ip("address del 10.7.0.1/32 dev lo");
        ip("address add 10.8.0.1/32 dev lo");
        let member = start(&[]).unwrap();
        assert_eq!(member.etcd_url, "https://10.8.0.1:2379");
        wait_until("the new address is recorded", || {
            recorded_addr(&member, &member) == "10.8.0.1:2380"
        });
        member.stop();

        // The member keeps a working address when the machine gains another, such as Docker's.
        ip("address add 172.17.0.1/32 dev lo");
        assert_eq!(start(&[]).unwrap().addr, "10.8.0.1:2380");
    });
}
