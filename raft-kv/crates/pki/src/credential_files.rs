//! Stores credentials as files: `cacert.pem`, `cert.pem` and `key.pem`. Only the owner can read
//! them.
//!
//! New credentials are three plain files. When credentials in use are replaced, the three files
//! become symbolic links, which lead through the link `.current` to a directory with one complete
//! set. Renaming `.current` switches all three files at once, so a crash cannot leave a certificate
//! next to the wrong key. A process that opens the files during a switch may still see two
//! different sets, in which case it reads them again.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use rand::Rng;

use crate::crypto::{Credentials, PemFiles};

/// Names of the files in a credentials directory: trusted roots, certificate chain and private key.
pub const CERT_FILES: [&str; 3] = ["cacert.pem", "cert.pem", "key.pem"];
/// Symbolic link to the set in use.
const CURRENT: &str = ".current";
/// Prefix of the names of set directories.
const SET_PREFIX: &str = ".set-";
/// Maximum number of attempts to read a matching set while another process replaces the files.
const MAX_READS: usize = 5;

/// Maximum size of a PEM file.
const MAX_PEM_BYTES: u64 = 1024 * 1024;

/// Reads credentials from three PEM files.
///
/// # Errors
/// [`Rejection::Invalid`] if a file can't be read, [`Rejection::CertificateRejected`] if its
/// content is invalid.
pub fn read_credentials(
    cacert: impl AsRef<Path>,
    cert: impl AsRef<Path>,
    key: impl AsRef<Path>,
) -> Result<Credentials, Rejection> {
    let key = key.as_ref();
    let mut attempts = 1;
    loop {
        match read_once(cacert.as_ref(), cert.as_ref(), key) {
            // The key may not match the certificate if another process has just replaced the files.
            Err(Rejection::CertificateRejected { .. }) if attempts < MAX_READS => attempts += 1,
            read => return read,
        }
    }
}

/// Reads the credentials in `dir` under their standard names.
///
/// # Errors
/// The same as for [`read_credentials`].
pub fn read_credentials_in(dir: impl AsRef<Path>) -> Result<Credentials, Rejection> {
    let dir = dir.as_ref();
    let [cacert, cert, key] = CERT_FILES.map(|name| dir.join(name));
    read_credentials(&cacert, &cert, &key)
}

fn read_once(cacert: &Path, cert: &Path, key: &Path) -> Result<Credentials, Rejection> {
    let read = |field: &str, path: &Path| {
        let why = |why: String| Rejection::invalid(format!("{field} file {}", path.display()), why);
        match fs::metadata(path) {
            Ok(meta) if meta.len() > MAX_PEM_BYTES => Err(why("it is too large".into())),
            _ => fs::read_to_string(path).map_err(|error| why(error.to_string())),
        }
    };

    let files = PemFiles {
        cacert: read("cacert", cacert)?,
        cert: read("cert", cert)?,
        key: read("key", key)?,
    };
    Credentials::from_pem(&files)
}

/// Writes `cacert.pem`, `cert.pem` and `key.pem` into `dir`, readable only by their owner. Each
/// file is replaced atomically. If the process stops while it replaces older files,
/// [`read_credentials`] still finds a certificate with its key. Use [`replace_credentials`] for
/// files that other programs read too.
///
/// # Errors
/// [`StorageFailure`] naming the file.
pub fn write_credentials(
    dir: impl AsRef<Path>,
    credentials: &Credentials,
) -> Result<(), StorageFailure> {
    let dir = dir.as_ref();
    std::fs::create_dir_all(dir).map_err(failed(dir, "creating it"))?;

    for (name, content) in planned_writes(dir, credentials) {
        write_private(&dir.join(name), content.as_bytes())?;
    }
    Ok(())
}

/// Returns the name and content of each file to write, in an order that keeps the credentials
/// usable after every step.
fn planned_writes(dir: &Path, credentials: &Credentials) -> Vec<(&'static str, String)> {
    let PemFiles { cacert, cert, key } = credentials.to_pem();
    let previous = read_credentials_in(dir).ok().filter(|previous| previous.key != credentials.key);

    let mut writes = Vec::new();
    if let Some(previous) = previous {
        // The previous key is needed until the certificate has been replaced, so the file holds
        // both keys for now.
        let previous = previous.to_pem().key;
        writes.push(("key.pem", [&key[..], &previous].concat()));
    }
    // The key is written last, so that its presence shows that the other files are complete.
    writes.extend([("cacert.pem", cacert), ("cert.pem", cert), ("key.pem", key)]);
    writes
}

