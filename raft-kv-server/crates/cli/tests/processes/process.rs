//! Real processes of the built binary: commands that run to their end, and members that are killed
//! when the test ends. All waits have a deadline, and no test sleeps for a fixed time.

use std::ffi::OsStr;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use raft_kv::certificates::{UnlockKey, credentials_of, credentials_unlocked};
use raft_kv::monitoring::AlertKind;
use raft_kv::{Client, Credentials};
use raft_kv_pki::TLS_NAME;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use serde_json::Value;
use tempfile::TempDir;
pub use test_kit::{CommandOutput, LIMIT, Process, copy, http_request};
use test_kit::{await_voters, free_addr, run_until_done, string_field};

/// The environment variable with a join token.
pub const TOKEN: &str = "RAFT_KV_TOKEN";

/// A command of the binary.
pub fn command<S: AsRef<OsStr>>(args: &[S]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-kv"));
    command.args(args).env_remove("RUST_LOG");
    command
}

/// A command that prints JSON, for the member with its data in `data_dir`.
pub fn command_on(data_dir: &Path, args: &[&str]) -> Command {
    command(&[args, &["--json", "--data-dir", path_str(data_dir)]].concat())
}

/// Runs such a command once, to its end.
pub fn cli_on(data_dir: &Path, args: &[&str]) -> CommandOutput {
    run(command_on(data_dir, args), &[])
}

/// The command that starts a new member on free ports. `options` may have its own `--etcd-addr`.
pub fn new_member(name: &str, options: &[&str]) -> Command {
    let mut command = command(&["start", "--name", name, "--listen-addr", &free_address()]);
    if !options.contains(&"--etcd-addr") {
        command.args(["--etcd-addr", &free_address()]);
    }
    command.args(options);
    command
}

/// Runs a command to its end.
pub fn raft_kv<S: AsRef<OsStr>>(args: &[S]) -> CommandOutput {
    run(command(args), &[])
}

/// Runs a command to its end with `input` as its standard input.
pub fn raft_kv_with_input<S: AsRef<OsStr>>(args: &[S], input: &[u8]) -> CommandOutput {
    run(command(args), input)
}

/// Runs `command` to its end with `input` as its standard input.
pub fn run(command: Command, input: &[u8]) -> CommandOutput {
    test_kit::run(&command, input).unwrap()
}

/// Starts a process that prints lines while it runs, such as a member or a watch.
pub fn spawn(command: Command) -> Process {
    Process::start(&command).unwrap()
}

/// Starts a command and kills it as soon as `now` returns true. The command may end before that.
pub fn kill_when(command: Command, now: impl Fn() -> bool) {
    let (mut running, end) = (spawn(command), Instant::now() + LIMIT);
    while !now() && running.is_running() {
        assert!(
            Instant::now() < end,
            "the command neither ends nor gets to the point where it is killed"
        );
        std::thread::yield_now();
    }
    running.kill();
}

/// A temporary directory, and a cluster with one member in it.
pub fn one_member() -> (TempDir, Member) {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::init(temp_dir.path());
    (temp_dir, member)
}

/// A temporary directory, and a cluster with `size` voters in it.
pub fn cluster_of(size: usize) -> (TempDir, Vec<Member>) {
    let (temp_dir, one) = one_member();
    let members = one.grow(size, temp_dir.path(), &[]);
    (temp_dir, members)
}

/// The addresses of these members, for `--endpoints`.
pub fn endpoints_of(members: &[Member]) -> Vec<String> {
    members.iter().map(|member| member.addr.clone()).collect()
}

/// A member in its own process.
#[derive(Debug)]
pub struct Member {
    pub running: Process,
    pub data_dir: PathBuf,
    pub id: String,
    pub addr: String,
    pub etcd_url: String,
    pub cluster: String,
}

impl Member {
    /// Starts a member and waits until it serves requests. Returns its result if it exits before.
    pub fn start(args: &[&str], data_dir: &Path) -> Result<Self, CommandOutput> {
        Self::start_command(command(args), data_dir)
    }

    /// Like [`Member::start`], with a prepared command.
    pub fn start_command(mut command: Command, data_dir: &Path) -> Result<Self, CommandOutput> {
        command.arg("--data-dir").arg(data_dir).arg("--json");
        let mut running = spawn(command);
        let Ok(line) = running.next_json() else { return Err(running.finish().unwrap()) };
        assert_eq!(line["event"], "serving", "{line}");
        let text_field = |name: &str| text_field(&line, name);
        assert_eq!(text_field("client_url"), format!("https://{}", text_field("addr")));
        let (id, addr, cluster) = (text_field("id"), text_field("addr"), text_field("cluster"));
        let etcd_url = text_field("etcd_url");
        Ok(Self { running, data_dir: data_dir.to_owned(), id, addr, etcd_url, cluster })
    }

