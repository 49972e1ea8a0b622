//! The error of a command: its message, and the exit code that tells the caller what to do next.
//! Scripts rely on the exit codes.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;

use raft_kv::auth::AuthRejection;
use raft_kv::backups::{BackupError, RestoreError};
use raft_kv::repair::StorageFailure;
use raft_kv::{DataDirError, Error, NotDone, Rejection, StartError, Unknown};
use serde::Serialize;

/// The category of a failure, which tells the caller how to react. It determines the exit code and
/// the `kind` in JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The request was rejected; nothing was changed.
    Rejected,
    /// The command line is invalid; nothing was sent.
    Usage,
    /// The request was certainly not executed, and can be retried after a pause.
    NotDone,
    /// The request may have been executed. The caller has to check before retrying it.
    Unknown,
    /// The member stopped, or its disk failed.
    Stopped,
    /// A key, lease or other object does not exist; nothing was changed.
    NotFound,
    /// The command succeeded only in part. The message says what was not done.
    Incomplete,
}

impl Kind {
    /// The exit code of the process.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Rejected => 1,
            Self::Usage => 2,
            Self::NotDone => 3,
            Self::Unknown => 4,
            Self::Stopped => 5,
            Self::NotFound => 6,
            Self::Incomplete => 7,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Usage => "usage",
            Self::NotDone => "not_done",
            Self::Unknown => "unknown",
            Self::Stopped => "stopped",
            Self::NotFound => "not_found",
            Self::Incomplete => "incomplete",
        }
    }
}

/// Why a command failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The category of the failure.
    pub kind: Kind,
    /// What failed, why, and what to do.
    pub message: String,
    /// Whether a full disk on this machine is the cause.
    pub is_disk_full: bool,
}

impl Failure {
    /// Creates a failure with a message.
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), is_disk_full: false }
    }

    /// Creates a failure for an invalid command line.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Kind::Usage, message)
    }

    /// Creates a failure for a command that needs a Cargo feature that this build lacks.
    #[cfg(not(all(feature = "cloud-storage", feature = "otlp")))]
    pub fn missing_feature(feature: &str) -> Self {
        Self::usage(format!(
            "this raft-kv was built without the feature {feature}; install a package, or build it \
             with `cargo xtask build`"
        ))
    }

    /// Creates a failure for a command that was rejected and has changed nothing.
    pub fn rejected(message: impl Into<String>) -> Self {
        Self::new(Kind::Rejected, message)
    }

    /// Creates a failure for a command whose target does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(Kind::NotFound, message)
    }

    /// Formats the failure for standard error.
    pub fn render(&self, json: bool) -> String {
        if !json {
            return format!("raft-kv: {}", crate::terminal_text::escape_hidden(&self.message));
        }

        let error = FailureJson {
            kind: self.kind.name(),
            message: &self.message,
            retry: self.kind == Kind::NotDone,
        };
        serde_json::to_string(&BTreeMap::from([("error", error)])).expect("it has only texts")
    }
}

#[derive(Serialize)]
struct FailureJson<'a> {
    kind: &'a str,
    message: &'a str,
    retry: bool,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Rejected(rejection) => return rejection.clone().into(),
            Error::NotDone(_) => Kind::NotDone,
            Error::Stopped(_) => Kind::Stopped,
            _ => Kind::Unknown,
        };

        let advice = match &error {
            Error::NotDone(NotDone::NoLeader) => {
                ", or run `raft-kv member ls` to see which members do not respond"
            }
            // The error itself says that the transaction was executed.
            Error::Unknown(Unknown::ResponseTooLarge) => "",
            Error::Unknown(_) => "; check the result before you repeat the command",
            _ => "",
        };

        let is_disk_full = matches!(&error, Error::Stopped(stopped) if stopped.is_disk_full);
        Self { is_disk_full, ..Self::new(kind, format!("{error}{advice}")) }
    }
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        let kind = match rejection {
            Rejection::KeyNotFound
            | Rejection::LeaseNotFound { .. }
            | Rejection::MemberNotFound { .. }
            | Rejection::ObjectNotFound { .. }
            | Rejection::Auth(AuthRejection::UserNotFound | AuthRejection::RoleNotFound) => {
                Kind::NotFound
            }
            _ => Kind::Rejected,
        };
        Self::new(kind, format!("rejected: {rejection}"))
    }
}

impl From<StorageFailure> for Failure {
    fn from(failed: StorageFailure) -> Self {
        Error::Stopped(failed.into()).into()
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Rejected(rejection) => rejection.into(),
            StartError::Storage(failed) => failed.into(),
            StartError::Cluster(error) => error.into(),
            StartError::DataDir(error) => error.into(),
            other => Self::rejected(format!("rejected: {other}")),
        }
    }
}

