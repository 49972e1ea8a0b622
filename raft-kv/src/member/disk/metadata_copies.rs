//! Copies of the small files that a member needs to start and to contact the others: `node`,
//! `keyring` and its certificate. All copies are in one file with a checksum. The private key of
//! the certificate is not copied separately, because the keyring contains it.
//!
//! A copy is used only if the original is damaged or missing. A copy must never outlive its
//! original: code that removes or locks a file updates the copies first.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_formats::node_config::{NODE_FILE, is_node_file_intact};
use raft_kv_pki::tls::{ChainUsage, check_chain};
use raft_kv_pki::{Credentials, write_private};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::wire_struct;

use super::keyring_file::{KEYRING_FILE, is_keyring_intact, with_checksum, without_checksum};

/// The file name in the data directory.
pub(crate) const COPIES_FILE: &str = "spare";
const FORMAT: u32 = 1;
pub(crate) const CACERT: &str = "cert/cacert.pem";
pub(crate) const CERT: &str = "cert/cert.pem";
/// The copied files, as paths in the data directory.
const COPIED: [&str; 4] = [NODE_FILE, KEYRING_FILE, CACERT, CERT];
/// Larger files are not read.
const MAX_BYTES: u64 = 4 << 20;

struct MetadataCopies {
    format: u32,
    files: Vec<(String, Bytes)>,
}
wire_struct!(MetadataCopies { format, files });

/// Updates the copies. A damaged file does not replace an intact copy. Writes nothing if the copies
/// are current.
pub(crate) fn refresh(dir: &Path) -> Result<(), StorageFailure> {
    // The originals change on different threads.
    static REFRESHING: Mutex<()> = Mutex::new(());
    let _refreshing = REFRESHING.lock();

    let before = read(dir);
    let copies = before.as_deref().unwrap_or_default();
    let damaged_files = damaged_files(dir, copies);
    let mut files = Vec::new();
    for name in COPIED {
        let copy = || copies.iter().find(|(of, _)| of == name).map(|(_, bytes)| bytes.clone());
        let result = if damaged_files.contains(&name) { copy() } else { read_original(dir, name) };
        files.extend(result.map(|bytes| (name.to_owned(), bytes)));
    }

    if before.as_ref() == Some(&files) {
        return Ok(());
    }
    let body = MetadataCopies { format: FORMAT, files }.to_bytes();
    write_private(&dir.join(COPIES_FILE), &with_checksum(&body))
}

/// The copies by name; `None` if the file is missing or damaged.
pub(crate) fn read(dir: &Path) -> Option<Vec<(String, Bytes)>> {
    let bytes = read_original(dir, COPIES_FILE)?;
    let spare =
        MetadataCopies::from_bytes(Bytes::copy_from_slice(without_checksum(&bytes)?)).ok()?;
    (spare.format == FORMAT).then_some(spare.files)
}

/// Reads an original file.
pub(crate) fn read_original(dir: &Path, name: &str) -> Option<Bytes> {
    let path = dir.join(name);
    let small = fs::metadata(&path).ok()?.len() <= MAX_BYTES;
    small.then(|| fs::read(&path).ok()).flatten().map(Bytes::from)
}

/// Restores damaged or missing files from their copies.
pub(crate) fn restore_damaged(dir: &Path) {
    let Some(copies) = read(dir) else { return };
    for name in damaged_files(dir, &copies) {
        let Some((_, copy)) = copies.iter().find(|(of, _)| of == name) else { continue };
        let file = dir.join(name).display().to_string();
        match write_private(&dir.join(name), copy) {
            Ok(()) => tracing::error!(file, "restored a missing or damaged file from its copy"),
            // The code that needs the file reports the problem.
            Err(error) => {
                tracing::error!(file, %error, "failed to restore a missing or damaged file")
            }
        }
    }
}

/// The files that are damaged or missing while their copy is intact.
pub(crate) fn damaged_files(dir: &Path, copies: &[(String, Bytes)]) -> Vec<&'static str> {
    let mut damaged_files = Vec::new();
    let copy =
        |name: &str| copies.iter().find(|(of, _)| of == name).map(|(_, bytes)| bytes.clone());

    for (name, is_intact) in
        [(NODE_FILE, is_node_file_intact as fn(&[u8]) -> bool), (KEYRING_FILE, is_keyring_intact)]
    {
        let damaged = !read_original(dir, name).is_some_and(|bytes| is_intact(&bytes));
        if damaged && copy(name).is_some_and(|copy| is_intact(&copy)) {
            damaged_files.push(name);
        }
    }

    // The certificate and the roots are checked together, because either may be damaged.
    let cacert = read_original(dir, CACERT);
    let cert = read_original(dir, CERT);
    let spare_cacert = copy(CACERT);
    let spare_cert = copy(CERT);
    let is_trusted =
        |cacert: &Option<Bytes>, cert: &Option<Bytes>| is_trusted(cacert.as_ref(), cert.as_ref());
    if !is_trusted(&cacert, &cert) && is_trusted(&spare_cacert, &spare_cert) {
        damaged_files.extend((cacert != spare_cacert).then_some(CACERT));
        damaged_files.extend((cert != spare_cert).then_some(CERT));
    }
    damaged_files
}

/// Whether the certificate in one file is valid under the roots in the other.
pub(crate) fn is_trusted(cacert: Option<&Bytes>, cert: Option<&Bytes>) -> bool {
    let blocks = |bytes: Option<&Bytes>| {
        let blocks = pem::parse_many(bytes?).ok()?;
        Some(blocks.into_iter().map(pem::Pem::into_contents).collect::<Vec<_>>())
    };
    let (Some(roots), Some(chain)) = (blocks(cacert), blocks(cert)) else { return false };
    let trusting = Credentials { roots, ..Credentials::default() };
    check_chain(&trusting, &chain, ChainUsage::ClientAndServer).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A renewed certificate and a new address are stored by different threads.
    #[test]
    fn copies_can_be_refreshed_at_the_same_time() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("cert")).unwrap();
        std::thread::scope(|scope| {
            for name in COPIED {
                let dir = dir.path();
                scope.spawn(move || {
                    for number in 0..50 {
                        write_private(&dir.join(name), format!("{number}").as_bytes()).unwrap();
                        refresh(dir).unwrap();
                    }
                });
            }
        });
        assert_eq!(
            read(dir.path()).unwrap(),
            COPIED.map(|name| (name.to_owned(), Bytes::from_static(b"49")))
        );
    }
}
