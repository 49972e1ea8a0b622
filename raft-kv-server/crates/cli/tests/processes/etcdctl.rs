//! `etcdctl` with an administrator's certificate.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::client_files::ClientFiles;
use crate::process::{CommandOutput, Member, run};

pub struct Etcdctl {
    files: PathBuf,
    url: String,
}

impl Etcdctl {
    pub fn of(member: &Member, dir: &Path) -> Self {
        let ClientFiles(files) = ClientFiles::issue(member, "client", dir, &["--admin"]);
        assert!(fs::exists(files.join("cert.pem")).unwrap());
        Self { files, url: member.etcd_url.clone() }
    }

    pub fn run(&self, args: &[&str]) -> CommandOutput {
        self.run_with_input(args, "")
    }

    pub fn run_with_input(&self, args: &[&str], input: &str) -> CommandOutput {
        run(self.command(args), input.as_bytes())
    }

    /// The command with these arguments, to be run in the background.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = test_kit::etcdctl().expect("etcdctl is built");
        command
            .arg("--endpoints")
            .arg(&self.url)
            .args(["--dial-timeout=30s", "--command-timeout=30s"]);
        for (option, name) in
            [("--cacert", "cacert.pem"), ("--cert", "cert.pem"), ("--key", "key.pem")]
        {
            command.arg(option).arg(self.files.join(name));
        }
        command.args(args);
        command
    }
}
