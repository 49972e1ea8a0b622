//! Loads the client CA, and the server certificate for etcd clients. Other programs renew these
//! files, so they are reloaded when they change. If a new file cannot be used, the previous
//! certificates stay in use.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use raft_kv::serving::LiveTrust;
use raft_kv::serving::{EtcdClientTls, NextRound, RoundResult, TaskError};
use raft_kv::{Node, Rejection};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

/// How often the files are read.
const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The content of each file.
type Contents = Vec<Zeroizing<Vec<u8>>>;
type AddToTls = fn(EtcdClientTls, &Contents) -> Result<EtcdClientTls, Rejection>;

/// Reads a regular file. Other kinds of files, such as pipes, could block forever or never end.
fn read_file(file: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let content = match std::fs::metadata(file) {
        Ok(found) if !found.is_file() => {
            return Err(format!("{}: it is not a regular file", file.display()));
        }
        Ok(_) => std::fs::read(file),
        Err(error) => Err(error),
    };
    content.map(Zeroizing::new).map_err(|error| format!("{}: {error}", file.display()))
}

/// A group of files that can only be used together, such as a certificate and its key.
struct FileSet {
    /// The names of the settings that specify these files, for messages.
    settings: &'static str,
    files: Vec<PathBuf>,
    add: AddToTls,
    used: Contents,
    /// Why the files can't be used at the moment.
    problem: Option<String>,
}

impl FileSet {
    fn new(settings: &'static str, files: Vec<PathBuf>, add: AddToTls) -> Result<Self, Rejection> {
        let mut set = Self { settings, files, add, used: Contents::new(), problem: None };
        match set.read() {
            Ok(_) => Ok(set),
            Err(why) => Err(Rejection::invalid(settings, why)),
        }
    }

    /// Reads the files. Returns whether they have changed.
    fn read(&mut self) -> Result<bool, String> {
        let contents =
            self.files.iter().map(|file| read_file(file)).collect::<Result<Contents, _>>()?;
        if contents == self.used {
            return Ok(false);
        }

        let tls = (self.add)(EtcdClientTls::default(), &contents)
            .map_err(|rejection| format!("{}: {rejection}", self.files[0].display()))?;
        let file = self.files[0].display();
        let now = SystemTime::now();
        if let Err(rejection) = tls.check_server_date(now) {
            // At startup, accept the certificate anyway, because there is no better one to fall
            // back on.
            if !self.used.is_empty() {
                return Err(format!("{file}: {rejection}"));
            }
            tracing::warn!(%file, "{rejection}; until then, clients of the etcd API can't connect");
        }

        let ignored = tls.ignored_certificates();
        if ignored > 0 {
            tracing::warn!(
                %file,
                ignored,
                "some certificates in the file are ignored, because they are not CA certificates"
            );
        }

        let invalid = tls.invalid_client_cas(now);
        if invalid > 0 {
            tracing::warn!(
                %file,
                invalid,
                "some CAs in the file have expired or are not valid yet; their clients are rejected"
            );
        }

        self.used = contents;
        Ok(true)
    }

    /// Like [`read`](Self::read), but stores any problem instead of returning it.
    fn read_again(&mut self) -> bool {
        let (changed, problem) = match self.read() {
            Ok(changed) => (changed, None),
            Err(problem) => (false, Some(problem)),
        };
        let settings = self.settings;
        if changed {
            tracing::info!(settings, "the new certificates are in use");
        }
        self.problem = problem;
        changed
    }
}

/// The certificates that the listener uses for etcd clients, in addition to the cluster's own.
pub struct ClientTlsFiles(Vec<FileSet>);

impl ClientTlsFiles {
    /// Reads the files that are given: the CAs of clients, and the server certificate with its key.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] if a file cannot be used, or if only one of `etcd_cert` and
    /// `etcd_key` is given.
    pub fn read(
        client_ca: Option<PathBuf>,
        etcd_cert: Option<PathBuf>,
        etcd_key: Option<PathBuf>,
    ) -> Result<Self, Rejection> {
        let mut sets = Vec::new();
        if let Some(file) = client_ca {
            let add: AddToTls = |tls, contents| tls.with_client_ca(&contents[0]);
            sets.push(FileSet::new("client-ca", vec![file], add)?);
        }

        match (etcd_cert, etcd_key) {
            (Some(cert), Some(key)) => {
                let add: AddToTls =
                    |tls, contents| tls.with_server_certificate(&contents[0], &contents[1]);
                sets.push(FileSet::new("etcd-cert, etcd-key", vec![cert, key], add)?);
            }
            (None, None) => {}
            _ => {
                return Err(Rejection::invalid(
                    "etcd-cert, etcd-key",
                    "they must be given together",
                ));
            }
        }
        Ok(Self(sets))
    }

    fn tls(&self) -> EtcdClientTls {
        self.0.iter().fold(EtcdClientTls::default(), |tls, set| {
            (set.add)(tls, &set.used).expect("it was checked when it was read")
        })
    }

