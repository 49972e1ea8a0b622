//! The keyring file: the cluster's data keys and the private key of this member's certificate,
//! encrypted with a key of this member. While autolock is off, that member key is in the same file
//! in plaintext. While autolock is on, it is encrypted with the cluster's unlock key, and the file
//! is the only place with the certificate's private key.
//!
//! The file is replaced atomically and durably before the keyring in memory changes. Everything
//! encrypted with one of its keys can therefore be decrypted after a crash. The file must never
//! contain the unlock key.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_consensus::check::Problem;
use raft_kv_consensus::ext::ProblemExt;
use raft_kv_pki::ext::UnlockKeyExt;
use raft_kv_pki::{
    Credentials, DataKeyCipher, Keyring, PemFiles, UnlockKey, read_credentials, write_credentials,
    write_private,
};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{DataKey, DataKeyId, SealingKeys, wire_struct};
use zeroize::Zeroizing;

use super::files::{failed, unless_missing};
use super::keyring_file::{
    KEYRING_FILE, KeyringFile, StoredMemberKey, with_checksum, without_checksum,
};
use super::metadata_copies;
use super::staging::current_path;
use crate::error::DataDirError;

/// The encryption context of the file's content.
const CONTENT: &str = "keyring";
const FORMAT: u32 = 1;
/// Number of certificate keys that are kept: the current one and the previous one, in case of a
/// crash during a renewal.
const NODE_KEYS: usize = 2;

#[derive(Clone)]
struct KeyringContent {
    keys: SealingKeys,
    /// The private keys of this member's certificates, newest first.
    node_keys: Vec<Bytes>,
}
wire_struct!(KeyringContent { keys, node_keys });

#[derive(Clone)]
struct OpenKeyring {
    version: u64,
    /// The member key as it is in the file.
    stored_key: StoredMemberKey,
    member_key: DataKey,
    content: KeyringContent,
}

/// This member's keyring and its file.
pub(crate) struct Keystore {
    dir: PathBuf,
    keyring: Keyring,
    open: Mutex<OpenKeyring>,
}

impl OpenKeyring {
    fn save(&self, dir: &Path) -> Result<(), StorageFailure> {
        let plain = Zeroizing::new(self.content.to_bytes().to_vec());
        let file = KeyringFile {
            format: FORMAT,
            version: self.version,
            member_key: self.stored_key.clone(),
            content: self.member_key.seal(CONTENT, &plain),
        };
        write_private(&dir.join(KEYRING_FILE), &with_checksum(&file.to_bytes()))?;
        // Update the copies immediately, because they must not keep the plaintext of what has just
        // been locked.
        metadata_copies::refresh(dir)
    }

    /// Replaces the member key, and encrypts it if there is an unlock key.
    fn rekey(&mut self, version: u64, unlock: Option<&UnlockKey>) {
        self.member_key = DataKey::generate(0);
        self.version = version;
        self.stored_key = match unlock {
            Some(unlock) => {
                StoredMemberKey::Wrapped { version, key: unlock.wrap(&self.member_key) }
            }
            None => StoredMemberKey::Clear(self.member_key.clone()),
        };
    }
}

fn read(dir: &Path) -> Result<KeyringFile, DataDirError> {
    let path = current_path(dir, KEYRING_FILE);
    let wrong = |why: String| DataDirError::unusable(dir, why);
    let bytes = fs::read(&path).map_err(|error| {
        wrong(format!(
            "its file `{KEYRING_FILE}` can't be read: {error}; the member can't start without it: \
             {DAMAGED}"
        ))
    })?;

    let body = without_checksum(&bytes).map(Bytes::copy_from_slice);
    let file = body.and_then(|body| KeyringFile::from_bytes(body).ok());
    let file =
        file.ok_or_else(|| wrong(format!("its file `{KEYRING_FILE}` is damaged; {DAMAGED}")))?;
    if file.format != FORMAT {
        return Err(wrong(format!(
            "its file `{KEYRING_FILE}` has format {} of a newer version",
            file.format
        )));
    }
    Ok(file)
}