    /// Creates a cluster with one member in `dir`.
    pub fn init(dir: &Path) -> Self {
        Self::init_with(dir, &[])
    }

    /// The same with more options.
    pub fn init_with(dir: &Path, options: &[&str]) -> Self {
        Self::start_command(new_member("one", options), &dir.join("one")).unwrap()
    }

    /// Starts a new member that joins this member's cluster.
    pub fn add_member(&self, name: &str, dir: &Path) -> Self {
        self.add_member_with(name, dir, &[])
    }

    /// The same with more options.
    pub fn add_member_with(&self, name: &str, dir: &Path, options: &[&str]) -> Self {
        Self::start_command(self.join_command(name, &self.token(), options), &dir.join(name))
            .unwrap()
    }

    /// The command that starts a new member of this member's cluster.
    pub fn join_command(&self, name: &str, token: &str, options: &[&str]) -> Command {
        let mut command = new_member(name, options);
        command.args(["--join", &self.addr]).env(TOKEN, token);
        command
    }

    /// Adds members with these options until the cluster has `size` voters. This one is the first.
    pub fn grow(self, size: usize, dir: &Path, options: &[&str]) -> Vec<Self> {
        let names = &["two", "three", "four", "five"][..size - 1];
        let others: Vec<Self> =
            names.iter().map(|name| self.add_member_with(name, dir, options)).collect();
        self.wait_for_voters(size);
        [self].into_iter().chain(others).collect()
    }

    /// Starts an existing member again.
    pub fn restart(data_dir: &Path) -> Self {
        Self::start(&["start"], data_dir).unwrap()
    }

    /// Stops the member with SIGTERM and returns its data directory.
    pub fn stop(self) -> PathBuf {
        self.running.stop().unwrap().assert_success();
        self.data_dir
    }

    /// Kills the member with SIGKILL and returns its data directory.
    pub fn kill(mut self) -> PathBuf {
        self.running.kill();
        self.data_dir
    }

    /// Waits until this member has applied all that `other` has applied.
    pub fn wait_until_caught_up(&self, other: &Self) {
        let applied = |member: &Self| member.cli(&["status"]).json()["applied"].as_u64();
        wait_until("the member has caught up", || applied(self) >= applied(other));
    }

    /// The list of members that this member returns.
    pub fn members(&self) -> Vec<Value> {
        self.cli(&["member", "ls"]).json()["members"].as_array().expect("a list").clone()
    }

    /// Waits until the cluster has `count` members and all of them are voters.
    pub fn wait_for_voters(&self, count: usize) {
        await_voters(count, || Ok(self.cli(&["member", "ls"]).result()?)).unwrap();
    }

    /// A new join token for members.
    pub fn token(&self) -> String {
        self.token_for("manager")
    }

    /// A new join token for nodes with this role.
    pub fn token_for(&self, role: &str) -> String {
        text_field(&self.cli(&["token", "create", role]).json(), "token")
    }

    /// Runs a client command with this member's certificate.
    pub fn cli(&self, args: &[&str]) -> CommandOutput {
        self.cli_with_input(args, &[])
    }

    /// Like [`Member::cli`], with standard input.
    pub fn cli_with_input(&self, args: &[&str], input: &[u8]) -> CommandOutput {
        run_until_done(|| run(command_on(&self.data_dir, args), input))
    }

    /// Runs a client command once, with output for people.
    pub fn cli_text(&self, args: &[&str]) -> CommandOutput {
        raft_kv(&[args, &["--data-dir", path_str(&self.data_dir)]].concat())
    }

    /// Writes a key, and returns the new revision.
    pub fn put(&self, key: &str, value: &str) -> i64 {
        self.cli(&["put", key, value]).json()["revision"].as_i64().expect("a revision")
    }

    /// The value of a key, which must exist.
    pub fn value(&self, key: &str) -> String {
        text_field(&self.cli(&["get", key]).json()["kvs"][0], "value")
    }

    /// The address of the client listener.
    pub fn etcd_addr(&self) -> &str {
        self.etcd_url.strip_prefix("https://").unwrap()
    }

    /// The metrics page of this member.
    pub fn metrics(&self) -> String {
        metrics(&self.data_dir, self.etcd_addr())
    }

    /// The number of active alerts with this cause, according to the member's metrics.
    pub fn alert_gauge(&self, cause: AlertKind) -> u64 {
        let (cause, severity) = (cause.as_str(), cause.severity().as_str());
        let series = format!("raft_kv_alerts{{cause=\"{cause}\",severity=\"{severity}\"}}");
        metric(&self.metrics(), &series)
    }

