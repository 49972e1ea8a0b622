//! A small cluster behind relays. It records all printed output and all secrets.

use std::path::PathBuf;

use raft_kv::certificates::{UnlockKey, credentials_unlocked};
use raft_kv::{Client, Credentials};
use raft_kv_formats::messages::{Request, Response};
use raft_kv_pki::{Keyring, RootKey};
use raft_kv_types::{CaRequest, CaResponse, DataKey};
use serde_json::Value;
use test_kit::run_until_done;

use super::capture::{Capture, Protocol, Relay};
use super::secret_scanner::Secrets;
use crate::custom_root::known_root;
use crate::process::{
    CommandOutput, Member, block_on, command, free_address, path_str, run, text_field, token_file,
};

const UNLOCK: &str = "RAFT_KV_UNLOCK_KEY";
pub const KEY: &str = "marked-key-8f41c2";
pub const VALUE: &str = "marked-value-53d09b";
pub const PASSWORDS: [&str; 3] =
    ["marked-password-1-e7a2", "marked-password-2-19cb", "marked-password-3-77de"];

/// The data keys of a cluster, which only a member may request.
pub async fn data_keys(client: &Client) -> Vec<DataKey> {
    match client.call_for_test(Request::Trust(CaRequest::Keys)).await.unwrap() {
        (_, Response::Trust(CaResponse::Keys(keys))) => keys.keys,
        other => panic!("{other:?}"),
    }
}

/// A member behind two relays, whose addresses it advertises.
pub struct RelayedMember {
    pub member: Member,
    pub quic: Relay,
    pub tcp: Relay,
}

/// Recorded texts with their sources.
pub type RecordedTexts = Vec<(String, String)>;

/// A cluster behind relays, with all recorded output and all secrets.
pub struct RecordedCluster {
    pub temp_dir: tempfile::TempDir,
    pub capture: Capture,
    pub members: Vec<RelayedMember>,
    pub unlock: Option<String>,
    pub printed: RecordedTexts,
    /// The responses whose purpose is to show a secret.
    pub shown: RecordedTexts,
    pub secrets: Secrets,
    /// The root certificate of the cluster with its key.
    pub root: RootKey,
}

