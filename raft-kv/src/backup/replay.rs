//! Brings the state of a full backup forward to the requested point, and handles the revocations
//! that the backups record after that point.
//!
//! It never stops before the requested point without an error, and never undoes a known revocation
//! unless asked to. It discards the history as it goes, because a restored cluster has none, and all
//! changes since a full backup may be far more than a member's disk can hold.

use bytes::Bytes;
use raft_kv_formats::backup::FormatError;
use raft_kv_formats::ext::BackupInfoExt;
use raft_kv_formats::messages::BackupInfo;
use raft_kv_pki::BackupKey;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::archive::{LaterRevocation, Position, Records, Replay, later_revocations};
use raft_kv_store::tables::Table;
use raft_kv_store::{StateStore, read};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::to_millis;
use raft_kv_types::{DataKey, Revision, RevisionEvents, Term};

use super::archive::read::{SelectedFiles, shortened};
use super::incremental::{
    ArchiveEnd, ChangesReader, RestoreTo, StoredChange, check_chain, check_follows,
};
use super::location::Location;
use super::summary::backup_error;
use crate::error::BackupError;

/// The history is discarded whenever it has reached this fraction of the live data.
const HISTORY_FRACTION: u64 = 4;
/// A smaller history than this is not worth discarding, in bytes.
const MIN_DISCARDED_BYTES: u64 = 8 << 20;
/// Large values are collected once this many percent of their files are garbage.
const GARBAGE_PERCENT: u64 = 20;
/// The size of a change in the history besides its key and its value, in bytes.
const CHANGE_OVERHEAD: u64 = 64;

/// A state with the changes up to the requested point.
pub(crate) struct Replayed {
    state: StateDb,
    replay: Replay<StateDb>,
    /// How many more bytes can be replayed before the history is discarded.
    history_allowance: u64,
    /// Everything that the files contain up to this position has been applied.
    applied: Position,
    /// The end of the files that were read.
    read: Position,
    /// The digest of the last file that was read.
    last_digest: Bytes,
    /// The time up to which those files contain all changes, in milliseconds since 1970.
    ends: i64,
    /// The time that the state has reached.
    pub(crate) time: i64,
    /// The time of the records other than keys, if they may have changed between then and `time`.
    pub(crate) records_time: Option<i64>,
    /// The data keys in the incremental backups.
    pub(crate) keys: Vec<DataKey>,
}

/// Finds the first change in a file that is past the requested point.
struct Cutoff {
    to: RestoreTo,
    /// See [`SelectedFiles::certain`].
    certain: Position,
    /// Once a change is too late, no further change is applied, even if the clocks have gone back.
    is_passed: bool,
}

impl Cutoff {
    fn note_revision(&mut self, revision: Revision, time: i64) {
        let is_included = revision <= self.certain.revision || self.to.includes(revision, time);
        self.is_passed |= !is_included;
    }

    fn note_records(&mut self, position: Position, time: i64) {
        let is_included = position <= self.certain || self.to.includes(position.revision, time);
        self.is_passed |= !is_included;
    }
}

impl Replayed {
    /// Applies the incremental backups to `state`, which comes from the full backup `base`.
    pub(crate) fn new(
        state: StateDb,
        (files, base): (&SelectedFiles, &BackupInfo),
        to: RestoreTo,
        key: Option<&BackupKey>,
    ) -> Result<Self, BackupError> {
        to.check_base(&files.full, base)?;

        let applied = base.position();
        let time = to_millis(base.made);
        let mut this = Self {
            replay: Replay::open(state.clone())?,
            history_allowance: history_allowance(&state)?,
            state,
            applied,
            read: applied,
            last_digest: Bytes::new(),
            ends: time,
            time,
            records_time: None,
            keys: Vec::new(),
        };

        for file in &files.changes {
            match this.apply(file, (files, base), to, key) {
                Ok(()) => {}
                // The keys are complete, but the file may hold other changes before the next
                // revision.
                Err(BackupError::Damaged(_) | BackupError::Storage(_))
                    if to == RestoreTo::Revision(this.replay.position().revision) =>
                {
                    this.records_time.get_or_insert(this.time);
                    break;
                }
                Err(error) => return Err(error),
            }
        }

        if let Some(alive) = files.alive.as_ref().filter(|alive| alive.position() <= this.applied) {
            this.ends = this.ends.max(to_millis(alive.made));
        }

        // The state may be below the requested revision if a rollback has skipped that revision.
        let revision = this.read.revision.max(this.replay.position().revision);
        to.check_reached(&files.named, revision, this.ends).map_err(|error| {
            files
                .missing
                .as_ref()
                .map_or(error, |why| shortened(&files.named, why, (revision, this.ends)))
        })?;

        match to {
            RestoreTo::End => this.time = this.ends,
            RestoreTo::Time(to) => this.time = to_millis(to),
            RestoreTo::Revision(_) => {}
        }
        Ok(this)
    }

