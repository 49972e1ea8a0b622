//! Real processes of the built binary: commands that run to their end, and members that are killed
//! when the test ends. All waits have a deadline, and no test sleeps for a fixed time.

use std::ffi::OsStr;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use raft_kv::{Credentials, credentials_of};
use raft_kv_net::pki::TLS_NAME;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use serde_json::Value;
pub use test_kit::{CommandOutput, LIMIT, Process, copy, http_request};
use test_kit::{await_voters, free_addr, run_until_done, string_field, wait_for};

/// The environment variable with a join token.
pub const TOKEN: &str = "RAFT_KV_TOKEN";

/// A command of the binary.
pub fn command<S: AsRef<OsStr>>(words: &[S]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-kv"));
    command.args(words).env_remove("RUST_LOG");
    command
}

/// Runs a command to its end.
pub fn raft_kv<S: AsRef<OsStr>>(words: &[S]) -> CommandOutput {
    run(command(words), &[])
}

/// Runs a command to its end with `input` as its standard input.
pub fn raft_kv_with_input<S: AsRef<OsStr>>(words: &[S], input: &[u8]) -> CommandOutput {
    run(command(words), input)
}

/// Runs `command` to its end with `input` as its standard input.
pub fn run(command: Command, input: &[u8]) -> CommandOutput {
    test_kit::run(&command, input).unwrap()
}

/// Starts a process that prints lines while it runs, such as a member or a watch.
pub fn spawn(command: Command) -> Process {
    Process::start(&command).unwrap()
}

/// A member in its own process.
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
    pub fn start(words: &[&str], data_dir: &Path) -> Result<Self, CommandOutput> {
        Self::start_command(command(words), data_dir)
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

    /// Creates a cluster with one member in `folder`.
    pub fn init(folder: &Path) -> Self {
        Self::start(
            &["start", "--name", "one", "--listen-addr", &free_address(), "--etcd-addr", "127.0.0.1:0"],
            &folder.join("one"),
        )
        .unwrap_or_else(|ended| panic!("{ended:?}"))
    }

    /// Starts a new member that joins this member's cluster.
    pub fn add_member(&self, name: &str, folder: &Path) -> Self {
        self.add_member_with(name, folder, &[])
    }

    /// The same with more options.
    pub fn add_member_with(&self, name: &str, folder: &Path, options: &[&str]) -> Self {
        let mut command = command(&["start", "--join", &self.addr]);
        command.args(options);
        command.args(["--name", name, "--listen-addr", &free_address(), "--etcd-addr", "127.0.0.1:0"]);
        command.env(TOKEN, self.token());
        Self::start_command(command, &folder.join(name)).unwrap_or_else(|ended| panic!("{ended:?}"))
    }

    /// Creates a cluster with `size` voters in `folder`.
    pub fn cluster(folder: &Path, size: usize) -> Vec<Self> {
        let one = Self::init(folder);
        let names = ["two", "three", "four", "five"];
        let others: Vec<Self> = names[..size - 1].iter().map(|name| one.add_member(name, folder)).collect();
        one.wait_for_voters(size);
        [one].into_iter().chain(others).collect()
    }

    /// Starts an existing member again.
    pub fn restart(data_dir: &Path) -> Self {
        Self::start(&["start"], data_dir).unwrap_or_else(|ended| panic!("{ended:?}"))
    }

    /// Stops the member with SIGTERM and returns its data directory.
    pub fn stop(self) -> PathBuf {
        self.running.stop().unwrap().assert_success();
        self.data_dir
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
        self.cli(&["join-token", "manager"]).json()["token"].as_str().expect("a token").to_owned()
    }

    /// Runs a client command with this member's certificate.
    pub fn cli(&self, words: &[&str]) -> CommandOutput {
        self.cli_with_input(words, &[])
    }

    /// Like [`Member::cli`], with standard input.
    pub fn cli_with_input(&self, words: &[&str], input: &[u8]) -> CommandOutput {
        let mut command = command(words);
        command.arg("--json").arg("--data-dir").arg(&self.data_dir);
        run_until_done(|| test_kit::run(&command, input).unwrap())
    }

    /// The metrics page of this member.
    pub fn metrics(&self) -> String {
        metrics(&self.data_dir, self.etcd_url.strip_prefix("https://").unwrap())
    }

    /// The current revision.
    pub fn revision(&self) -> i64 {
        let answer = self.cli(&["get", "", "--prefix", "--count-only"]).json();
        answer["revision"].as_i64().expect("a revision")
    }
}

/// The metrics page of the member with its data in `data_dir`.
pub fn metrics(data_dir: &Path, etcd_addr: &str) -> String {
    metrics_for(&credentials_of(data_dir).unwrap().0, etcd_addr)
}

/// A TLS configuration with the client certificate and the trusted roots of `own`.
pub fn tls_config_for(own: &Credentials) -> rustls::ClientConfig {
    let der = |all: &[Vec<u8>]| all.iter().cloned().map(CertificateDer::from).collect::<Vec<_>>();
    let mut roots = rustls::RootCertStore::empty();
    der(&own.roots).into_iter().for_each(|root| roots.add(root).unwrap());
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
pub fn text_field(answer: &Value, name: &str) -> String {
    string_field(answer, name).unwrap()
}

/// A path as a command line argument.
pub fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Writes a join token to a new file in `folder`. Returns the path as a command line argument.
pub fn token_file(folder: &Path, token: &str) -> String {
    static WRITTEN: AtomicU32 = AtomicU32::new(0);
    let file = folder.join(format!("token-{}", WRITTEN.fetch_add(1, Ordering::Relaxed)));
    std::fs::write(&file, token).unwrap();
    path_str(&file).to_owned()
}

/// A free loopback address.
pub fn free_address() -> String {
    free_addr().unwrap().to_string()
}

/// Calls `look` repeatedly until it returns a value.
pub fn wait_until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    wait_for(what, LIMIT, || Ok(look())).unwrap()
}