const DAMAGED: &str =
    "remove this member from the cluster, empty the directory and let it join again";

fn key_text(key: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("PRIVATE KEY", key), config)
}

impl Keystore {
    /// Creates the file of a new member.
    pub(crate) fn create(
        dir: &Path,
        keys: SealingKeys,
        node_key: &[u8],
    ) -> Result<Self, DataDirError> {
        let keyring = Keyring::from_keys(keys.keys.clone(), keys.active)?;
        let (version, unlock) = match &keys.unlock {
            Some((version, key)) => (*version, UnlockKey::from_bytes(key.key.as_ref())),
            None => (0, None),
        };

        let member_key = DataKey::generate(0);
        let content =
            KeyringContent { keys: SealingKeys { unlock: None, ..keys }, node_keys: Vec::new() };
        let mut open = OpenKeyring {
            version,
            stored_key: StoredMemberKey::Clear(member_key.clone()),
            member_key,
            content,
        };
        if unlock.is_some() {
            open.content.node_keys = vec![Bytes::copy_from_slice(node_key)];
            open.rekey(version, unlock.as_ref());
        }

        open.save(dir)?;
        Ok(Self { dir: dir.into(), keyring, open: Mutex::new(open) })
    }

    /// Returns the keystore for the same files, after they have been moved to `dir`.
    pub(crate) fn moved_to(self, dir: &Path) -> Self {
        Self { dir: dir.into(), ..self }
    }

    /// Whether the member in `dir` needs the unlock key to start.
    pub(crate) fn is_locked(dir: &Path) -> Result<bool, DataDirError> {
        Ok(matches!(read(dir)?.member_key, StoredMemberKey::Wrapped { .. }))
    }

    /// Opens the file of an existing member.
    ///
    /// # Errors
    /// [`DataDirError::Locked`] if the unlock key is missing or wrong.
    pub(crate) fn open(dir: &Path, unlock: Option<&UnlockKey>) -> Result<Self, DataDirError> {
        let file = read(dir)?;
        let locked = |wrong: bool| DataDirError::Locked { dir: dir.into(), wrong };
        let member_key = match &file.member_key {
            StoredMemberKey::Clear(key) => key.clone(),
            StoredMemberKey::Wrapped { key, .. } => {
                let unlock = unlock.ok_or_else(|| locked(false))?;
                unlock.unwrap(key).ok_or_else(|| locked(true))?
            }
        };

        let plain = member_key.open(CONTENT, &file.content);
        let content =
            plain.and_then(|plain| KeyringContent::from_bytes(Bytes::copy_from_slice(&plain)).ok());
        let Some(content) = content else {
            let why = format!("its file `{KEYRING_FILE}` is damaged; {DAMAGED}");
            return Err(DataDirError::unusable(dir, why));
        };

        let keyring = Keyring::from_keys(content.keys.keys.clone(), content.keys.active)?;
        let open =
            OpenKeyring { version: file.version, stored_key: file.member_key, member_key, content };
        Ok(Self { dir: dir.into(), keyring, open: Mutex::new(open) })
    }

    /// The keyring. Clones of it are updated too.
    pub(crate) fn keyring(&self) -> Keyring {
        self.keyring.clone()
    }

    /// The last change of the unlock key that was applied here.
    pub(crate) fn version(&self) -> u64 {
        self.open.lock().version
    }

    /// Applies `change` to a copy and saves it. The keyring in memory is updated only if that
    /// succeeds.
    fn change(&self, change: impl FnOnce(&mut OpenKeyring)) -> Result<(), StorageFailure> {
        let mut held = self.open.lock();
        let mut open = held.clone();
        change(&mut open);
        open.save(&self.dir)?;
        self.keyring.take(open.content.keys.clone());
        *held = open;
        Ok(())
    }

    /// Stores data keys in addition to the existing ones.
    pub(crate) fn add(&self, keys: &[DataKey]) -> Result<(), StorageFailure> {
        self.change(|open| {
            let ring = &mut open.content.keys.keys;
            for key in keys {
                if !ring.iter().any(|known| known.id == key.id) {
                    ring.push(key.clone());
                }
            }
            ring.sort_by_key(|key| key.id);
        })
    }