impl RecordedCluster {
    /// Starts two members behind relays, and enrolls a client and a worker.
    pub fn new() -> Self {
        let mut secrets = Secrets::default();
        secrets.add("a key", KEY);
        secrets.add("a value", VALUE);
        for password in PASSWORDS {
            secrets.add("a password", password);
        }

        let temp_dir = tempfile::tempdir().unwrap();
        let (root, [cert, key]) = known_root(temp_dir.path());
        secrets.add_key("the first root's key", root.key_der());

        let mut recorded = Self {
            temp_dir,
            capture: Capture::new(),
            members: Vec::new(),
            unlock: None,
            printed: Vec::new(),
            shown: Vec::new(),
            secrets,
            root,
        };
        let options = ["--ca-cert", &cert, "--ca-key", &key];
        recorded.start("one", "quic of one", "client listener of one", &options);
        add_nodes(&mut recorded);
        recorded
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// Starts a member behind relays, with all log levels enabled.
    fn start(&mut self, name: &str, quic: &'static str, tcp: &'static str, options: &[&str]) {
        let (listen, etcd) = (free_address(), free_address());
        let quic = self.capture.relay(Protocol::Udp, quic, listen.parse().unwrap());
        let tcp = self.capture.relay(Protocol::Tcp, tcp, etcd.parse().unwrap());
        let mut command =
            command(&["start", "--name", name, "--listen-addr", &listen, "--etcd-addr", &etcd]);
        command.args(["--advertise-addr", &quic.addr.to_string()]);
        command.args(["--advertise-etcd-addr", &tcp.addr.to_string()]).args(options);
        command.env("RUST_LOG", "trace");
        let member = Member::start_command(command, &self.path(name)).unwrap();
        assert_eq!(
            (&member.addr, &member.etcd_url),
            (&quic.addr.to_string(), &format!("https://{}", tcp.addr))
        );
        self.members.push(RelayedMember { member, quic, tcp });
    }

    pub fn record(&mut self, args: &[&str], shows: bool, ended: &CommandOutput) {
        let what =
            args.iter().filter(|word| word.len() < 24).copied().collect::<Vec<_>>().join(" ");
        let to = if shows { &mut self.shown } else { &mut self.printed };
        to.push((format!("the answer of {what}"), ended.stdout.clone()));
        self.printed.push((format!("the log of {what}"), ended.stderr.clone()));
    }

    pub fn run(
        &mut self,
        args: &[&str],
        more: &[&str],
        shows: bool,
        input: &[u8],
    ) -> CommandOutput {
        let mut command = command(args);
        command.arg("--json").args(more).env("RUST_LOG", "trace");
        if let Some(key) = &self.unlock {
            command.env(UNLOCK, key);
        }
        let output = run(command, input);
        self.record(args, shows, &output);
        output
    }

    /// Sends a command to a member through its relay, with the member's own certificate.
    pub fn cli(&mut self, member: usize, args: &[&str], shows: bool) -> Value {
        let at = self.members[member].member.data_dir.to_str().unwrap().to_owned();
        run_until_done(|| self.run(args, &["--data-dir", &at], shows, &[])).json()
    }

    /// Sends a command to a member through its relay, with the three certificate files in a
    /// directory.
    pub fn with_files(
        &mut self,
        member: usize,
        dir_name: &str,
        args: &[&str],
        input: &[u8],
    ) -> Value {
        let (addr, dir) = (self.addr_for(member, dir_name), self.path(dir_name));
        self.run(args, &["--endpoints", &addr, "--cert-dir", path_str(&dir)], false, input).json()
    }

    /// The relay through which the node with this name reaches a member.
    fn addr_for(&self, member: usize, name: &str) -> String {
        let RelayedMember { quic, tcp, .. } = &self.members[member];
        if name == "worker" { tcp.addr.to_string() } else { quic.addr.to_string() }
    }

    pub fn credentials(&self, member: usize) -> Credentials {
        let unlock = self.unlock.as_ref().map(|key| key.parse::<UnlockKey>().unwrap());
        credentials_unlocked(&self.members[member].member.data_dir, unlock.as_ref()).unwrap().0
    }

    /// Adds all private keys that are currently in use to the secrets.
    pub fn record_private_keys(&mut self) {
        for member in 0..self.members.len() {
            let key = self.credentials(member).key;
            self.secrets.add_key("a member's private key", &key);
        }
        for dir in ["tester", "worker"] {
            let own = raft_kv::certificates::read_credentials_in(self.path(dir)).unwrap();
            self.secrets.add_key("a client's private key", &own.key);
        }
    }

    /// Adds the data keys to the secrets. A member may request them.
    pub fn record_data_keys(&mut self) -> Keyring {
        let (own, addr) = (self.credentials(0), self.members[0].quic.addr.to_string());
        let keys =
            block_on(async { data_keys(&Client::connect(&[addr], own).await.unwrap()).await });
        for key in &keys {
            self.secrets.add("a data key", *key.key);
        }
        let active = keys.iter().map(|key| key.id).max().expect("one at least");
        Keyring::from_keys(keys, active).unwrap()
    }
}

/// Adds the second member, and enrolls a client and a worker.
fn add_nodes(recorded: &mut RecordedCluster) {
    let token = text_field(&recorded.cli(0, &["token", "create", "manager"], true), "token");
    let addr = recorded.members[0].quic.addr.to_string();
    let file = token_file(recorded.temp_dir.path(), &token);
    let args = ["--token-file", &file, "--join", &addr];
    recorded.start("two", "quic of two", "client listener of two", &args);
    recorded.secrets.add_token("a manager's token", &token);

    for (role, name) in [("client", "tester"), ("worker", "worker")] {
        let args = ["token", "create", role, "--label", "marked"];
        let token = text_field(&recorded.cli(1, &args, true), "token");
        recorded.secrets.add_token(&format!("a {role}'s token"), &token);
        let (addr, out) = (recorded.addr_for(1, name), recorded.path(name));
        let more = [
            "--token-file",
            "-",
            "--endpoints",
            &addr,
            "--name",
            name,
            "--out",
            out.to_str().unwrap(),
        ];
        recorded.run(&["enroll"], &more, false, token.as_bytes()).json();
    }

    recorded.record_private_keys();
    recorded.record_data_keys();
}
