//! How clients find the members, recognize them, and authenticate.
//!
//! Clones share everything that changes: a member that rejoins gets a new ID, and the clients'
//! certificate is renewed in its files.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::RwLock;
use raft_kv::certificates::read_credentials_in;
use raft_kv::{Client, NodeId};
use raft_kv_grpc::worker_client::channel;
use tonic::transport::Channel;

/// The addresses, IDs and client certificate with which clients reach the members.
#[derive(Clone, Debug)]
pub struct MemberDirectory {
    /// The program `raft-kv`.
    binary: PathBuf,
    /// The directory with the files of members and clients.
    dir: PathBuf,
    /// Names, addresses (`host:port`), and addresses for gRPC.
    members: Vec<(String, String, String)>,
    /// Node IDs in hexadecimal; empty while a member is removed.
    ids: Arc<RwLock<Vec<String>>>,
}

impl MemberDirectory {
    /// Creates it from the name, the two addresses and the ID of each member.
    pub(super) fn new(
        binary: &Path,
        dir: &Path,
        members: impl Iterator<Item = [String; 4]>,
    ) -> Self {
        let (members, ids) = members.map(|[name, addr, grpc, id]| ((name, addr, grpc), id)).unzip();
        // The paths must be absolute, because commands run in another directory.
        let [binary, dir] =
            [binary, dir].map(|path| path.canonicalize().unwrap_or_else(|_| path.to_owned()));
        Self { binary, dir, members, ids: Arc::new(RwLock::new(ids)) }
    }

    /// The directory with the files of members and clients.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory with the clients' certificate, key and trusted roots.
    pub fn client_files(&self) -> PathBuf {
        self.dir.join("client")
    }

    /// A `raft-kv` command that prints JSON, and runs in [`dir`](Self::dir).
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--json").current_dir(&self.dir);
        command
    }

    /// Like [`command`](Self::command), for a client that prefers the member `first`.
    pub fn client_command(&self, args: &[&str], first: usize) -> Command {
        let endpoints = self.endpoints(&self.all_from(first)).join(",");
        let mut command = self.command(args);
        command.args(["--endpoints", &endpoints, "--cert-dir"]).arg(self.client_files());
        command
    }

    /// Number of members.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// The name of a member.
    pub fn name(&self, index: usize) -> &str {
        &self.members[index].0
    }

    /// The index of the member with this ID; `None` if it was removed.
    pub fn find(&self, id: NodeId) -> Option<usize> {
        let id = id.to_string();
        self.ids.read().iter().position(|known| *known == id)
    }

    /// Sets the ID of a member; an empty ID means that it was removed. Indices of temporary members
    /// are ignored.
    pub fn set_id(&self, index: usize, id: &str) {
        if let Some(known) = self.ids.write().get_mut(index) {
            id.clone_into(known);
        }
    }

    /// The indices of all members, beginning with `first`.
    pub fn all_from(&self, first: usize) -> Vec<usize> {
        (0..self.len()).map(|step| (first + step) % self.len()).collect()
    }

    /// A client connected to these members; the first one is preferred. It follows replacements of
    /// the root certificate.
    ///
    /// # Errors
    /// No member answers.
    pub async fn connect(&self, members: &[usize]) -> Result<Client, String> {
        self.connect_as(&self.client_files(), members).await
    }

    /// Like [`connect`](Self::connect), with the certificate in another directory.
    ///
    /// # Errors
    /// No member answers, or the client is rejected.
    pub async fn connect_as(&self, files: &Path, members: &[usize]) -> Result<Client, String> {
        Client::connect_renewing(&self.endpoints(members), files)
            .await
            .map_err(|error| error.to_string())
    }

    /// A gRPC channel to one member, with the certificate that is in `files` now.
    ///
    /// # Errors
    /// The member does not answer, or the client is rejected.
    pub async fn channel_as(&self, files: &Path, member: usize) -> Result<Channel, String> {
        let credentials = read_credentials_in(files).map_err(|error| error.to_string())?;
        channel(&self.members[member].2, &credentials).await.map_err(|error| error.to_string())
    }

    /// The address of a member for gRPC.
    pub(crate) fn grpc_addr(&self, member: usize) -> &str {
        &self.members[member].2
    }

    /// The addresses of all members for gRPC.
    pub(crate) fn grpc_addrs(&self) -> Vec<String> {
        (0..self.len()).map(|member| self.grpc_addr(member).to_owned()).collect()
    }

    /// The addresses of these members.
    pub(crate) fn endpoints(&self, members: &[usize]) -> Vec<String> {
        members.iter().map(|&index| self.members[index].1.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_changes_of_ids() {
        let members = [1, 2]
            .map(|id| [format!("n{id}"), String::new(), String::new(), NodeId(id).to_string()]);
        let directory = MemberDirectory::new(Path::new(""), Path::new(""), members.into_iter());
        let clone = directory.clone();
        assert_eq!(clone.find(NodeId(2)), Some(1));
        directory.set_id(1, "");
        assert_eq!(clone.find(NodeId(2)), None);
        directory.set_id(1, &NodeId(3).to_string());
        assert_eq!(clone.find(NodeId(3)), Some(1));
        assert_eq!(clone.name(1), "n2");
        // A temporary member is not listed.
        directory.set_id(2, "4");
        assert_eq!(clone.all_from(1), [1, 0]);
    }
}