    /// Encrypts with this key from now on. It must be on disk already.
    pub(crate) fn activate(&self, id: DataKeyId) -> Result<(), StorageFailure> {
        assert!(self.keyring.holds(id), "a key is used for encryption only after it was stored");
        self.change(|open| open.content.keys.active = id)
    }

    /// Removes the keys older than `id`, except the active one.
    pub(crate) fn forget_before(&self, id: DataKeyId) -> Result<(), StorageFailure> {
        self.change(|open| {
            let active = open.content.keys.active;
            open.content.keys.keys.retain(|key| key.id >= id || key.id == active);
        })
    }

    /// Locks the file with an unlock key, or unlocks it. The member key is replaced in both cases.
    pub(crate) fn relock(
        &self,
        version: u64,
        unlock: Option<&UnlockKey>,
        credentials: &Credentials,
    ) -> Result<(), StorageFailure> {
        let pem = self.dir.join("cert").join("key.pem");
        if unlock.is_none() {
            // Write the private key to its own file before it is removed from the keyring.
            write_private(&pem, credentials.to_pem().key.as_bytes())?;
        }

        self.change(|open| {
            // A newer certificate may have been saved since `credentials` were read: keep its key.
            let key = Bytes::copy_from_slice(&credentials.key);
            if !open.content.node_keys.contains(&key) {
                open.content.node_keys.push(key);
            }
            open.rekey(version, unlock);
        })?;

        if unlock.is_none() {
            return Ok(());
        }
        unless_missing(fs::remove_file(&pem)).map_err(failed(&pem, "removing it"))
    }

    /// Writes this member's certificate, its key and the trusted roots.
    pub(crate) fn save(&self, credentials: &Credentials) -> Result<(), StorageFailure> {
        let dir = self.dir.join("cert");
        let key = Bytes::copy_from_slice(&credentials.key);
        // Store the new key first and keep the previous one. After a crash at any point, the stored
        // certificate has its key.
        self.change(|open| {
            open.content.node_keys.retain(|known| *known != key);
            open.content.node_keys.insert(0, key);
            open.content.node_keys.truncate(NODE_KEYS);
        })?;

        // Hold the mutex, so that nobody can lock the disk while the key is being written in
        // plaintext.
        let open = self.open.lock();
        if matches!(open.stored_key, StoredMemberKey::Clear(_)) {
            write_credentials(&dir, credentials)?;
        } else {
            let files = credentials.to_pem();
            write_private(&dir.join("cacert.pem"), files.cacert.as_bytes())?;
            write_private(&dir.join("cert.pem"), files.cert.as_bytes())?;
        }
        drop(open);
        metadata_copies::refresh(&self.dir)
    }

    /// Checks whether the private key of the certificate is where it should be. Changes nothing.
    pub(crate) fn check_private_key(&self, certified: bool) -> Result<(), Problem> {
        let path = self.dir.join("cert").join("key.pem");
        let open = self.open.lock();
        let text = fs::read_to_string(&path).unwrap_or_default();
        let is_known_key = open.content.node_keys.iter().any(|key| text == key_text(key));
        match &open.stored_key {
            StoredMemberKey::Clear(_) if !certified || is_known_key => Ok(()),
            StoredMemberKey::Clear(_) => {
                let what = "it is missing or damaged; the next start restores it from the keyring";
                Err(Problem::spare(&path, None, what))
            }
            StoredMemberKey::Wrapped { .. } if path.exists() => Err(Problem::note(
                &path,
                "left over from the time before autolock; the next start removes it",
            )),
            StoredMemberKey::Wrapped { .. } => Ok(()),
        }
    }