/// Atomically replaces the three files in `dir` while they are in use. Readers find either the old
/// set or the new one, even after a crash.
///
/// # Errors
/// [`StorageFailure`] naming the file.
pub fn replace_credentials(
    dir: impl AsRef<Path>,
    credentials: &Credentials,
) -> Result<(), StorageFailure> {
    let dir = dir.as_ref();
    let _lock = lock_credentials(dir)?;
    replace_locked(dir, credentials)
}

/// Replaces the credentials `old` in the files with `new`, and returns the credentials to use from
/// now on.
///
/// If the files contain a third key, another process has renewed the credentials in the meantime.
/// The files are then kept, because that key may exist nowhere else.
///
/// # Errors
/// [`StorageFailure`] naming the file.
pub fn update_credentials(
    dir: &Path,
    old: &Credentials,
    new: Credentials,
) -> Result<Credentials, StorageFailure> {
    let _lock = lock_credentials(dir)?;
    let node =
        |credentials: &Credentials| credentials.identity().ok().map(|identity| identity.node);

    match read_credentials_in(dir) {
        Ok(on_disk) if on_disk.key != old.key && on_disk.key != new.key => {
            Ok(if node(&on_disk) == node(&new) { on_disk } else { new })
        }
        // Another process that shares the files has already written the same credentials.
        Ok(on_disk)
            if (&on_disk.chain, &on_disk.key, &on_disk.roots)
                == (&new.chain, &new.key, &new.roots) =>
        {
            Ok(new)
        }
        _ => replace_locked(dir, &new).map(|()| new),
    }
}

fn replace_locked(dir: &Path, credentials: &Credentials) -> Result<(), StorageFailure> {
    for step in replacement_steps(dir, credentials)? {
        step.apply(dir)?;
    }

    remove_old_sets(dir);
    Ok(())
}

/// Locks the credentials in `dir` against changes by other processes until the returned file is
/// dropped. This waits for the lock, which is only ever held briefly.
///
/// # Errors
/// [`StorageFailure`] naming the directory.
pub fn lock_credentials(dir: &Path) -> Result<File, StorageFailure> {
    let locked_dir = File::open(dir).map_err(failed(dir, "opening it"))?;
    locked_dir.lock().map_err(failed(dir, "locking it"))?;
    Ok(locked_dir)
}