    /// Installs the certificates in `node`'s listener, and keeps reloading the files until the node
    /// stops. Call this within a tokio runtime.
    pub fn keep_current(mut self, node: &Node) {
        if self.0.is_empty() {
            return;
        }

        let trust = node.trust();
        let (sender, problems) = mpsc::channel(1);
        trust.set_etcd_client_tls(self.tls());

        // Use a dedicated thread, because a file on a network filesystem can block for as long as
        // the network is down. The process can exit without waiting for this thread, but not for
        // the runtime's threads.
        #[expect(clippy::disallowed_methods, reason = "a background task reads its reports")]
        thread::spawn(move || {
            while sender.blocking_send(self.problem()).is_ok() {
                thread::sleep(READ_INTERVAL);
                self.read_again(&trust);
            }
        });

        let mut tasks = node.local().background_tasks();
        tasks.repeat("certificate-files", problems, |problems| next_problem(problems).boxed());
        tasks.detach();
    }

    fn problem(&self) -> Option<String> {
        self.0.iter().find_map(|set| Some(format!("{}: {}", set.settings, set.problem.as_ref()?)))
    }

    /// Reads the files again, and uses what has changed.
    fn read_again(&mut self, trust: &LiveTrust) {
        let changed: Vec<bool> = self.0.iter_mut().map(FileSet::read_again).collect();
        if changed.contains(&true) {
            trust.set_etcd_client_tls(self.tls());
        }
    }
}

/// Waits until the files have been read again.
async fn next_problem(problems: &mut mpsc::Receiver<Option<String>>) -> RoundResult {
    match problems.recv().await.expect("the thread does not panic") {
        Some(why) => Err(TaskError::Other(format!("{why}; the previous certificates stay in use"))),
        None => Ok(NextRound::now()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raft_kv::{ClusterId, Credentials, NodeId, Role};
    use raft_kv_pki::{LEAF_VALIDITY, RootKey, Subject};

    use super::*;

    const CLUSTER: ClusterId = ClusterId(1);

    /// The credentials of a member, with a certificate that was issued at this time.
    fn member(issued: SystemTime) -> Credentials {
        let (node, name, hosts) = (NodeId(1), String::new(), Vec::new());
        let subject = Subject { cluster: CLUSTER, node, role: Role::Manager, name, hosts };
        RootKey::generate(CLUSTER, issued)
            .issue_credentials(&subject, issued, LEAF_VALIDITY)
            .unwrap()
    }

    #[test]
    fn changed_files_are_used_if_they_are_valid() {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = temp_dir.path().join("ca.crt");
        let credentials = member(SystemTime::now());
        fs::write(&file, credentials.to_pem().cacert).unwrap();
        let trust = LiveTrust::new(credentials).unwrap();
        let mut files = ClientTlsFiles::read(Some(file.clone()), None, None).unwrap();
        let changed = trust.changed();
        for content in [Some("not a certificate"), None] {
            match content {
                Some(content) => fs::write(&file, content).unwrap(),
                None => fs::remove_file(&file).unwrap(),
            }
            files.read_again(&trust);
            assert!(!changed.has_changed().unwrap(), "{content:?}");
        }
        fs::write(&file, member(SystemTime::now()).to_pem().cacert).unwrap();
        files.read_again(&trust);
        assert!(changed.has_changed().unwrap());
    }

    #[test]
    fn only_a_valid_server_certificate_replaces_another_one() {
        let temp_dir = tempfile::tempdir().unwrap();
        let [cert, key] = ["tls.crt", "tls.key"].map(|name| temp_dir.path().join(name));
        let write = |issued| {
            let files = member(issued).to_pem();
            fs::write(&cert, files.cert).unwrap();
            fs::write(&key, files.key).unwrap();
        };
        let read = || ClientTlsFiles::read(None, Some(cert.clone()), Some(key.clone())).unwrap();

        let now = SystemTime::now();
        write(now);
        let mut files = read();

        for invalid in [now - LEAF_VALIDITY * 2, now + LEAF_VALIDITY] {
            write(invalid);
            assert!(!files.0[0].read_again());
            // A member starts nevertheless.
            read();
        }

        write(now);
        assert!(files.0[0].read_again());
    }

    #[test]
    fn problems_name_the_setting_and_the_file() {
        let missing = || Some(PathBuf::from("no/such/file"));
        let why =
            |result: Result<ClientTlsFiles, Rejection>| result.err().expect("it fails").to_string();
        assert!(
            why(ClientTlsFiles::read(missing(), None, None)).contains("client-ca: no/such/file: ")
        );
        let device = Some(PathBuf::from("/dev/null"));
        assert!(
            why(ClientTlsFiles::read(device, None, None))
                .contains("/dev/null: it is not a regular file")
        );
        assert!(
            why(ClientTlsFiles::read(None, missing(), None)).contains("must be given together")
        );
        assert!(ClientTlsFiles::read(None, None, None).is_ok());
    }
}
