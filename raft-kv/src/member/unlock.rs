//! Unlocks a locked member. At its start the member waits, without serving anything, for the
//! cluster's unlock key on a Unix socket in its data directory. Only users with access to the
//! directory can connect.

use std::path::Path;
use std::time::Duration;

use raft_kv_net::pki::UnlockKey;
use raft_kv_types::error::Rejection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::config::UnlockMode;
use super::keystore::Keystore;
use super::local_socket;
use super::start_error::StartError;

/// The socket's name in the data directory.
pub(crate) const SOCKET: &str = "unlock";
/// Maximum length of a message on the socket.
const MAX_TEXT: u64 = 256;
/// Timeout of a connection to the socket.
const TIMEOUT: Duration = Duration::from_secs(5);
const OPENED: &str = "opened";

fn failed(dir: &Path, error: &std::io::Error) -> StartError {
    let why = format!("its socket `{SOCKET}` can't be used: {error}");
    StartError::data_dir(dir, why)
}

/// Opens the keyring in `dir`, as `unlocking` says. The directory must be locked by this process.
pub(crate) async fn open_keystore(dir: &Path, unlocking: &UnlockMode) -> Result<Keystore, StartError> {
    match unlocking {
        UnlockMode::Fail => Keystore::open(dir, None),
        UnlockMode::Key(key) => Keystore::open(dir, Some(key)),
        UnlockMode::Wait if !Keystore::is_locked(dir)? => Keystore::open(dir, None),
        UnlockMode::Wait => {
            let waited = wait(dir).await;
            let _ = std::fs::remove_file(dir.join(SOCKET));
            waited
        }
    }
}

async fn wait(dir: &Path) -> Result<Keystore, StartError> {
    let listener = local_socket::listen(dir, SOCKET).map_err(|error| failed(dir, &error))?;
    tracing::warn!(
        "this member is locked and waits for the unlock key; run `raft-kv unlock --data-dir {}`",
        dir.display()
    );
    loop {
        let (mut stream, _) = listener.accept().await.map_err(|error| failed(dir, &error))?;
        let handed = async {
            let mut text = zeroize::Zeroizing::new(String::new());
            (&mut stream).take(MAX_TEXT).read_to_string(&mut text).await.ok()?;
            let keystore = text
                .parse::<UnlockKey>()
                .map_err(StartError::from)
                .and_then(|key| Keystore::open(dir, Some(&key)));
            let answer = match &keystore {
                Ok(_) => OPENED.to_owned(),
                Err(error) => error.to_string(),
            };
            // Errors are ignored, because the client may have disconnected.
            let _ = stream.write_all(answer.as_bytes()).await;
            let _ = stream.shutdown().await;
            Some(keystore)
        };
        match tokio::time::timeout(TIMEOUT, handed).await {
            Ok(Some(Ok(keystore))) => return Ok(keystore),
            Ok(Some(Err(error @ StartError::Storage(_)))) => return Err(error),
            Ok(Some(Err(error))) => tracing::warn!(%error, "still locked"),
            Ok(None) | Err(_) => {}
        }
    }
}

/// Sends the unlock key to the locked member that is waiting in `data_dir`.
///
/// # Errors
/// [`StartError`]: no member is waiting there, or the key is wrong.
pub async fn unlock(data_dir: &Path, key: &UnlockKey) -> Result<(), StartError> {
    let wrong = |why: String| StartError::data_dir(data_dir, why);
    let not_waiting = |_: std::io::Error| {
        wrong("no member is waiting to be unlocked; it may be running already, or not started".into())
    };
    let mut stream = local_socket::connect(data_dir, SOCKET).await.map_err(not_waiting)?;
    let mut answer = String::new();
    let asked = async {
        stream.write_all(key.to_text().as_bytes()).await?;
        stream.shutdown().await?;
        (&mut stream).take(4096).read_to_string(&mut answer).await
    };
    match tokio::time::timeout(TIMEOUT, asked).await {
        Ok(Ok(_)) if answer == OPENED => Ok(()),
        Ok(Ok(_)) if !answer.is_empty() => Err(Rejection::invalid("unlock key", answer).into()),
        _ => Err(wrong("the member does not respond".into())),
    }
}

/// Whether the member in `data_dir` needs the unlock key to start.
///
/// # Errors
/// [`StartError`]: the directory holds no member, or is damaged.
pub fn is_locked(data_dir: &Path) -> Result<bool, StartError> {
    Keystore::is_locked(data_dir)
}