impl From<DataDirError> for Failure {
    fn from(error: DataDirError) -> Self {
        match error {
            DataDirError::Rejected(rejection) => rejection.into(),
            DataDirError::Storage(failure) => failure.into(),
            DataDirError::Inaccessible { ref source, .. } => Self {
                is_disk_full: matches!(
                    source.kind(),
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                ),
                ..Self::rejected(format!("rejected: {error}"))
            },
            // Nothing was changed. The caller has to use another directory or another command.
            other => Self::rejected(format!("rejected: {other}")),
        }
    }
}

impl From<RestoreError> for Failure {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Rejected(rejection) => rejection.into(),
            RestoreError::Backup(error) => error.into(),
            RestoreError::DataDir(error) => error.into(),
            RestoreError::Storage(failure) => failure.into(),
            RestoreError::Unavailable(error) => error.into(),
            other => Self::rejected(format!("rejected: {other}")),
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Rejected(rejection) => rejection.into(),
            BackupError::Damaged(failure) | BackupError::Storage(failure) => failure.into(),
            BackupError::Cluster(error) => error.into(),
            other => Self::new(Kind::NotDone, format!("not done: {other}")),
        }
    }
}

/// Returns the first paragraph of clap's error message. The rest makes sense only on the command
/// line.
pub(crate) fn clap_reason(error: &clap::Error) -> String {
    let text = error.to_string();
    let first = text.split("\n\n").next().unwrap_or_default();
    first.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {

    use raft_kv::serving::StorageFailureExt;

    use super::*;

    fn check(failure: Failure, code: u8, human: &str, json: &str) {
        assert_eq!(failure.kind.exit_code(), code);
        assert_eq!(failure.render(false), human);
        assert_eq!(failure.render(true), json);
    }

    #[test]
    fn errors_have_exit_code_text_and_json() {
        check(
            Error::Rejected(Rejection::NegativeRevision { revision: -1 }).into(),
            1,
            "raft-kv: rejected: invalid revision -1; use 0 or a positive number",
            r#"{"error":{"kind":"rejected","message":"rejected: invalid revision -1; use 0 or a positive number","retry":false}}"#,
        );
        check(
            Failure::usage("no"),
            2,
            "raft-kv: no",
            r#"{"error":{"kind":"usage","message":"no","retry":false}}"#,
        );
        check(
            Error::NotDone(NotDone::Unreachable("no member responds".into())).into(),
            3,
            "raft-kv: not done: no member responds",
            r#"{"error":{"kind":"not_done","message":"not done: no member responds","retry":true}}"#,
        );
        check(
            Error::Unknown(Unknown::ConnectionLost).into(),
            4,
            "raft-kv: outcome unknown: the connection was lost after the request was sent; check \
             the result before you repeat the command",
            r#"{"error":{"kind":"unknown","message":"outcome unknown: the connection was lost after the request was sent; check the result before you repeat the command","retry":false}}"#,
        );
        check(
            Error::NotDone(NotDone::NoLeader).into(),
            3,
            "raft-kv: not done: the cluster has no leader; try again in a second, or run `raft-kv \
             member ls` to see which members do not respond",
            r#"{"error":{"kind":"not_done","message":"not done: the cluster has no leader; try again in a second, or run `raft-kv member ls` to see which members do not respond","retry":true}}"#,
        );
        check(
            StorageFailure::new("f", "w", "n").into(),
            5,
            "raft-kv: stopped: f: w; n",
            r#"{"error":{"kind":"stopped","message":"stopped: f: w; n","retry":false}}"#,
        );
        check(
            Rejection::LeaseNotFound { id: 26 }.into(),
            6,
            "raft-kv: rejected: lease 1a does not exist or has expired; grant a new one",
            r#"{"error":{"kind":"not_found","message":"rejected: lease 1a does not exist or has expired; grant a new one","retry":false}}"#,
        );
        check(
            Rejection::ObjectNotFound { what: "token \"a\"".into() }.into(),
            6,
            "raft-kv: rejected: there is no token \"a\"",
            r#"{"error":{"kind":"not_found","message":"rejected: there is no token \"a\"","retry":false}}"#,
        );
    }

    #[test]
    fn startup_errors_are_distinguished() {
        let storage = StorageFailure::new("f", "w", "n");
        check(
            DataDirError::InUse { dir: "d".into() }.into(),
            1,
            "raft-kv: rejected: data directory d: another process uses it; stop that process, or \
             choose another directory",
            r#"{"error":{"kind":"rejected","message":"rejected: data directory d: another process uses it; stop that process, or choose another directory","retry":false}}"#,
        );
        for (error, code) in [
            (StartError::Rejected(Rejection::InvalidJoinToken { why: "w".into() }), 1),
            (StartError::Storage(storage), 5),
            (StartError::Cluster(Error::NotDone(NotDone::NoLeader)), 3),
        ] {
            assert_eq!(Failure::from(error).kind.exit_code(), code);
        }
    }
}