    /// Restores the file with the certificate's private key if it is missing or different. Does
    /// nothing while locked.
    pub(crate) fn restore_private_key(
        &self,
        credentials: &Credentials,
    ) -> Result<(), StorageFailure> {
        let pem = self.dir.join("cert").join("key.pem");
        let on_disk = fs::read(&pem).unwrap_or_default();
        let expected = credentials.to_pem().key;
        let is_locked = matches!(self.open.lock().stored_key, StoredMemberKey::Wrapped { .. });
        if is_locked || on_disk == expected.as_bytes() {
            return Ok(());
        }

        tracing::warn!(file = %pem.display(), "restored a missing, damaged or outdated private key");
        write_private(&pem, expected.as_bytes())
    }

    /// Reads this member's certificate, its key and the trusted roots.
    pub(crate) fn load(&self) -> Result<Credentials, DataDirError> {
        let dir = self.dir.join("cert");
        let at = |name: &str| dir.join(name);
        let open = self.open.lock();
        let mut last_error =
            Rejection::CertificateRejected { why: "its private key is missing".into() };
        if matches!(open.stored_key, StoredMemberKey::Clear(_)) {
            match read_credentials(at("cacert.pem"), at("cert.pem"), at("key.pem")) {
                // After an interrupted renewal or damage of the file, the keyring has the key.
                Err(rejection) => last_error = rejection,
                Ok(read) => return Ok(read),
            }
        } else {
            // A crash right after locking may have left the file.
            let _ = fs::remove_file(at("key.pem"));
        }

        let text = |name: &str| {
            fs::read_to_string(at(name)).map_err(|error| {
                Rejection::invalid(format!("file {}", at(name).display()), error.to_string())
            })
        };
        let cacert = text("cacert.pem")?;
        let cert = text("cert.pem")?;
        // The certificate belongs to one of the stored keys.
        for key in &open.content.node_keys {
            let files = PemFiles { cacert: cacert.clone(), cert: cert.clone(), key: key_text(key) };
            match Credentials::from_pem(&files) {
                Ok(credentials) => return Ok(credentials),
                Err(rejection) => last_error = rejection,
            }
        }
        Err(last_error.into())
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raft_kv_pki::{LEAF_VALIDITY, RootKey, Subject};
    use raft_kv_types::{ClusterId, NodeId, Role};

    use super::*;

    fn credentials() -> Credentials {
        let (cluster, node) = (ClusterId(1), NodeId(2));
        let now = SystemTime::now();
        let subject =
            Subject { cluster, node, role: Role::Manager, name: String::new(), hosts: vec![] };
        RootKey::generate(cluster, now).issue_credentials(&subject, now, LEAF_VALIDITY).unwrap()
    }

    fn files(dir: &Path) -> Vec<u8> {
        let mut all = fs::read(dir.join(KEYRING_FILE)).unwrap();
        all.extend(fs::read(dir.join(metadata_copies::COPIES_FILE)).unwrap());
        for file in fs::read_dir(dir.join("cert")).unwrap() {
            all.extend(fs::read(file.unwrap().path()).unwrap());
        }
        all
    }

    #[test]
    fn locked_keystore_contains_no_plaintext() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("cert")).unwrap();
        let credentials = credentials();
        let keys = Keyring::generate().sealing_keys();
        let keystore = Keystore::create(dir.path(), keys.clone(), &credentials.key).unwrap();
        keystore.save(&credentials).unwrap();
        assert_eq!(Keystore::open(dir.path(), None).unwrap().load().unwrap(), credentials);

        let (key, other) = (UnlockKey::generate(), UnlockKey::generate());
        keystore.relock(1, Some(&key), &credentials).unwrap();
        let has = |part: &[u8]| files(dir.path()).windows(part.len()).any(|window| window == part);
        for secret in [&keys.keys[0].key[..], key.as_bytes(), &credentials.key] {
            assert!(!has(secret));
        }
        assert!(!dir.path().join("cert").join("key.pem").exists());
        assert!(Keystore::is_locked(dir.path()).unwrap());
        let refused = |unlock| match Keystore::open(dir.path(), unlock) {
            Err(DataDirError::Locked { wrong, .. }) => wrong,
            _ => panic!("it opened"),
        };
        assert!(!refused(None));
        assert!(refused(Some(&other)));
        let again = Keystore::open(dir.path(), Some(&key)).unwrap();
        assert_eq!(again.load().unwrap(), credentials.clone());
        assert_eq!(again.version(), 1);
        assert_eq!(again.keyring().sealing_keys(), keys);

