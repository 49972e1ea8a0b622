//! The secrets that commands need: join tokens, unlock keys, backup keys and passwords. They are
//! read from a file, standard input or the environment. No option takes a secret as its value,
//! because every user of a machine can see the command lines of running processes.
//!
//! `RAFT_KV_TOKEN` contains a join token, and `RAFT_KV_TOKEN_FILE` names a file with one. The
//! unlock key and the backup key have such a pair of variables too, but passwords do not.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use raft_kv::backups::BackupKey;
use raft_kv::certificates::UnlockKey;
use zeroize::Zeroizing;

use crate::failure::Failure;
use crate::standard_stream::is_standard_stream;

/// The maximum number of bytes to read. Every secret is shorter than this.
const MAX_BYTES: u64 = 1024;
/// The prefixes of the secrets that raft-kv creates.
const PREFIXES: [&str; 4] =
    ["RAFTKV-1-", "RAFTKV-CLUSTER-", "RAFTKV-UNLOCK-1-", "RAFTKV-BACKUP-1-"];

/// A kind of secret.
pub struct Secret {
    /// The secret's name in messages.
    name: &'static str,
    /// The environment variable that contains the secret.
    pub variable: &'static str,
}

pub const JOIN_TOKEN: Secret = Secret { name: "join token", variable: "RAFT_KV_TOKEN" };
pub const UNLOCK_KEY: Secret = Secret { name: "unlock key", variable: "RAFT_KV_UNLOCK_KEY" };
pub const BACKUP_KEY: Secret = Secret { name: "backup key", variable: "RAFT_KV_BACKUP_KEY" };
pub const SECRETS: [&Secret; 3] = [&JOIN_TOKEN, &UNLOCK_KEY, &BACKUP_KEY];

impl Secret {
    /// Returns the environment variable that names a file containing the secret.
    pub fn file_variable(&self) -> String {
        format!("{}_FILE", self.variable)
    }

    /// Returns whether the environment contains the secret or names its file.
    pub fn is_in_environment(&self) -> bool {
        variable(self.variable).or_else(|| variable(&self.file_variable())).is_some()
    }

    /// Returns the file that contains the secret: the `given` file, or else the file named in the
    /// environment.
    pub fn file(&self, given: Option<&Path>) -> Option<PathBuf> {
        given.map(Path::to_owned).or_else(|| variable(&self.file_variable()).map(PathBuf::from))
    }

    /// Reads the secret from the first source that is set: `file`, the file named by the `_FILE`
    /// variable, or the variable that contains the secret. Returns `None` if none is set.
    pub fn read(&self, file: Option<&Path>) -> Result<Option<Zeroizing<String>>, Failure> {
        if let Some(file) = self.file(file) {
            return self.read_file(&file).map(Some);
        }

        let Some(text) = variable(self.variable) else { return Ok(None) };
        let text = text.into_string();
        let text =
            text.map_err(|_| Failure::usage(format!("{} is not valid UTF-8", self.variable)))?;
        Ok(Some(Zeroizing::new(text)))
    }

    /// Reads the first line of `file`, or of standard input for `-`.
    pub fn read_file(&self, file: &Path) -> Result<Zeroizing<String>, Failure> {
        read_secret_file(self.name, file)
    }
}

/// Like [`Secret::read_file`], for a secret that has no variable.
pub fn read_secret_file(name: &str, file: &Path) -> Result<Zeroizing<String>, Failure> {
    let source =
        if is_standard_stream(file) { "standard input".into() } else { file.to_string_lossy() };
    let read = if is_standard_stream(file) {
        first_line(std::io::stdin().lock())
    } else {
        File::open(file).and_then(|file| first_line(BufReader::new(file)))
    };

    read.map_err(|error| {
        Failure::usage(format!("failed to read the {name} from {source}: {error}"))
    })
}

/// Reads an environment variable. An empty variable counts as unset.
fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Reads the join token of a new node, which must be given.
pub fn read_join_token(file: Option<&Path>) -> Result<Zeroizing<String>, Failure> {
    JOIN_TOKEN.read(file)?.ok_or_else(missing_join_token)
}

pub fn missing_join_token() -> Failure {
    Failure::usage(format!(
        "the join token is missing: `raft-kv token create` on a member creates one; give it with \
         --token-file FILE, or in the environment variable {}",
        JOIN_TOKEN.variable
    ))
}

fn first_line(from: impl BufRead) -> std::io::Result<Zeroizing<String>> {
    let mut text = Zeroizing::new(String::new());
    from.take(MAX_BYTES).read_line(&mut text)?;
    Ok(Zeroizing::new(text.lines().next().unwrap_or_default().to_owned()))
}

/// Whether the text contains a token or key.
pub fn contains_secret(text: &OsStr) -> bool {
    let text = text.to_string_lossy();
    PREFIXES.iter().any(|prefix| text.contains(prefix))
}

/// Rejects a command line that contains a token or key. The error does not repeat the secret.
pub fn reject_in(arguments: impl IntoIterator<Item = OsString>) -> Result<(), Failure> {
    if !arguments.into_iter().any(|argument| contains_secret(&argument)) {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "the command line contains a join token or a key, which other users of this machine can \
         see; replace it, and pass tokens with --token-file FILE or in the environment variable {}",
        JOIN_TOKEN.variable
    )))
}

/// Reads the unlock key from `file`, or from the environment if no file is given.
pub fn read_unlock_key(file: Option<&Path>) -> Result<Option<UnlockKey>, Failure> {
    Ok(UNLOCK_KEY.read(file)?.map(|text| text.parse::<UnlockKey>()).transpose()?)
}

/// Reads the backup key from `file`, or from the environment if no file is given.
pub fn read_backup_key(file: Option<&Path>) -> Result<Option<BackupKey>, Failure> {
    Ok(BACKUP_KEY.read(file)?.map(|text| text.parse::<BackupKey>()).transpose()?)
}

#[cfg(test)]
mod tests {
    use raft_kv::backups::BackupKey;
    use raft_kv::certificates::{ClusterToken, UnlockKey};

    use super::*;

    #[test]
    fn first_line_is_the_secret() {
        for (text, expect) in
            [("a b \n", "a b "), ("a\r\nb", "a"), ("a", "a"), ("\nb", ""), ("", "")]
        {
            assert_eq!(*first_line(text.as_bytes()).unwrap(), expect, "{text:?}");
        }
        let long = "a".repeat(5000);
        assert_eq!(first_line(long.as_bytes()).unwrap().len() as u64, MAX_BYTES);
    }

    #[test]
    fn missing_file_is_reported() {
        let failure = BACKUP_KEY.read(Some(Path::new("no/such/file"))).unwrap_err();
        assert!(failure.message.contains("backup key from no/such/file"), "{failure}");
    }

    #[test]
    fn secrets_in_arguments_are_rejected_and_not_repeated() {
        let check = |words: &[&str]| reject_in(words.iter().map(OsString::from));
        check(&["start", "--token-file", "RAFTKV-1"]).unwrap();
        let token = format!("RAFTKV-1-{}-{}", "a".repeat(52), "b".repeat(40));
        let (cluster, unlock) =
            (ClusterToken::generate().to_string(), UnlockKey::generate().to_text());
        for secret in [token, cluster, unlock, BackupKey::generate().to_text()] {
            for argument in [secret.clone(), format!("--token={secret}")] {
                let failure = check(&["start", &argument]).unwrap_err();
                assert!(failure.message.contains("--token-file"), "{failure}");
                assert!(!failure.message.contains(&secret[20..]), "{failure}");
            }
        }
    }
}
