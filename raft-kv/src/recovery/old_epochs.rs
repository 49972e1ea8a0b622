//! The names of the subdirectories in which a recovery keeps the data of earlier epochs.

use crate::member::disk::data_dir::DataDir;

/// Returns the epoch whose content is kept in a directory with this name, such as `epoch-3` or
/// `epoch-3-2`.
pub(crate) fn epoch_of(name: &str) -> Option<u64> {
    let mut numbers = name.strip_prefix("epoch-")?.split('-').map(str::parse);
    match (numbers.next(), numbers.next(), numbers.next()) {
        (Some(Ok(epoch)), None | Some(Ok(2u64..)), None) => Some(epoch),
        _ => None,
    }
}

/// Returns an unused name for the directory that will hold the old epoch's content.
pub(crate) fn free_name(dir: &DataDir, epoch: u64) -> String {
    let first = format!("epoch-{epoch}");
    let others = (2u64..).map(|number| format!("epoch-{epoch}-{number}"));
    std::iter::once(first)
        .chain(others)
        .find(|name| !dir.join(name).exists())
        .expect("there is always another number")
}
