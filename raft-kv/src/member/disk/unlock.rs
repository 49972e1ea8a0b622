//! Unlocks a locked member. At startup, the member serves nothing and waits for the cluster's
//! unlock key on a Unix socket in its data directory. Only users with access to the directory can
//! connect. A running member reveals the key to them, in case it was lost or an attacker has
//! replaced it.

use std::path::Path;
use std::time::Duration;

use raft_kv_pki::UnlockKey;
use raft_kv_types::error::Rejection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::data_dir::UNLOCK_SOCKET;
use super::keystore::Keystore;
use super::local_socket;
use crate::error::DataDirError;
use crate::member::config::UnlockMode;

/// Maximum length of a message on the socket.
const MAX_TEXT: u64 = 256;
/// Timeout of a connection to the socket.
const TIMEOUT: Duration = Duration::from_secs(5);
const OPENED: &str = "opened";
/// The request for the key, and the response of a running member to everything else.
const SHOW: &str = "show";
const RUNNING: &str = "running";

fn failed(dir: &Path, error: &std::io::Error) -> DataDirError {
    let why = format!("its socket `{UNLOCK_SOCKET}` can't be used: {error}");
    DataDirError::unusable(dir, why)
}

/// Opens the keyring in `dir`, as `unlocking` says. The directory must be locked by this process.
pub(crate) async fn open_keystore(
    dir: &Path,
    unlocking: &UnlockMode,
) -> Result<Keystore, DataDirError> {
    match unlocking {
        UnlockMode::Fail => Keystore::open(dir, None),
        UnlockMode::Key(key) => Keystore::open(dir, Some(key)),
        UnlockMode::Wait if !Keystore::is_locked(dir)? => Keystore::open(dir, None),
        UnlockMode::Wait => {
            let waited = wait(dir).await;
            let _ = std::fs::remove_file(dir.join(UNLOCK_SOCKET));
            waited
        }
    }
}

async fn wait(dir: &Path) -> Result<Keystore, DataDirError> {
    let listener = local_socket::listen(dir, UNLOCK_SOCKET).map_err(|error| failed(dir, &error))?;
    tracing::warn!(
        "this member is locked and waits for the unlock key; run `raft-kv autolock unlock \
         --data-dir {}`",
        dir.display()
    );

    loop {
        let (mut stream, _) = listener.accept().await.map_err(|error| failed(dir, &error))?;
        let handed = async {
            let mut text = zeroize::Zeroizing::new(String::new());
            (&mut stream).take(MAX_TEXT).read_to_string(&mut text).await.ok()?;
            // An archiver keeps asking for the key, which is not a failed attempt to unlock.
            if *text == SHOW {
                return None;
            }

            let keystore = text
                .parse::<UnlockKey>()
                .map_err(DataDirError::from)
                .and_then(|key| Keystore::open(dir, Some(&key)));
            let response = match &keystore {
                Ok(_) => OPENED.to_owned(),
                Err(error) => error.to_string(),
            };

            // Errors are ignored, because the client may have disconnected.
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
            Some(keystore)
        };

        match tokio::time::timeout(TIMEOUT, handed).await {
            Ok(Some(Ok(keystore))) => return Ok(keystore),
            Ok(Some(Err(error @ DataDirError::Storage(_)))) => return Err(error),
            Ok(Some(Err(error))) => tracing::warn!(%error, "still locked"),
            Ok(None) | Err(_) => {}
        }
    }
}

/// Sends the unlock key to the locked member that is waiting in `data_dir`.
///
/// # Errors
/// [`DataDirError`]: no member is waiting there, or the key is wrong.
pub async fn unlock(data_dir: impl AsRef<Path>, key: &UnlockKey) -> Result<(), DataDirError> {
    let data_dir = data_dir.as_ref();
    let wrong = |why: &str| Err(DataDirError::unusable(data_dir, why));
    match ask(data_dir, &key.to_text()).await {
        Ok(response) if response == OPENED => Ok(()),
        Ok(response) if response.is_empty() => wrong("the member does not respond"),
        Ok(response) if response != RUNNING => {
            Err(Rejection::invalid("unlock key", response).into())
        }
        _ => {
            wrong("no member is waiting to be unlocked; it may be running already, or not started")
        }
    }
}

/// Sends a request to the socket. The response is empty if there is none in time.
async fn ask(data_dir: &Path, request: &str) -> std::io::Result<String> {
    let mut stream = local_socket::connect(data_dir, UNLOCK_SOCKET).await?;
    let mut response = String::new();
    let exchange = async {
        stream.write_all(request.as_bytes()).await?;
        stream.shutdown().await?;
        (&mut stream).take(4096).read_to_string(&mut response).await
    };
    let is_complete = matches!(tokio::time::timeout(TIMEOUT, exchange).await, Ok(Ok(_)));
    Ok(if is_complete { response } else { String::new() })
}

/// Responds on the socket of a running member. `current` returns the unlock key, if there is one.
pub(crate) async fn serve_key(
    dir: &Path,
    current: impl Fn() -> Option<UnlockKey>,
) -> std::io::Result<()> {
    let listener = local_socket::listen(dir, UNLOCK_SOCKET)?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let answered = async {
            let mut request = zeroize::Zeroizing::new(String::new());
            (&mut stream).take(MAX_TEXT).read_to_string(&mut request).await?;
            let key = if *request == SHOW { current() } else { None };
            if key.is_some() {
                tracing::info!(target: "audit", action = "unlock-key-show", caller = "owner of the data directory", from = "local", result = "ok");
            }
            stream.write_all(key.map_or(RUNNING.into(), |key| key.to_text()).as_bytes()).await
        };
        // The client may have disconnected.
        let _ = tokio::time::timeout(TIMEOUT, answered).await;
    }
}

/// Asks the running member in `data_dir` for the cluster's unlock key. It needs no quorum and no
/// certificate, only access to the directory. Returns `None` if no member runs there, or if
/// autolock is off.
pub async fn running_unlock_key(data_dir: impl AsRef<Path>) -> Option<UnlockKey> {
    ask(data_dir.as_ref(), SHOW).await.ok()?.parse().ok()
}

/// Whether the member in `data_dir` needs the unlock key to start.
///
/// # Errors
/// [`DataDirError`]: the directory holds no member, or is damaged.
pub fn is_locked(data_dir: impl AsRef<Path>) -> Result<bool, DataDirError> {
    Keystore::is_locked(data_dir.as_ref())
}
