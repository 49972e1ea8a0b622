//! The first program of the guide to linking works as three processes, with the guide's commands.

use std::process::Command;

use raft_kv::certificates::credentials_of;
use raft_kv::{Client, Role};
use test_kit::{LIMIT, Process, free_addr, wait_for};
use tokio::runtime::Runtime;

const GUIDE: &str = include_str!("../../../../docs/src/get-started/link.md");

#[test]
fn the_guide_quotes_the_program() {
    let (_, program) = include_str!("../src/bin/first_program.rs").split_once("\n\n").unwrap();
    assert!(GUIDE.contains(&format!("```rust,no_run\n{program}```")));
}

#[test]
fn each_member_writes_its_key_after_it_has_joined_and_after_a_restart() {
    let (dir, runtime) = (tempfile::tempdir().unwrap(), Runtime::new().unwrap());
    let addrs = [(); 3].map(|()| free_addr().unwrap().to_string());
    let start = |args: &[&str], token: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_first-program"));
        Process::start(command.current_dir(&dir).args(args).env("RAFT_KV_TOKEN", token)).unwrap()
    };

    let mut one = start(&["one", &addrs[0]], "");
    let connect = || {
        let Ok((credentials, addr)) = credentials_of(dir.path().join("data/one")) else {
            return Ok(None);
        };
        Ok(runtime.block_on(Client::connect(&[addr], credentials)).ok())
    };
    let client = wait_for("the first member", LIMIT, connect).unwrap();
    let wait_for_write = |member: &mut Process, name: &str, version| {
        let has_written = || {
            member.check_running()?;
            let key = runtime.block_on(client.get(format!("services/{name}"))).ok().flatten();
            Ok(key.filter(|kv| kv.version == version))
        };
        wait_for(&format!("the write of {name}"), LIMIT, has_written).unwrap();
    };
    wait_for_write(&mut one, "one", 1);

    let token = runtime.block_on(client.join_token(Role::Manager)).unwrap();
    let mut two = start(&["two", &addrs[1], &addrs[0]], &token);
    let mut three = start(&["three", &addrs[2], &addrs[0]], &token);
    wait_for_write(&mut two, "two", 1);
    wait_for_write(&mut three, "three", 1);

    two.kill();
    wait_for_write(&mut start(&["two", &addrs[1], &addrs[0]], &token), "two", 2);
}