    /// Reads one incremental backup to its end, and applies its changes up to `to`.
    fn apply(
        &mut self,
        file: &Location,
        (files, base): (&SelectedFiles, &BackupInfo),
        to: RestoreTo,
        key: Option<&BackupKey>,
    ) -> Result<(), BackupError> {
        let mut reader = ChangesReader::open(file, key)?;
        let info = reader.info().clone();
        check_follows(file, &info, base, self.read)?;
        if files.is_chain {
            check_chain(file, &info, &self.last_digest)?;
        }

        let continues_state = info.start() <= self.applied;
        let is_new = continues_state && info.position() > self.applied;
        if is_new && info.is_approximate {
            self.records_time.get_or_insert(self.ends);
        }
        if continues_state {
            self.ends = self.ends.max(to_millis(info.made));
        }

        let explain = |failed: StorageFailure| {
            // A full disk, for example, says nothing about the file.
            if !failed.is_damage {
                return BackupError::Storage(failed);
            }
            let why = format!("its changes do not match the backup: {}", failed.why);
            backup_error(FormatError::Damaged { offset: 0, why }, file)
        };
        let mut cutoff = Cutoff { to, certain: files.certain, is_passed: !continues_state };
        while let Some(change) = reader.next()? {
            self.apply_change(change, &mut cutoff).map_err(explain)?;
        }

        self.read = self.read.max(info.position());
        self.last_digest = reader.finish()?.digest;
        if is_new && !cutoff.is_passed {
            self.applied = info.position();
            if !info.is_approximate {
                self.records_time = None;
            }
        }
        Ok(())
    }

    /// Applies one change from a file, unless the state already has it or it is past the cutoff.
    fn apply_change(
        &mut self,
        change: StoredChange,
        cutoff: &mut Cutoff,
    ) -> Result<(), StorageFailure> {
        let current = self.replay.position();

        match change {
            StoredChange::Keys(keys) => self.keys.extend(keys.keys),
            StoredChange::Ended(_) | StoredChange::Gap { .. } => {}
            StoredChange::Revision { at, events } if events.revision > current.revision => {
                cutoff.note_revision(events.revision, at);
                if !cutoff.is_passed {
                    self.replay.revision(&events)?;
                    self.limit_history(&events)?;
                    self.time = self.time.max(at);
                }
            }
            StoredChange::Records(changes) if changes.position.index > current.index => {
                cutoff.note_records(changes.position, changes.time);
                if cutoff.is_passed {
                    return self.replay.learn_leases(&changes);
                }

                self.replay.records(&changes)?;
                self.time = self.time.max(changes.time);
                if changes.is_complete {
                    self.records_time = None;
                }
            }
            // The change was already in the full backup, or in another archiver's file.
            StoredChange::Revision { .. } | StoredChange::Records(_) => {}
        }
        Ok(())
    }

    /// Counts a replayed revision, and frees the disk space of the history once that is worthwhile.
    fn limit_history(&mut self, change: &RevisionEvents) -> Result<(), StorageFailure> {
        let sizes = change.events.iter().map(|event| event.kv.key.len() + event.kv.value.len());
        let bytes = sizes.map(|size| size as u64 + CHANGE_OVERHEAD).sum();
        self.history_allowance = self.history_allowance.saturating_sub(bytes);
        if self.history_allowance > 0 {
            return Ok(());
        }

        self.replay.discard_history()?;
        // RocksDB knows which large values are garbage only after their keys have been compacted.
        self.state.rewrite(Table::Values)?;
        while self.state.collect_values(GARBAGE_PERCENT, u64::MAX)? {}

        self.history_allowance = history_allowance(&self.state)?;
        Ok(())
    }

