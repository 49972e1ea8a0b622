//! Continuous archives: a directory or prefix to which an archiver writes full backups and all
//! changes since. Every revision and every time between the first full backup and the end can be
//! restored. The files are ordinary [backups](super).
//!
//! The archiver keeps no other state. After a restart or a crash it continues where the files end.
//! If changes are missing, the archive must say so.

mod alive;
pub(crate) mod catalog;
pub(crate) mod dir;
pub(crate) mod plan;
pub(crate) mod read;
