//! Damages the disk of a stopped member, by restoring an old image of its whole directory or by
//! flipping one bit in a file. The member must recover automatically, and no acknowledged write may
//! be lost.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rand::RngExt;

use super::Action::{self, Each};
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::{Cluster, DedicatedResources};

pub(super) const FAULTS: &[Fault] = &[
    Fault {
        name: "bit-flip",
        about: "one bit in a file of a stopped member is flipped",
        targets: Targets::Any,
        impact: Impact::Identity,
        needs: DedicatedResources::NONE,
        inject: Each(flip_bit),
        heal: Action::RESTART,
    },
    Fault {
        name: "old-image",
        about: "one member's whole directory is replaced with an older image",
        targets: Targets::Any,
        impact: Impact::Identity,
        needs: DedicatedResources::NONE,
        inject: Each(|context, index| take_image(context.cluster, index)),
        heal: Each(|context, index| put_back(context.cluster, index)),
    },
];

/// Copies the directory of a member while it is stopped for a moment, and restarts it.
pub(super) fn take_image(cluster: &mut Cluster, index: usize) -> Result<(), String> {
    cluster.kill(index)?;
    copy_data_dir(cluster, index)?;
    cluster.restart(&[index])
}

/// Copies the directory of a member that is stopped or paused, and returns the path of the copy.
pub(super) fn copy_data_dir(cluster: &Cluster, index: usize) -> Result<PathBuf, String> {
    let data = &cluster.members()[index].data_dir;
    let image = image_of(data);
    let _ = fs::remove_dir_all(&image);
    copy(data, &image)?;
    Ok(image)
}

/// Replaces the member's data with the image. The member starts to serve, learns from the others
/// that its data is outdated, and rejoins under a new ID.
pub(super) fn put_back(cluster: &mut Cluster, index: usize) -> Result<(), String> {
    let old = cluster.members()[index].id.clone();
    cluster.kill(index)?;

    let data = cluster.members()[index].data_dir.clone();
    fs::remove_dir_all(&data).map_err(|error| failed(&data, &error))?;
    let image = image_of(&data);
    fs::rename(&image, &data).map_err(|error| failed(&image, &error))?;

    cluster.restart(&[index])?;
    cluster.await_new_id(index, &old)
}

/// Kills a member and flips one bit in one of its files.
fn flip_bit(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let FaultContext { cluster, rng, .. } = context;
    cluster.kill(index)?;

    let mut files = Vec::new();
    list(&cluster.members()[index].data_dir, &mut files)?;
    files.retain(|path| {
        is_relevant(path) && fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0)
    });

    // Each class of file is equally likely, regardless of how many files it has.
    let mut classes: Vec<String> = files.iter().map(|path| class(path)).collect();
    classes.sort();
    classes.dedup();
    let wanted =
        classes.get(rng.random_range(0..classes.len().max(1))).ok_or("the member has no files")?;
    files.retain(|path| class(path) == *wanted);
    files.sort();

    let path = &files[rng.random_range(0..files.len())];
    let len = fs::metadata(path).map_err(|error| failed(path, &error))?.len();
    // Log segments are allocated larger than their content.
    let end = if wanted == "segment" { len.min(64 * 1024) } else { len };
    let (at, bit) = (rng.random_range(0..end), rng.random_range(0..8));

    flip(path, at, bit)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    eprintln!("jepsen:          flipped bit {bit} of byte {at} in {name}");
    Ok(())
}

fn flip(path: &Path, at: u64, bit: u8) -> Result<(), String> {
    let change = || {
        let file = File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] ^ (1 << bit)], at)?;
        file.sync_all()
    };
    change().map_err(|error| failed(path, &error))
}

/// Returns whether the file matters. Files that are never read, and human-readable logs, do not.
fn is_relevant(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let unread = ["lock", "LOCK", "LOG", "IDENTITY"].contains(&&*name);
    !unread && !name.starts_with("LOG.") && !name.starts_with("OPTIONS-")
}

/// The class of a file: its name without numbers, so that all log segments or SST files are one
/// class.
fn class(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let plain: String = name.chars().filter(|sign| !sign.is_ascii_digit()).collect();
    plain.trim_end_matches('-').to_owned()
}

fn list(dir: &Path, files: &mut Vec<PathBuf>) -> Result<(), String> {
    for entry in fs::read_dir(dir).map_err(|error| failed(dir, &error))?.flatten() {
        let path = entry.path();
        // Files that a repair has set aside are never read again.
        if path.is_dir() && entry.file_name() != "damaged" {
            list(&path, files)?;
        } else if path.is_file() {
            files.push(path);
        }
    }
    Ok(())
}

fn image_of(data: &Path) -> PathBuf {
    data.with_extension("image")
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    fs::create_dir_all(to).map_err(|error| failed(to, &error))?;
    let mode = fs::metadata(from).map_err(|error| failed(from, &error))?.permissions();
    fs::set_permissions(to, mode).map_err(|error| failed(to, &error))?;

    for entry in fs::read_dir(from).map_err(|error| failed(from, &error))?.flatten() {
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            copy(&path, &target)?;
        } else if path.is_file() {
            fs::copy(&path, &target).map_err(|error| failed(&path, &error))?;
            File::open(&target)
                .and_then(|file| file.sync_all())
                .map_err(|error| failed(&target, &error))?;
        }
    }
    Ok(())
}

fn failed(path: &Path, error: &std::io::Error) -> String {
    format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bit_is_flipped_and_files_have_classes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000012.sst");
        fs::write(&path, [0, 0, 0]).unwrap();
        flip(&path, 1, 3).unwrap();
        assert_eq!(fs::read(&path).unwrap(), [0, 8, 0]);
        let of = |name: &str| class(Path::new(name));
        assert_eq!([of("a/000012.sst"), of("000099.sst")], [".sst", ".sst"]);
        assert_eq!(
            [of("segment-0000000000000001"), of("marker"), of("MANIFEST-000005")],
            ["segment", "marker", "MANIFEST"]
        );
        assert!(is_relevant(&path) && !is_relevant(Path::new("state/LOG.old.17")));
    }

    #[test]
    fn an_image_contains_the_whole_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("deep")).unwrap();
        fs::write(from.join("deep/file"), b"x").unwrap();
        copy(&from, &to).unwrap();
        assert_eq!(fs::read(to.join("deep/file")).unwrap(), b"x");
    }
}
