//! Checks every file in the data directory of a stopped member. The check changes nothing, and
//! prevents the member from starting while it runs.

use std::fs;
use std::path::Path;

use raft_kv_consensus::check::{CheckAborted, Problem, Severity};
use raft_kv_consensus::ext::ProblemExt;
use raft_kv_consensus::log::LogSummary;
use raft_kv_formats::node_config::{NODE_FILE, NodeConfig};
use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::{Credentials, Identity, UnlockKey};
use raft_kv_rocks::check::{StateSummary, check_log, check_state};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::StorageFailure;

use super::{damage, old_epochs};
use crate::error::DataDirError;
use crate::member::disk::data_dir::{
    DAMAGE_FILE, DAMAGED_DIR, DataDir, FIRST_MINUTE_FILE, SECOND_CLUSTER_FILE, UNLOCK_SOCKET,
};
use crate::member::disk::etcd_guard::{ETCD_DIR, MEMBERS_FILE};
use crate::member::disk::keyring_file::KEYRING_FILE;
use crate::member::disk::keystore::Keystore;
use crate::member::disk::local_socket::MONITORING_SOCKET;
use crate::member::disk::metadata_copies;
use crate::member::disk::metadata_copies::COPIES_FILE;
use crate::member::disk::staging::{COMMITTED_DIR, is_installing, is_staging_dir};
use crate::threads::AUDITED_FILE;

/// Expected names in a data directory.
const KNOWN_NAMES: [&str; 14] = [
    AUDITED_FILE,
    MEMBERS_FILE,
    FIRST_MINUTE_FILE,
    SECOND_CLUSTER_FILE,
    ETCD_DIR,
    "cert",
    "log",
    "state",
    "lock",
    NODE_FILE,
    KEYRING_FILE,
    COPIES_FILE,
    MONITORING_SOCKET,
    UNLOCK_SOCKET,
];
/// The message for a directory in which a new member was committed, but not completely installed.
const INTERRUPTED_INSTALLATION: &str = "the process was interrupted while it moved a new member's files into place; the next start \
     moves the rest";
const TEMPORARY_DIRS: [&str; 3] = ["checkpoints", "incoming", "copies"];

/// The result of [`check_data_dir`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct CheckReport {
    /// All problems, the most severe first.
    pub problems: Vec<Problem>,
    /// The checks that could not be made, each with the reason.
    pub unseen: Vec<String>,
    /// Summary of the Raft log, if it is readable.
    pub log: Option<LogSummary>,
    /// Summary of the state, if it is undamaged.
    pub state: Option<StateSummary>,
}

impl CheckReport {
    /// Returns whether anything is damaged, even if an intact copy exists. Leftover files do not
    /// count.
    pub fn is_damaged(&self) -> bool {
        self.problems.iter().any(|problem| problem.severity > Severity::Note)
    }

    fn damage(&mut self, file: &Path, what: impl Into<String>) {
        self.problems.push(Problem::damage(file, None, what));
    }
}

/// Checks every file in `data_dir`, which must not be in use by any process. Because it reads all
/// files, the duration depends on the amount of data and the speed of the disk. Content that is
/// protected by autolock is checked only if the `unlock` key is given.
///
/// ```no_run
/// # fn example() -> Result<(), raft_kv::DataDirError> {
/// let report = raft_kv::repair::check_data_dir("data/manager-1", None)?;
/// for problem in &report.problems {
///     println!("{problem}");
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// [`DataDirError`] if the directory contains no member, is in use or is unreadable. Damage
/// is not an error; it is listed in the report.
pub fn check_data_dir(
    data_dir: impl AsRef<Path>,
    unlock: Option<&UnlockKey>,
) -> Result<CheckReport, DataDirError> {
    let data_dir = data_dir.as_ref();
    let dir = DataDir::inspect(data_dir)?;
    let mut report = CheckReport::default();
    check_names(data_dir, &mut report);

    if is_installing(data_dir) {
        // Some files have already been replaced and others have not, so they do not match.
        let committed = data_dir.join(COMMITTED_DIR);
        report.problems.push(Problem::spare(&committed, None, INTERRUPTED_INSTALLATION));
        report
            .unseen
            .push(format!("content of {}: {INTERRUPTED_INSTALLATION}", data_dir.display()));
        return Ok(report);
    }

    if let Err(error) = dir.check_modes() {
        report.damage(data_dir, error_text(error));
    }
    check_copies(data_dir, &mut report);

    let node = match dir.read_config() {
        Ok(node) => Some(node),
        Err(error) => {
            report.damage(&data_dir.join(NODE_FILE), error_text(error));
            None
        }
    };
    let identity = check_secrets(data_dir, unlock, &mut report);

    if let (Some(node), Some(identity)) = (&node, identity)
        && (identity.cluster, identity.node) != (node.cluster, node.node)
    {
        let what = format!(
            "it belongs to member {} of cluster {}, the certificate to member {} of cluster {}",
            node.node, node.cluster, identity.node, identity.cluster
        );
        report.damage(&data_dir.join(NODE_FILE), what);
    }

    let mut keep_going = |_| true;
    let problem_of = |aborted: CheckAborted, name: &str| match aborted {
        CheckAborted::Stopped => unreachable!("the check is never stopped"),
        CheckAborted::Failed(error) => Problem::unreadable(&data_dir.join(name), &error),
    };
    match check_log(&data_dir.join("log"), false, &mut keep_going) {
        Ok((problems, summary)) => {
            report.problems.extend(problems);
            report.log = summary;
        }
        Err(aborted) => report.problems.push(problem_of(aborted, "log")),
    }

    // A member that has joined but has not received a snapshot yet has no state.
    if data_dir.join("state").exists() || report.log.is_none_or(|log| log.boundary > 0) {
        match check_state(&data_dir.join("state"), &mut keep_going) {
            Ok((problems, summary)) => {
                report.problems.extend(problems);
                report.state = summary;
            }
            Err(aborted) => report.problems.push(problem_of(aborted, "state")),
        }
    }

    compare(data_dir, node.as_ref(), &mut report);
    report.problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    Ok(report)
}