        // Replace the unlock key, then remove it.
        again.relock(2, Some(&other), &credentials).unwrap();
        assert!(refused(Some(&key)));
        Keystore::open(dir.path(), Some(&other)).unwrap().relock(3, None, &credentials).unwrap();
        assert_eq!(Keystore::open(dir.path(), None).unwrap().load().unwrap(), credentials);
    }

    #[test]
    fn interrupted_renewal_keeps_the_old_certificate() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("cert")).unwrap();
        let (old, new, key) = (credentials(), credentials(), UnlockKey::generate());
        let keystore =
            Keystore::create(dir.path(), Keyring::generate().sealing_keys(), &old.key).unwrap();
        keystore.save(&old).unwrap();
        keystore.relock(1, Some(&key), &old).unwrap();
        keystore.save(&new).unwrap();
        // The state after a crash before the new certificate was written.
        let files = old.to_pem();
        fs::write(dir.path().join("cert").join("cert.pem"), files.cert).unwrap();
        fs::write(dir.path().join("cert").join("cacert.pem"), files.cacert).unwrap();
        assert_eq!(Keystore::open(dir.path(), Some(&key)).unwrap().load().unwrap(), old);
    }

    /// The renewal was saved after the credentials for the lock had been read.
    #[test]
    fn lock_keeps_the_key_of_a_newer_certificate() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("cert")).unwrap();
        let (old, new, key) = (credentials(), credentials(), UnlockKey::generate());
        let keystore =
            Keystore::create(dir.path(), Keyring::generate().sealing_keys(), &old.key).unwrap();
        keystore.save(&old).unwrap();
        keystore.save(&new).unwrap();
        keystore.relock(1, Some(&key), &old).unwrap();
        assert_eq!(Keystore::open(dir.path(), Some(&key)).unwrap().load().unwrap(), new);
    }

    #[test]
    fn renewal_can_be_interrupted_at_any_file() {
        let dir = tempfile::tempdir().unwrap();
        let cert = dir.path().join("cert");
        fs::create_dir(&cert).unwrap();

        let (old, new) = (credentials(), credentials());
        let keystore =
            Keystore::create(dir.path(), Keyring::generate().sealing_keys(), &old.key).unwrap();
        keystore.save(&old).unwrap();
        keystore.save(&new).unwrap();

        let (before, after) = (old.to_pem(), new.to_pem());
        for (chain, key, expect) in [
            (&before.cert, &before.key, &old.chain),
            (&after.cert, &before.key, &new.chain),
            (&before.cert, &after.key, &old.chain),
            (&after.cert, &after.key, &new.chain),
        ] {
            fs::write(cert.join("cert.pem"), chain).unwrap();
            fs::write(cert.join("key.pem"), key).unwrap();
            assert_eq!(&Keystore::open(dir.path(), None).unwrap().load().unwrap().chain, expect);
        }
    }

    #[test]
    fn changes_of_keys_are_durable() {
        let dir = tempfile::tempdir().unwrap();
        let keystore =
            Keystore::create(dir.path(), Keyring::generate().sealing_keys(), b"").unwrap();
        let first = keystore.keyring().seal("a", b"1");
        keystore.add(&[DataKey::generate(2), DataKey::generate(2)]).unwrap();
        keystore.activate(2).unwrap();
        let again = Keystore::open(dir.path(), None).unwrap().keyring();
        assert_eq!(again.active(), 2);
        assert_eq!(again.open("a", &first).unwrap(), b"1".to_vec());
        keystore.forget_before(2).unwrap();
        let again = Keystore::open(dir.path(), None).unwrap().keyring();
        assert!(again.open("a", &first).is_err() && !again.holds(1) && again.holds(2));
    }
}
