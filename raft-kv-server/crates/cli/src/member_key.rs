//! The unlock key with which a command reads the certificate of the member on this machine.
//!
//! Most commands read the key from the environment. An archiver runs unattended, however, and
//! storing the key for it would defeat autolock. It therefore asks the running member, which
//! reveals the key to the owner of its data directory. The archiver keeps the key only in memory.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use raft_kv::DataDirError;
use raft_kv::certificates::{UnlockKey, credentials_unlocked, running_unlock_key};
use tokio::time::sleep;

use crate::failure::Failure;
use crate::secret::read_unlock_key;

/// How often an archiver checks whether it still has the right key.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The key that this process received from the member. Like a key in the environment, it applies to
/// every connection.
static KEY_FROM_MEMBER: Mutex<Option<UnlockKey>> = Mutex::new(None);

/// The unlock key that this process knows, if any.
pub fn unlock_key() -> Result<Option<UnlockKey>, Failure> {
    match KEY_FROM_MEMBER.lock().expect("no holder panics").clone() {
        Some(key) => Ok(Some(key)),
        None => read_unlock_key(None),
    }
}

/// Waits until this process can unlock the certificate in `data_dir`.
pub async fn wait_for_key(data_dir: &Path) {
    if fetch_if_needed(data_dir).await {
        return;
    }

    tracing::warn!(
        "waiting for the member in {} to be started and unlocked, because its certificate is \
         needed",
        data_dir.display()
    );
    while !fetch_if_needed(data_dir).await {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Fetches the key again whenever it is replaced, or autolock is turned on.
pub async fn follow_key(data_dir: &Path) -> ! {
    loop {
        sleep(CHECK_INTERVAL).await;
        wait_for_key(data_dir).await;
    }
}

/// Fetches the key from the member if the certificate is locked. Returns `false` if the member
/// cannot provide it. Any other problem with the certificate is reported when it is read.
async fn fetch_if_needed(data_dir: &Path) -> bool {
    let Ok(known) = unlock_key() else { return true };
    if !matches!(credentials_unlocked(data_dir, known.as_ref()), Err(DataDirError::Locked { .. })) {
        return true;
    }

    let Some(key) = running_unlock_key(data_dir).await else { return false };
    *KEY_FROM_MEMBER.lock().expect("no holder panics") = Some(key);
    true
}
