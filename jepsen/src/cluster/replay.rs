//! Checks that a member does not serve an older revision after a crash than it did before.

use test_kit::{LIMIT, wait_for};

use super::Cluster;

/// The message that a member logs if its last writes may be missing.
const WITHOUT_QUORUM: &str = "starting without a quorum";

impl Cluster {
    /// Records the revisions that the members serve now. [`restart`](Self::restart) fails if one of
    /// them goes down.
    pub fn note_revisions(&mut self, members: &[usize]) {
        for &index in members {
            self.members[index].served_revision = self.served_revision(index);
        }
    }

    /// Reads from a member that was just started, as early as it responds, if its revision was
    /// noted.
    pub(super) fn check_first_read(&mut self, index: usize) -> Result<(), String> {
        let Some(before) = self.members[index].served_revision.take() else { return Ok(()) };
        let after = wait_for("a read from a restarted member", LIMIT, || {
            self.members[index].process()?.check_running()?;
            Ok(self.served_revision(index))
        })?;

        let member = &mut self.members[index];
        if after < before && member.process()?.next_message(WITHOUT_QUORUM).is_err() {
            return Err(format!(
                "{} served revision {before}, and after its restart {after}",
                member.name
            ));
        }
        Ok(())
    }

    /// The revision of a serializable read; `None` if the member does not serve it.
    fn served_revision(&self, index: usize) -> Option<i64> {
        let data_dir = self.members[index].data_dir.to_str()?;
        let get = ["get", "none/", "--prefix", "--serializable", "--json", "--data-dir", data_dir];
        let response: serde_json::Value = self.run_standalone(index, &get).ok()?.parse().ok()?;
        response["revision"].as_i64()
    }
}