/// An atomic change of the directory.
#[derive(Debug)]
enum LinkStep {
    /// Makes `.current` point to the set with this name.
    SetCurrent(String),
    /// Replaces a file with a link to the file of the same name in the current set.
    LinkFile(&'static str),
}

impl LinkStep {
    fn apply(&self, dir: &Path) -> Result<(), StorageFailure> {
        match self {
            Self::SetCurrent(set) => relink(dir, CURRENT, Path::new(set)),
            Self::LinkFile(name) => relink(dir, name, &Path::new(CURRENT).join(name)),
        }
    }
}

/// Writes the new set next to the old set, and returns the steps that activate it.
fn replacement_steps(
    dir: &Path,
    credentials: &Credentials,
) -> Result<Vec<LinkStep>, StorageFailure> {
    let fresh = new_set(dir)?;
    write_credentials(dir.join(&fresh), credentials)?;

    let is_linked = |name: &str| {
        fs::read_link(dir.join(name)).is_ok_and(|to| to == Path::new(CURRENT).join(name))
    };

    let mut steps = Vec::new();
    if !CERT_FILES.iter().all(|name| is_linked(name)) {
        // These are still plain files. The first set is a copy of them, so that each file can
        // become a link without changing what readers see.
        let plain: Vec<_> = CERT_FILES.iter().map(|name| fs::read(dir.join(name))).collect();
        let plain: Result<Vec<_>, io::Error> = plain.into_iter().collect();

        if let Ok(plain) = plain {
            let old = new_set(dir)?;
            for (name, content) in CERT_FILES.iter().zip(plain) {
                write_private(&dir.join(&old).join(name), &content)?;
            }
            steps.push(LinkStep::SetCurrent(old));
        } else {
            // The files are incomplete, so there is nothing to preserve.
            steps.push(LinkStep::SetCurrent(fresh.clone()));
        }

        steps.extend(
            CERT_FILES.iter().filter(|name| !is_linked(name)).map(|name| LinkStep::LinkFile(name)),
        );
    }

    steps.push(LinkStep::SetCurrent(fresh));
    Ok(steps)
}

fn failed(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> StorageFailure {
    move |error| StorageFailure::io(path.display().to_string(), action, &error)
}

/// Creates a directory for a set and returns its name.
fn new_set(dir: &Path) -> Result<String, StorageFailure> {
    let name = format!("{SET_PREFIX}{:016x}", rand::rng().next_u64());
    let path = dir.join(&name);
    DirBuilder::new().mode(0o700).create(&path).map_err(failed(&path, "creating it"))?;
    Ok(name)
}

/// Atomically and durably replaces `name` in `dir` with a symbolic link to `to`.
fn relink(dir: &Path, name: &str, to: &Path) -> Result<(), StorageFailure> {
    let path = dir.join(name);
    let fresh = dir.join(format!("{SET_PREFIX}{name}.link"));

    // A crash may have left the temporary link behind.
    let _ = fs::remove_file(&fresh);
    symlink(to, &fresh).map_err(failed(&fresh, "creating it"))?;
    fs::rename(&fresh, &path).map_err(failed(&path, "renaming it into place"))?;

    let parent = File::open(dir).map_err(failed(dir, "opening it"))?;
    parent.sync_all().map_err(failed(dir, "syncing it"))
}

/// Removes unused sets, except for the most recent, which another process may still be reading. A
/// directory that cannot be removed is tried again next time.
fn remove_old_sets(dir: &Path) {
    let Ok(current) = fs::read_link(dir.join(CURRENT)) else { return };
    let modified_at = |path: &PathBuf| fs::metadata(path).and_then(|meta| meta.modified()).ok();
    let is_unused_set = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.starts_with(SET_PREFIX) && Path::new(name) != current && path.is_dir()
    };

    let Ok(entries) = fs::read_dir(dir) else { return };
    let mut old: Vec<PathBuf> =
        entries.flatten().map(|entry| entry.path()).filter(is_unused_set).collect();

    old.sort_by_key(modified_at);
    old.pop();
    for path in old {
        let _ = fs::remove_dir_all(path);
    }
}

/// Atomically and durably replaces the file at `path` with `content`, with mode 0600.
///
/// # Errors
/// [`StorageFailure`] naming the file.
pub fn write_private(path: &Path, content: &[u8]) -> Result<(), StorageFailure> {
    let fail = |action: &'static str| {
        move |error: std::io::Error| StorageFailure::io(path.display().to_string(), action, &error)
    };