/// Returns the text of an error without the directory, which the report names anyway.
fn error_text(error: DataDirError) -> String {
    match error {
        DataDirError::Unusable { why, .. } | DataDirError::Inaccessible { why, .. } => why,
        DataDirError::Storage(StorageFailure { why, .. }) => why,
        other => other.to_string(),
    }
}

/// Reports the files in `dir` that are unknown, left over or evidence of earlier damage.
fn check_names(dir: &Path, report: &mut CheckReport) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for path in entries.map(|entry| entry.path()) {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let has_entries = || fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some());

        if name == DAMAGED_DIR {
            report.problems.push(Problem::note(
                &path,
                "files replaced by a repair; remove them when they are no longer needed",
            ));
        } else if TEMPORARY_DIRS.contains(&name) {
            if has_entries() {
                report
                    .problems
                    .push(Problem::note(&path, "left-over files; the next start removes them"));
            }
        } else if name == DAMAGE_FILE {
            let recorded =
                damage::recorded_damage(dir).map(|noted| format!("{}: {}", noted.file, noted.why));
            report.damage(
                &path,
                format!(
                    "found while the member was running: {}; the next start gets the data from the \
                     other members",
                    recorded.unwrap_or_default()
                ),
            );
        } else if let Some(epoch) = old_epochs::epoch_of(name) {
            let what = format!(
                "data of epoch {epoch}, replaced by a recovery; remove it when it is no longer \
                 needed"
            );
            report.problems.push(Problem::note(&path, what));
        } else if is_staging_dir(name) {
            if name != COMMITTED_DIR {
                let what =
                    "left over from an interrupted operation and not used; it can be removed";
                report.problems.push(Problem::note(&path, what));
            }
        } else if !KNOWN_NAMES.contains(&name) {
            report.problems.push(Problem::note(&path, "unknown or left-over file; it is not used"));
        }
    }
}

/// Compares the small metadata files with their redundant copies.
fn check_copies(dir: &Path, report: &mut CheckReport) {
    let file = dir.join(COPIES_FILE);
    let Some(copies) = metadata_copies::read(dir) else {
        let what =
            "it is missing or damaged; the next start creates it again from the original files";
        return report.problems.push(Problem::spare(&file, None, what));
    };
    let damaged = metadata_copies::damaged_files(dir, &copies);

    for (name, copy) in &copies {
        let original = metadata_copies::read_original(dir, name);
        if original.as_ref() == Some(copy) {
            continue;
        }

        let path = dir.join(name);
        let offset = original.as_ref().and_then(|original| {
            let index = original.iter().zip(copy.iter()).position(|(a, b)| a != b);
            index.or_else(|| {
                (original.len() != copy.len()).then_some(original.len().min(copy.len()))
            })
        });

        let what = match (&original, damaged.contains(&name.as_str())) {
            (None, _) => "it is missing; its copy is intact, and the next start restores it",
            (_, true) => "it is damaged; its copy is intact, and the next start restores it",
            (_, false) => {
                "it differs from its copy, because of a crash during an update or because one is \
                 damaged"
            }
        };

        report.problems.push(Problem::spare(&path, offset.map(|index| index as u64), what));
    }
}

