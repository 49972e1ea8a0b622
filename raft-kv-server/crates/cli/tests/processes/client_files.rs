//! Clients that have their certificate in a directory, and connect over the network.

use std::path::{Path, PathBuf};
use std::process::Command;

use raft_kv::Credentials;
use raft_kv::certificates::read_credentials_in;
use raft_kv_grpc::endpoints::{EtcdEndpoint, channel, tls_config};
use tonic::transport::Channel;

use crate::process::{CommandOutput, Member, command, path_str, raft_kv_with_input, run};

/// The directory with the three certificate files of a client or a worker.
pub struct ClientFiles(pub PathBuf);

impl ClientFiles {
    /// Runs `cert issue` with these options. The files are in `dir`, below `name`.
    pub fn issue(member: &Member, name: &str, parent_dir: &Path, options: &[&str]) -> Self {
        let dir = parent_dir.join(name);
        member.cli(&[&["cert", "issue", name, "--out", path_str(&dir)], options].concat()).json();
        Self(dir)
    }

    /// Runs `enroll` with a join token.
    pub fn enroll(&self, addr: &str, token: &str, name: &str) -> CommandOutput {
        let at = ["--endpoints", addr, "--name", name, "--out", path_str(&self.0), "--json"];
        raft_kv_with_input(&[&["enroll", "--token-file", "-"], &at[..]].concat(), token.as_bytes())
    }

    pub fn credentials(&self) -> Credentials {
        read_credentials_in(&self.0).unwrap()
    }

    /// A command of this client that prints JSON.
    pub fn command(&self, endpoints: &str, args: &[&str]) -> Command {
        command(
            &[args, &["--json", "--endpoints", endpoints, "--cert-dir", path_str(&self.0)]]
                .concat(),
        )
    }

    /// Runs a command of this client to its end.
    pub fn cli(&self, endpoints: &str, args: &[&str]) -> CommandOutput {
        run(self.command(endpoints, args), &[])
    }

    /// A gRPC connection that can use all of these members.
    pub fn channel(&self, members: &[&Member]) -> Channel {
        let [cacert, cert, key] =
            ["cacert.pem", "cert.pem", "key.pem"].map(|name| self.0.join(name));
        let endpoint = |member: &&Member| EtcdEndpoint::parse(&member.etcd_url).unwrap();
        let endpoints: Vec<_> = members.iter().map(endpoint).collect();
        channel(&endpoints, Some(tls_config(&cacert, Some((&cert, &key))).unwrap()))
    }
}