    let fresh = path.with_extension("new");
    // A file that a crash has left behind may have a different mode.
    let _ = fs::remove_file(&fresh);
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&fresh)
        .map_err(fail("creating it"))?;

    file.write_all(content).map_err(fail("writing it"))?;
    file.sync_all().map_err(fail("syncing it"))?;

    fs::rename(&fresh, path).map_err(fail("renaming it into place"))?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent =
        File::open(parent.unwrap_or(Path::new("."))).map_err(fail("opening its directory"))?;
    parent.sync_all().map_err(fail("syncing its directory"))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raft_kv_types::{ClusterId, NodeId, Role};

    use super::*;
    use crate::crypto::{LEAF_VALIDITY, RootKey, Subject};

    /// Returns a different certificate of the same node on each call.
    fn credentials() -> Credentials {
        let (cluster, now) = (ClusterId(1), SystemTime::now());
        let (role, name) = (Role::Client, String::from("c"));
        let subject = Subject { cluster, node: NodeId(2), role, name, hosts: vec![] };
        RootKey::generate(cluster, now).issue_credentials(&subject, now, LEAF_VALIDITY).unwrap()
    }

    /// Stops the replacement after each number of steps, as a crash would, and reads the
    /// credentials. The result must be the old set or the new one, and after the last step the new
    /// one.
    fn check_every_crash_leaves_a_consistent_set(
        before: impl Fn(&Path, &Credentials),
    ) -> Result<(), String> {
        let (old, new) = (credentials(), credentials());
        for done in 0.. {
            let temp_dir = tempfile::tempdir().unwrap();
            let dir = temp_dir.path();
            before(dir, &old);
            let steps = replacement_steps(dir, &new).unwrap();
            for step in steps.iter().take(done) {
                step.apply(dir).unwrap();
            }

            let read = read_credentials_in(dir)
                .map_err(|rejection| format!("after {done}: {rejection}"))?;
            if read != old && read != new {
                return Err(format!("after {done}: a mixture"));
            }

            let last = done >= steps.len();
            if last && read != new {
                return Err("all steps lead to the old set".into());
            }

            // The next replacement works from any intermediate state.
            let newer = credentials();
            replace_credentials(dir, &newer).unwrap();
            assert_eq!(read_credentials_in(dir).unwrap(), newer, "after {done}");

            if last {
                return Ok(());
            }
        }
        unreachable!("there are few steps")
    }

    fn plain(dir: &Path, old: &Credentials) {
        write_credentials(dir, old).unwrap();
    }

    #[test]
    fn a_crash_leaves_the_old_or_the_new_credentials() {
        check_every_crash_leaves_a_consistent_set(plain).unwrap();
        check_every_crash_leaves_a_consistent_set(|dir, old| {
            replace_credentials(dir, old).unwrap()
        })
        .unwrap();
    }

    #[test]
    fn a_crash_between_files_written_one_by_one_leaves_a_certificate_with_its_key() {
        let (old, new) = (credentials(), credentials());
        for done in 0..=4 {
            let temp_dir = tempfile::tempdir().unwrap();
            plain(temp_dir.path(), &old);
            let writes = planned_writes(temp_dir.path(), &new);
            assert_eq!(writes.len(), 4);
            for (name, content) in &writes[..done] {
                write_private(&temp_dir.path().join(name), content.as_bytes()).unwrap();
            }
            let read = read_credentials_in(temp_dir.path()).unwrap();
            let expect = if done < 3 { &old } else { &new };
            assert_eq!(&read.chain, &expect.chain, "after {done}");
            assert_eq!(&read.key, &expect.key, "after {done}");
            write_credentials(temp_dir.path(), &new).unwrap();
            assert_eq!(read_credentials_in(temp_dir.path()).unwrap(), new);
        }
    }

    /// Regression test. Several processes shared the files. One of them learned of a new root late
    /// and restored the old certificate over a newer one, whose key was then lost. After that, no
    /// process could renew. Found by the `trust` suite of jepsen.
    #[test]
    fn credentials_renewed_by_another_process_are_kept() {
        let stays = |new: fn(&Credentials) -> Credentials| {
            let temp_dir = tempfile::tempdir().unwrap();
            let (dir, old, newer) = (temp_dir.path(), credentials(), credentials());
            plain(dir, &old);
            let ours = update_credentials(dir, &old, new(&old)).unwrap();
            assert_eq!(read_credentials_in(dir).unwrap(), ours);
            replace_credentials(dir, &newer).unwrap();
            update_credentials(dir, &old, new(&old)).unwrap() == newer
                && read_credentials_in(dir).unwrap() == newer
        };
        let other_roots =
            |old: &Credentials| Credentials { roots: credentials().roots, ..old.clone() };
        for new in [|_: &Credentials| credentials(), other_roots] {
            assert!(stays(new));
        }
    }

    #[test]
    fn sets_are_private_and_old_ones_are_removed() {
        use std::os::unix::fs::PermissionsExt;
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path();
        plain(dir, &credentials());
        let newest = credentials();

        for _ in 0..5 {
            replace_credentials(dir, &credentials()).unwrap();
        }
        replace_credentials(dir, &newest).unwrap();

        assert_eq!(read_credentials_in(dir).unwrap(), newest);

        let mut sets = 0;
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let name = entry.file_name().into_string().unwrap();
            if name.starts_with(SET_PREFIX) {
                sets += 1;
                assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o777, 0o700);
                let key = fs::metadata(entry.path().join("key.pem")).unwrap();
                assert_eq!(key.permissions().mode() & 0o777, 0o600);
            } else {
                assert!(CERT_FILES.contains(&&name[..]) || name == CURRENT, "{name}");
            }
        }
        assert_eq!(sets, 2, "the one in use and the one before");
    }

    #[test]
    fn concurrent_readers_get_a_consistent_set() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().to_owned();
        let sets = [credentials(), credentials()];
        plain(&dir, &sets[0]);
        let writer = {
            let (dir, sets) = (dir.clone(), sets.clone());
            std::thread::spawn(move || {
                (1..30).for_each(|at| replace_credentials(&dir, &sets[at % 2]).unwrap())
            })
        };
        while !writer.is_finished() {
            let read = read_credentials_in(&dir).unwrap();
            let whole = |set: &&Credentials| set.chain == read.chain && set.key == read.key;
            assert!(sets.iter().any(|set| whole(&set)));
        }
        writer.join().unwrap();
    }
}