    /// The current revision.
    pub fn revision(&self) -> i64 {
        let response = self.cli(&["get", "", "--prefix", "--count-only"]).json();
        response["revision"].as_i64().expect("a revision")
    }
}

/// The metrics page of the member with its data in `data_dir`.
pub fn metrics(data_dir: &Path, etcd_addr: &str) -> String {
    metrics_for(&credentials_of(data_dir).unwrap().0, etcd_addr)
}

/// The value of one line of a metrics page.
#[track_caller]
pub fn metric<T: FromStr>(page: &str, name: &str) -> T {
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in {page}"))
}

/// Calls `action` with a client that uses the certificate of the member in `data_dir`.
pub fn with_client<R>(
    data_dir: &Path,
    key: Option<&UnlockKey>,
    action: impl AsyncFnOnce(Client) -> R,
) -> R {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (credentials, addr) = credentials_unlocked(data_dir, key).unwrap();
        action(Client::connect(&[addr], credentials).await.unwrap()).await
    })
}

/// Runs `work` on a runtime of its own, with a deadline.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(with_deadline("the end of the work", work))
}

/// Waits for `done`, with a deadline.
pub async fn with_deadline<T>(what: &str, done: impl Future<Output = T>) -> T {
    tokio::time::timeout(LIMIT, done)
        .await
        .unwrap_or_else(|_| panic!("{what}: not within {LIMIT:?}"))
}

/// A TLS configuration with the client certificate and the trusted roots of `own`.
pub fn tls_config_for(own: &Credentials) -> rustls::ClientConfig {
    let der = |all: &[Vec<u8>]| all.iter().cloned().map(CertificateDer::from).collect::<Vec<_>>();
    let mut roots = rustls::RootCertStore::empty();
    for root in der(&own.roots) {
        roots.add(root).unwrap();
    }
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(own.key.clone()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(der(&own.chain), key)
        .unwrap()
}

/// The metrics page that a client with these credentials receives. Empty if the client is rejected.
pub fn metrics_for(own: &Credentials, etcd_addr: &str) -> String {
    get_with_tls(etcd_addr, "/metrics", tls_config_for(own)).1
}

/// Connects to a server.
pub fn connect(addr: &str) -> TcpStream {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream
}

/// The status code and the whole response to a GET request; see [`http_request`].
pub fn get(addr: &str, path: &str) -> (u16, String) {
    http_request(connect(addr), &format!("GET {path}"))
}

/// Like [`get`], with TLS.
pub fn get_with_tls(addr: &str, path: &str, config: rustls::ClientConfig) -> (u16, String) {
    let name = ServerName::try_from(TLS_NAME).unwrap();
    let connection = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    http_request(rustls::StreamOwned::new(connection, connect(addr)), &format!("GET {path}"))
}

/// The text field `name` of a JSON object.
#[track_caller]
pub fn text_field(response: &Value, name: &str) -> String {
    string_field(response, name).unwrap()
}

/// The lines of JSON that a command printed, which must have succeeded.
#[track_caller]
pub fn json_lines(ended: &CommandOutput) -> Vec<Value> {
    ended.assert_success();
    ended.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// All files below `dir`.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    // A running member creates and removes directories.
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// A path as a command line argument.
pub fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Writes a join token to a new file in `dir`. Returns the path as a command line argument.
pub fn token_file(dir: &Path, token: &str) -> String {
    static WRITTEN: AtomicU32 = AtomicU32::new(0);
    let file = dir.join(format!("token-{}", WRITTEN.fetch_add(1, Ordering::Relaxed)));
    std::fs::write(&file, token).unwrap();
    path_str(&file).to_owned()
}

/// A free loopback address.
pub fn free_address() -> String {
    free_addr().unwrap().to_string()
}

/// Calls `look` repeatedly until it returns a value.
pub fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    test_kit::wait_for(what, LIMIT, || Ok(look())).unwrap()
}

/// Calls `holds` repeatedly until it returns true.
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    wait_for(what, || holds().then_some(()));
}

/// Repeats a command until it succeeds.
pub fn wait_for_success(what: &str, mut attempt: impl FnMut() -> CommandOutput) -> CommandOutput {
    wait_for(what, || Some(attempt()).filter(|ended| ended.code == Some(0)))
}

/// Repeats a command until it fails.
pub fn wait_for_failure(what: &str, mut attempt: impl FnMut() -> CommandOutput) -> CommandOutput {
    wait_for(what, || Some(attempt()).filter(|ended| ended.code != Some(0)))
}