    /// Preserves the revocations in `later`, or undoes all of them if `undo` is set, and completes
    /// the state. Returns these revocations.
    ///
    /// # Errors
    /// [`BackupError::Rejected`] if `undo` is not set and a revocation cannot be preserved, or some
    /// may be unknown.
    pub(crate) fn finish(
        mut self,
        later: LaterState,
        with_secrets: bool,
        undo: bool,
    ) -> Result<Vec<LaterRevocation>, BackupError> {
        let revocations = match &later.records {
            Some(records) => {
                self.state.view(|view| later_revocations(view, records, with_secrets))?
            }
            None => Vec::new(),
        };

        let mut kept = Vec::new();
        let mut lost = Vec::new();
        for revocation in revocations {
            match !undo && self.replay.keep(&revocation)? {
                true => kept.push(revocation),
                false => lost.push(revocation),
            }
        }

        let ended = if with_secrets { later.ended } else { None };
        lost.extend(ended.map(|why| LaterRevocation::unknown(why.to_string())));
        let remedy = match later.unreadable {
            _ if ended.is_some() => {
                &format!("Restore with {}, or use a backup from after that", Advice::NewSecrets)
            }
            Some(_) => {
                "Get the files from another copy, or move a damaged full backup out of the archive"
            }
            None => "Restore a later point",
        };
        lost.extend(later.unreadable.as_deref().map(LaterRevocation::unreadable));

        if undo || lost.is_empty() {
            return Ok(if undo { lost } else { kept });
        }

        let kept: Vec<_> = kept.iter().map(LaterRevocation::when_kept).collect();
        let lost: Vec<_> = lost.into_iter().map(|revocation| revocation.what).collect();
        let others = if kept.is_empty() {
            String::new()
        } else {
            format!(", and also these: {}", kept.join("; "))
        };
        let why = format!(
            "it would undo later revocations: {}. {remedy}; or add {undo_revocations} to undo \
             them{others}",
            lost.join("; "),
            undo_revocations = Advice::UndoRevocations
        );
        Err(Rejection::invalid("restore", why).into())
    }
}

fn history_allowance(state: &StateDb) -> Result<u64, StorageFailure> {
    let live_bytes = state.view(read::usage)?.bytes;
    Ok((live_bytes / HISTORY_FRACTION).max(MIN_DISCARDED_BYTES))
}

/// The newest state that the backups know of.
#[derive(Default)]
pub(crate) struct LaterState {
    /// Its records; `None` if it is the state that is restored, or if they can't be read.
    pub(crate) records: Option<Records>,
    /// Its revision and term, as far as they were read.
    pub(crate) end: (Revision, Term),
    /// The data keys in its files.
    pub(crate) keys: Vec<DataKey>,
    /// Why there may be an even newer state.
    pub(crate) unreadable: Option<String>,
    /// Why there certainly is a newer state, in which secrets were revoked.
    pub(crate) ended: Option<ArchiveEnd>,
}

impl LaterState {
    /// Reads it from the records of a full backup and the incremental backups after it.
    pub(crate) fn read(
        full: Result<(BackupInfo, Records), BackupError>,
        changes: &[Location],
        key: Option<&BackupKey>,
    ) -> Result<Self, BackupError> {
        let mut records = None;
        let mut end = (0, 0);
        let mut keys = Vec::new();
        let read = || {
            let (base, of_base) = full?;
            let records = records.insert(of_base);
            let mut reached = base.position();
            end = (base.revision, base.term);

            for file in changes {
                let mut reader = ChangesReader::open(file, key)?;
                check_follows(file, reader.info(), &base, reached)?;
                end = end.max((reader.info().revision, reader.info().term));
                while let Some(change) = reader.next()? {
                    match change {
                        StoredChange::Records(changes) => records.apply(changes),
                        StoredChange::Keys(more) => keys.extend(more.keys),
                        StoredChange::Revision { .. }
                        | StoredChange::Ended(_)
                        | StoredChange::Gap { .. } => {}
                    }
                }
                reached = reached.max(reader.finish()?.info.position());
            }
            Ok(())
        };

        let unreadable = match read() {
            Ok(()) => None,
            Err(BackupError::Damaged(failed) | BackupError::Storage(failed)) => {
                Some(format!("{}: {}", failed.file, failed.why))
            }
            Err(error) => return Err(error),
        };
        Ok(Self { records, end, keys, unreadable, ended: None })
    }
}
