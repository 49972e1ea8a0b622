//! A session with `etcdctl`: a table of commands with their expected output.
//!
//! Two commands are not tested: `check perf` takes a minute and measures the machine, and `check
//! datascale` requests metrics without TLS.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use test_kit::{Process, run as run_command};

use super::ClientTestConfig;
use crate::server::{Server, ServerAddress};

/// The time that a command has to print its expected output.
const ROW_TIMEOUT: Duration = Duration::from_secs(30);

/// One command with its input and expected output.
struct EtcdctlCommand {
    words: &'static str,
    stdin: &'static str,
    expect: &'static [&'static str],
    fails: bool,
}

const fn ok(args: &'static str, expect: &'static [&'static str]) -> EtcdctlCommand {
    EtcdctlCommand { words: args, stdin: "", expect, fails: false }
}

const fn fails(args: &'static str, expect: &'static [&'static str]) -> EtcdctlCommand {
    EtcdctlCommand { words: args, stdin: "", expect, fails: true }
}

impl EtcdctlCommand {
    const fn input(self, stdin: &'static str) -> Self {
        Self { stdin, ..self }
    }
}

/// The commands of the session. `{LEASE}` is the last lease granted, `{DIR}` a directory, `{LAST}`
/// the last member, and `{OTHER}` a member that is not the leader.
const KEYS: &[EtcdctlCommand] = &[
    ok("version", &["etcdctl version"]),
    ok("put k1 v1", &["OK"]),
    ok("put --prev-kv k1 v2", &["OK", "k1", "v1"]),
    ok("put k2", &["OK"]).input("from-stdin"),
    ok("put k3 v3", &["OK"]),
    ok("put --ignore-value k3", &["OK"]),
    fails("put --ignore-value none", &["key not found"]),
    fails("put --lease=7b k1 v", &["requested lease not found"]),
    ok("get k1", &["k1\nv2"]),
    ok("get k2 --print-value-only", &["from-stdin"]),
    ok("get k --prefix --keys-only", &["k1\n\nk2\n\nk3"]),
    ok("get k --prefix --limit=1", &["k1\nv2"]),
    ok("get k --prefix --stream --print-value-only", &["v2\nfrom-stdin"]),
    ok("get k --prefix --order=DESCEND --sort-by=KEY --limit=1", &["k3\nv3"]),
    ok("get k --prefix --order=ASCEND --sort-by=MODIFY --keys-only", &["k1\n\nk2\n\nk3"]),
    ok("get k --prefix -w fields", &["\"Count\" : 3"]),
    ok("get k1 k3", &["k1\nv2\nk2\nfrom-stdin"]),
    ok("get k2 --from-key --keys-only", &["k2\n\nk3"]),
    ok("get k1 --consistency=s", &["v2"]),
    ok("get k1 --hex", &["\\x6b\\x31"]),
    ok("get k1 -w json", &["\"key\":\"azE=\"", "\"version\":2"]),
    ok("get k1 -w protobuf", &["k1"]),
    fails("get k1 --rev=9999", &["required revision is a future revision"]),
    ok("txn", &["SUCCESS", "OK", "k1\nv2"]).input(
        "value(\"k1\") = \"v2\"\nversion(\"none\") = \"0\"\n\nput k4 yes\nget k1\n\nput k4 no\n\n",
    ),
    ok("txn", &["FAILURE", "k4\nyes"]).input("mod(\"k1\") = \"99\"\n\nput k4 a\n\nget k4\n\n"),
    fails("txn", &["duplicate key given in txn request"]).input("\nput d 1\nput d 2\n\n\n"),
    ok("del k4", &["1"]),
    ok("del --prev-kv k2", &["1", "k2\nfrom-stdin"]),
    ok("del none", &["0"]),
    ok("del --prefix k3", &["1"]),
    ok("put z1 1", &["OK"]),
    ok("del --from-key z", &["1"]),
    ok("compaction 3", &["compacted revision 3"]),
    ok("compaction --physical 4", &["compacted revision 4"]),
    fails("compaction 2", &["required revision has been compacted"]),
    fails("compaction 99999", &["required revision is a future revision"]),
    fails("get k1 --rev=2", &["required revision has been compacted"]),
];

const LEASES: &[EtcdctlCommand] = &[
    ok("lease grant 600", &["granted with TTL(600s)"]),
    ok("put --lease={LEASE} l1 x", &["OK"]),
    ok("lease timetolive {LEASE} --keys", &["granted with TTL(600s)", "attached keys([l1])"]),
    ok("lease keep-alive --once {LEASE}", &["keepalived with TTL(600)"]),
    ok("lease list", &["found 1 leases", "{LEASE}"]),
    ok("lease revoke {LEASE}", &["revoked"]),
    ok("get l1 -w fields", &["\"Count\" : 0"]),
    ok("lease timetolive {LEASE}", &["already expired"]),
    fails("lease revoke {LEASE}", &["requested lease not found"]),
    ok("lock l echo got-the-lock", &["got-the-lock"]),
];

const MAINTENANCE: &[EtcdctlCommand] = &[
    ok("member list", &["started"]),
    ok("member list -w table", &["STATUS", "started"]),
    ok("member list -w json", &["\"members\":["]),
    fails("member remove 1234", &["ember not found"]),
    fails("member promote 1234", &["ember not found"]),
    fails("member update 1234 --peer-urls=https://127.0.0.1:1", &["ember not found"]),
    ok("endpoint health", &["is healthy"]),
    ok("endpoint health --cluster", &["is healthy"]),
    ok("endpoint status --cluster -w table", &["ENDPOINT", "true"]),
    ok("endpoint status -w json", &["\"raftTerm\":"]),
    ok("endpoint hashkv --cluster", &[":"]),
    ok("alarm list", &[]),
    ok("alarm disarm", &[]),
    ok("defrag", &["Finished defragmenting"]),
    ok("snapshot save {DIR}/snapshot", &["Snapshot saved at"]),
];

const USERS: &[EtcdctlCommand] = &[
    ok("role add root", &["Role root created"]),
    ok("user add root:pw", &["User root created"]),
    ok("user grant-role root root", &["Role root is granted to user root"]),
    ok("role add reader", &["Role reader created"]),
    ok("role grant-permission reader read k1", &["Role reader updated"]),
    ok("role grant-permission --prefix=true reader readwrite bob/", &["Role reader updated"]),
    ok("role get reader", &["KV Read:", "\tk1\n", "[bob/, bob0) (prefix bob/)"]),
    ok("role list", &["reader\nroot"]),
    ok("user add bob:pw", &["User bob created"]),
    fails("user add bob:pw", &["user name already exists"]),
    ok("user grant-role bob reader", &["Role reader is granted to user bob"]),
    ok("user get bob", &["User: bob\nRoles: reader"]),
    ok("user list", &["bob\nroot"]),
    ok("auth enable", &["Authentication Enabled"]),
    ok("auth status", &["Authentication Status: true"]),
    ok("--user bob:pw get k1", &["k1\nv2"]),
    ok("--user bob:pw put bob/x 1", &["OK"]),
    fails("--user bob:pw put k1 no", &["permission denied"]),
    fails("--user bob:pw user list", &["permission denied"]),
    fails("--user bob:wrong get k1", &["authentication failed, invalid user ID or password"]),
    ok("--user root:pw user passwd bob --interactive=false", &["Password updated"]).input("new\n"),
    ok("--user bob:new get k1", &["k1\nv2"]),
    ok(
        "--user root:pw role revoke-permission reader k1",
        &["Permission of key k1 is revoked from role reader"],
    ),
    fails("--user bob:new get k1", &["permission denied"]),
    ok("--user root:pw user revoke-role bob reader", &["Role reader is revoked from user bob"]),
    ok("--user root:pw user delete bob", &["User bob deleted"]),
    ok("--user root:pw role delete reader", &["Role reader deleted"]),
    ok("--user root:pw auth disable", &["Authentication Disabled"]),
    ok("user delete root", &["User root deleted"]),
    ok("role delete root", &["Role root deleted"]),
];

/// Commands for raft-kv only: they need more than one member, or raft-kv rejects them.
const MEMBERS: &[EtcdctlCommand] = &[
    fails("downgrade validate 3.6", &["raft-kv does not support downgrades"]),
    fails(
        "member add n --peer-urls=https://127.0.0.1:1,https://127.0.0.1:2",
        &["member URLs are invalid"],
    ),
    ok("move-leader {OTHER}", &["Leadership transferred"]),
    ok("endpoint status --cluster -w table", &["true"]),
    ok("member remove {LAST}", &["removed from cluster"]),
    ok("put after-removal 1", &["OK"]),
];

/// Runs the whole session and returns the number of commands.
///
/// # Errors
/// Every command whose result was not as expected.
pub async fn run(setting: &ClientTestConfig) -> Result<usize, String> {
    let server = setting.cluster().await?;
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let (address, dir) = (server.address(), dir.path());
    let mut session = Session { address, dir, lease: String::new(), failures: vec![], rows: 0 };

    session.rows(KEYS);
    session.rows(LEASES);
    session.run_streaming_commands();
    session.rows(MAINTENANCE);
    session.check_snapshot_size();
    session.rows(USERS);
    if matches!(server, Server::RaftKv(_)) {
        session.rows(MEMBERS);
    }

    if session.failures.is_empty() { Ok(session.rows) } else { Err(session.failures.join("\n")) }
}

struct Session<'a> {
    address: &'a ServerAddress,
    dir: &'a Path,
    lease: String,
    failures: Vec<String>,
    rows: usize,
}

impl Session<'_> {
    /// The command for these members. Spaces separate the `args`.
    fn command(&self, addrs: &[String], args: &str) -> Result<Command, String> {
        let mut command = test_kit::etcdctl()?;
        command.arg(format!("--endpoints={}", addrs.join(",")));
        if let Some(files) = &self.address.files {
            command.arg("--cacert").arg(&files.ca);
            command.arg("--cert").arg(&files.cert).arg("--key").arg(&files.key);
        }
        command.args(args.split(' ').filter(|word| !word.is_empty()));
        Ok(command)
    }

    /// The output of a command for all members, whether it succeeds or not.
    fn printed(&self, args: &str) -> Result<String, String> {
        Ok(finished(&self.command(&self.address.addrs, args)?, "")?.1)
    }

    fn rows(&mut self, rows: &[EtcdctlCommand]) {
        for row in rows {
            let result = self.row(row);
            self.count(row.words, result);
        }
    }

    fn count(&mut self, args: &str, result: Result<(), String>) {
        self.rows += 1;
        if let Err(why) = result {
            eprintln!("etcdctl {args}: {why}");
            self.failures.push(format!("etcdctl {args}: {why}"));
        }
    }

    fn row(&mut self, row: &EtcdctlCommand) -> Result<(), String> {
        let args = self.filled(row.words)?;
        // A snapshot comes from one member.
        let addrs = if args.starts_with("snapshot") {
            &self.address.addrs[..1]
        } else {
            &self.address.addrs
        };

        let (success, printed) = finished(&self.command(addrs, &args)?, row.stdin)?;
        if success == row.fails {
            return Err(format!("{}: {printed}", if success { "succeeded" } else { "failed" }));
        }

        if let Some(lease) =
            printed.strip_prefix("lease ").filter(|printed| printed.contains("granted"))
        {
            self.lease = lease.split(' ').next().unwrap_or_default().to_owned();
        }

        for expected in row.expect {
            let expected = expected.replace("{LEASE}", &self.lease);
            if !printed.contains(&expected) {
                return Err(format!("expected {expected:?} in the output: {printed}"));
            }
        }
        Ok(())
    }

    fn filled(&self, args: &str) -> Result<String, String> {
        let mut args =
            args.replace("{LEASE}", &self.lease).replace("{DIR}", &self.dir.to_string_lossy());
        if args.contains("{OTHER}") {
            let other = self.other_member()?;
            args = args.replace("{OTHER}", &other);
        }
        if args.contains("{LAST}") {
            let printed = self.printed("member list")?;
            let last =
                printed.lines().last().and_then(|line| line.split(',').next()).unwrap_or_default();
            args = args.replace("{LAST}", last);
        }
        Ok(args)
    }

    /// The hexadecimal ID of a member that is not the leader.
    fn other_member(&self) -> Result<String, String> {
        let printed = self.printed("endpoint status -w json")?;
        let all: serde_json::Value =
            serde_json::from_str(printed.trim()).map_err(|error| format!("{error}: {printed}"))?;
        let statuses = all.as_array().ok_or("no list of members")?;
        let id = |status: &serde_json::Value| status["Status"]["header"]["member_id"].as_u64();
        let follower =
            statuses.iter().find(|status| id(status) != status["Status"]["leader"].as_u64());
        let id = follower.and_then(id).ok_or_else(|| format!("no other member: {printed}"))?;
        Ok(format!("{id:x}"))
    }

    /// Tests commands that run until they are stopped: watches, elections and mirrors.
    fn run_streaming_commands(&mut self) {
        let tls =
            self.address.files.as_ref().map_or("--dest-insecure-transport".to_owned(), |files| {
                let [ca, cert, key] =
                    [&files.ca, &files.cert, &files.key].map(|file| file.display());
                format!("--dest-cacert={ca} --dest-cert={cert} --dest-key={key}")
            });
        let mirror =
            format!("make-mirror --prefix=w --dest-prefix=mirror/ {tls} {}", self.address.addrs[0]);

        let follow: [(&str, &[&str], &[&str]); 7] = [
            ("watch w1", &["put w1 a"], &["PUT\nw1\na"]),
            (
                "watch w --prefix --prev-kv",
                &["put w1 a", "put w1 b", "del w1"],
                &["PUT\nw1\na\nw1\nb", "DELETE\nw1\nb"],
            ),
            ("watch w1 --rev=5", &[], &["PUT\nw1\na", "PUT\nw1\nb", "DELETE\nw1"]),
            ("watch w5", &["put w5 c"], &["PUT\nw5\nc"]),
            ("elect e me", &["put w9 d"], &["e/", "me"]),
            ("elect -l e", &[], &["e/", "me"]),
            (&mirror, &["put w7 mirrored"], &[]),
        ];

        for (args, causes, expect) in follow {
            self.count(args, self.run_streaming_command(args, causes, expect));
        }
        self.rows(&[ok("get e --prefix -w fields", &["\"Count\" :"])]);
    }

    fn run_streaming_command(
        &self,
        args: &str,
        causes: &[&str],
        expect: &[&str],
    ) -> Result<(), String> {
        let mut running = Process::start(&self.command(&self.address.addrs, args)?)?;
        let began = Instant::now();
        let mut next = Instant::now();
        let mut printed = String::new();

        // The watch may start only after the first changes were made. The changes are therefore
        // repeated until it reports them.
        loop {
            printed.push_str(&running.stdout.rest());
            if !causes.is_empty() && next <= Instant::now() {
                for cause in causes {
                    self.printed(cause)?;
                }
                next = Instant::now() + Duration::from_secs(2);
            }

            let is_complete = if args.starts_with("make-mirror") {
                self.printed("get mirror/7")?.contains("mirrored")
            } else {
                expect.iter().all(|expected| printed.contains(expected))
            };

            if is_complete {
                return Ok(());
            }
            if began.elapsed() > ROW_TIMEOUT {
                return Err(format!("unexpected output: {printed}"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Checks the size of the snapshot file as `etcdctl` does.
    fn check_snapshot_size(&mut self) {
        let size = fs::metadata(self.dir.join("snapshot")).map_or(0, |found| found.len());
        if size % 512 != 32 {
            self.failures.push(format!(
                "the snapshot has {size} bytes, which is not a number of blocks followed by a \
                 checksum"
            ));
        }
    }
}

/// Runs a command to its end. Returns whether it succeeded, and its output.
fn finished(command: &Command, stdin: &str) -> Result<(bool, String), String> {
    let output = run_command(command, stdin.as_bytes())?;
    Ok((output.code == Some(0), output.stdout + &output.stderr))
}
