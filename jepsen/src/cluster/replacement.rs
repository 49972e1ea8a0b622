//! Replaces members: removed ones are forgotten and new ones join, either at the index of a removed
//! member or as a temporary member after all others.

use std::fs;
use std::path::Path;

use test_kit::LIMIT;

use super::Cluster;

impl Cluster {
    /// The first running member that is not in `away`.
    ///
    /// # Errors
    /// There is none.
    pub fn running_except(&self, away: &[usize]) -> Result<usize, String> {
        let mut all = 0..self.members.len();
        all.find(|index| !away.contains(index) && self.members[*index].is_running())
            .ok_or_else(|| format!("no member is running except {away:?}"))
    }

    /// Forgets the ID of a member that was removed.
    pub fn forget(&mut self, index: usize) {
        self.set_id(index, String::new());
    }

    /// Waits until a removed member exits on its own.
    ///
    /// # Errors
    /// This took longer than a minute.
    pub fn await_exit(&mut self, index: usize) -> Result<(), String> {
        self.members[index].await_exit(LIMIT).map(drop)
    }

    /// Starts a new member in place of one that has exited, with the same name and address but
    /// without its data.
    ///
    /// # Errors
    /// See [`start`](Cluster::start).
    pub fn join_in_place(&mut self, index: usize, token: &str) -> Result<(), String> {
        let seed = self.running_except(&[index])?;
        let seed = self.members[seed].addr.clone();
        let data: &Path = &self.members[index].data_dir;
        fs::remove_dir_all(data).map_err(|error| format!("{}: {error}", data.display()))?;
        self.start_new(index, &["--join", &seed], token)?;
        self.await_serving(index)
    }

    /// Forgets the last member, which was temporary and has exited.
    ///
    /// # Errors
    /// Its data can't be deleted.
    pub fn forget_last(&mut self) -> Result<(), String> {
        let temporary = self.members.pop().ok_or("there is no member")?;
        fs::remove_dir_all(&temporary.data_dir)
            .map_err(|error| format!("{}: {error}", temporary.data_dir.display()))
    }
}