/// Checks the keyring, the certificate and its key. Returns the identity in the certificate.
fn check_secrets(
    dir: &Path,
    unlock: Option<&UnlockKey>,
    report: &mut CheckReport,
) -> Option<Identity> {
    let identity = certificate(dir, report);

    match Keystore::open(dir, unlock) {
        Ok(keystore) => {
            if let Err(problem) = keystore.check_private_key(identity.is_some()) {
                report.problems.push(problem);
            }
        }
        Err(DataDirError::Locked { wrong, .. }) => {
            let why = if wrong {
                "the unlock key is wrong"
            } else {
                &format!("it is locked; set {}", Advice::UnlockKey)
            };
            report.unseen.push(format!("content of {}: {why}", dir.join(KEYRING_FILE).display()));
        }
        Err(other) => report.damage(&dir.join(KEYRING_FILE), error_text(other)),
    }
    identity
}

/// Checks that the certificate is readable and valid under the stored roots. An expired certificate
/// does not count as damage.
fn certificate(dir: &Path, report: &mut CheckReport) -> Option<Identity> {
    let cacert = metadata_copies::read_original(dir, metadata_copies::CACERT);
    let cert = metadata_copies::read_original(dir, metadata_copies::CERT);
    let chain = cert.as_ref().and_then(|text| pem::parse_many(text).ok()).unwrap_or_default();
    let chain: Vec<Vec<u8>> = chain.into_iter().map(pem::Pem::into_contents).collect();
    let credentials = Credentials { chain, ..Credentials::default() };

    let identity = match credentials.identity() {
        Ok(identity) => identity,
        Err(rejection) => {
            report.damage(&dir.join(metadata_copies::CERT), rejection.to_string());
            return None;
        }
    };

    let is_expired =
        credentials.check_date(std::time::SystemTime::now(), "the member renews it").is_err();
    if !is_expired && !metadata_copies::is_trusted(cacert.as_ref(), cert.as_ref()) {
        let what = "this certificate is not valid under the roots in cert/cacert.pem; one of the \
                    two files is damaged";
        report.damage(&dir.join(metadata_copies::CERT), what);
    }
    Some(identity)
}

/// Checks that the log, the state and the identity belong together.
fn compare(dir: &Path, node: Option<&NodeConfig>, report: &mut CheckReport) {
    let log_dir = dir.join("log");
    let state_dir = dir.join("state");

    if let Some(log) = report.log {
        if let Some(node) = node
            && (log.identity.cluster, log.identity.node) != (node.cluster, node.node)
        {
            let what = format!(
                "it belongs to member {} of cluster {}",
                log.identity.node, log.identity.cluster
            );
            report.damage(&log_dir, what);
        }

        let applied = report.state.as_ref().map(|state| state.applied.index);
        if let Some(applied) = applied.filter(|applied| *applied < log.boundary) {
            let what = format!(
                "the state ends with entry {applied}, but the log starts after entry {}: the \
                 entries in between are missing",
                log.boundary
            );
            report.damage(&state_dir, what);
        }
    }

    let cluster = report.state.as_ref().map(|state| state.cluster);
    if let (Some(found), Some(node)) = (cluster, node)
        && found != node.cluster
    {
        report.damage(&state_dir, format!("it belongs to cluster {found}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The problems reported for one entry in a data directory.
    fn problems_of(name: &str) -> Vec<Problem> {
        let dir = tempfile::tempdir().unwrap();
        if name == DAMAGE_FILE {
            fs::write(dir.path().join(name), "/d/log/segment-1\nits end is missing\n").unwrap();
        } else {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        let mut report = CheckReport::default();
        check_names(dir.path(), &mut report);
        report.problems
    }

    #[test]
    fn every_entry_of_a_data_directory_is_reported() {
        let check = |name: &str, expect: Option<(Severity, &str)>| {
            let problems = problems_of(name);
            match (expect, problems.as_slice()) {
                (None, []) => {}
                (Some((harm, part)), [problem]) => {
                    assert!(
                        problem.severity == harm && problem.description.contains(part),
                        "{name}: {problem:?}"
                    );
                }
                _ => panic!("{name}: {problems:?}"),
            }
        };

        check("log", None);
        check("first-minute", None);
        check("incoming", None);

        check("epoch-7", Some((Severity::Note, "epoch 7")));
        check("epoch-7-2", Some((Severity::Note, "epoch 7")));
        check("epoch-7-1", Some((Severity::Note, "unknown or left-over")));
        check("epoch-x", Some((Severity::Note, "unknown or left-over")));

        check("staging.recover", Some((Severity::Note, "left over from an interrupted")));
        check("staging.complete", None);
        check("damaged", Some((Severity::Note, "replaced")));
        check("damage", Some((Severity::Damage, "its end is missing")));
        check("notes.txt", Some((Severity::Note, "unknown or left-over")));
    }
}
