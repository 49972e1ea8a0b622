//! The differences between two states of the keys, in pages.
//!
//! If there is a rollback point at the earlier revision, only the keys that have changed since then
//! are compared. Otherwise, the records of all revisions in between are searched.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::KeptCountsExt;
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    DiffCounts, DiffPage, DiffRequest, KeptKey, KeyChange, KeyRange, Moment, Revision, validate,
    wire_struct,
};

use super::authors::AuthorReader;
use super::key_history::{
    ChangedKeys, PageBuilder, Position, Revisions, decode_page, invalid_page, is_after,
    revision_at, with_value,
};
use super::points::{
    ChangedSince, KeptChange, differing, kept_changes, known, pin_exists, validate_prefix,
};
use crate::apply::error::ApplyError;
use crate::job::record::has_staged_changes;
use crate::kv::range::check_revision;
use crate::kv::versions::{last_change, version_at};
use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// Whether the whole history was discarded after `time`.
fn is_discarded(view: &dyn StateView, time: SystemTime) -> Result<bool, StorageFailure> {
    Ok(load::<i64>(view, Table::Meta, meta::DISCARDED)?
        .is_some_and(|discarded| discarded > to_millis(time)))
}

/// Returns the revision that `moment` refers to.
fn resolve(
    view: &dyn StateView,
    revisions: Revisions,
    moment: &Moment,
) -> Result<Revision, ApplyError> {
    match moment {
        Moment::Now => Ok(revisions.current),
        Moment::Revision(revision) if *revision > 0 => Ok(*revision),
        Moment::Revision(_) => Err(Rejection::invalid("revision", "it must be 1 or higher").into()),
        Moment::Point(name) => Ok(known(view, name)?.revision),
        Moment::Time { at }
            if is_discarded(view, *at)? || is_after(view, revisions.compacted, *at)? =>
        {
            let why = format!(
                "the state at that time was compacted; use a later time, revision {}, or a \
                 rollback point",
                revisions.compacted
            );
            Err(Rejection::invalid("time", why).into())
        }
        Moment::Time { at } => Ok(revision_at(view, *at)?),
    }
}

/// Where a page of differences continues: the content of [`DiffPage::next`].
#[derive(Clone, Debug)]
pub struct DiffPosition {
    /// The revision with the old values.
    pub from: Revision,
    /// The revision with the new values.
    pub to: Revision,
    /// If the changed keys come from a rollback point, the last key that was examined; empty before
    /// the first key.
    pub after: Option<Bytes>,
    /// Otherwise, the position of the next change.
    next: Position,
}
wire_struct!(DiffPosition { from, to, after, next });

/// Returns the range that a request compares. For a rollback, this is limited to the keys that its
/// point keeps.
fn compared_keys(view: &dyn StateView, request: &DiffRequest) -> Result<KeyRange, ApplyError> {
    let range = request.range.clone();
    let (Moment::Point(name), true) = (&request.from, request.for_rollback) else {
        return Ok(range);
    };

    let prefix = known(view, name)?.prefix();
    if range.is_below(&prefix) {
        return Ok(range);
    }
    if !range.contains(&prefix) {
        let why = "the point undoes a rollback of other keys, and does not cover this prefix";
        return Err(Rejection::invalid("prefix", why).into());
    }

    let upper_bounds = [range.upper(), KeyRange::prefix(prefix.clone()).upper()];
    let end = upper_bounds.into_iter().flatten().min().unwrap_or(range.end);
    Ok(KeyRange::span(prefix, end))
}

/// Returns one page of differences.
pub fn diff(view: &dyn StateView, request: &DiffRequest) -> Result<DiffPage, ApplyError> {
    validate::key_range(&request.range)?;
    if request.for_rollback {
        validate_prefix(&request.range.key)?;
    }

    let request = &DiffRequest { range: compared_keys(view, request)?, ..request.clone() };
    let revisions @ Revisions { compacted, current } = Revisions::load(view)?;
    let mut position = match &request.page {
        Some(page) => decode_page(page)?,
        None => {
            let from = resolve(view, revisions, &request.from)?;
            let to = resolve(view, revisions, &request.to)?;
            let after = pin_exists(view, from.min(to), &request.range)?.then(Bytes::new);
            DiffPosition { from, to, after, next: Position::first_of(from.max(to)) }
        }
    };

    let from = position.from;
    let to = position.to;
    let earlier = from.min(to);
    let later = from.max(to);
    if earlier <= 0 || position.next.revision > later {
        return Err(invalid_page().into());
    }
    for revision in [earlier, later] {
        check_revision(view, &request.range, revision, current, compacted)?;
    }

    let page = PageBuilder::new(request.limit);
    let authors = AuthorReader::new(view);
    let mut differences = Differences {
        view,
        request,
        earlier,
        later,
        compacted,
        authors,
        page,
        counts: DiffCounts::default(),
    };

    let has_more = match &mut position.after {
        Some(_) if !pin_exists(view, earlier, &request.range)? => {
            let what = format!("rollback point at revision {earlier} any more; compare again");
            return Err(Rejection::ObjectNotFound { what }.into());
        }
        Some(after) => differences.add_since_point(after)?,
        None if earlier < compacted => {
            return Err(Rejection::Compacted { requested: earlier, compacted }.into());
        }
        None => differences.add_from_records(&mut position.next)?,
    };

    // The search always runs from the earlier to the later revision, so reverse the result if the
    // request goes backwards.
    let Differences { page: PageBuilder { mut changes, kept, .. }, mut counts, .. } = differences;
    if from > to {
        std::mem::swap(&mut counts.created, &mut counts.deleted);
        for change in changes.iter_mut() {
            std::mem::swap(&mut change.old, &mut change.new);
        }
    }
    Ok(DiffPage { from, to, changes, kept, counts, next: has_more.then(|| position.to_bytes()) })
}

/// A page of differences between two revisions.
struct Differences<'a> {
    view: &'a dyn StateView,
    request: &'a DiffRequest,
    earlier: Revision,
    later: Revision,
    compacted: Revision,
    authors: AuthorReader<'a>,
    page: PageBuilder,
    counts: DiffCounts,
}

impl Differences<'_> {
    /// Whether another key can be examined. The limit also applies to keys that are only counted.
    fn take_step(&mut self) -> bool {
        self.page.take_step() && self.counts.differing() < self.page.limit
    }

    /// Adds the keys after `after`, using the rollback point at the earlier revision. Returns
    /// whether there are more keys.
    fn add_since_point(&mut self, after: &mut Bytes) -> Result<bool, StorageFailure> {
        let start = Some(after.clone()).filter(|after| !after.is_empty());

        // A delete that is in progress has already marked keys as short-lived even though they
        // still exist.
        let is_newest = self.later == Revisions::load(self.view)?.current
            && !has_staged_changes(self.view, &self.request.range)?;
        let is_kept = is_newest || pin_exists(self.view, self.later, &self.request.range)?;
        let changed = if is_kept { ChangedSince::new } else { ChangedSince::with_short_lived };

        for key in changed(self.view, self.earlier, &self.request.range, start.as_deref())? {
            if !self.take_step() {
                return Ok(true);
            }
            *after = key?;
            self.add(after.clone())?;
        }
        Ok(false)
    }

    /// Adds the keys of the changes from `next` on. Returns whether there are more.
    fn add_from_records(&mut self, next: &mut Position) -> Result<bool, StorageFailure> {
        let mut keys = ChangedKeys::resume(self.view, self.earlier, *next);
        loop {
            *next = keys.next;
            let Some((revision, key)) = keys.next_key()? else { return Ok(false) };
            if !self.take_step() {
                return Ok(true);
            }
            // A key is added only at its last change, so it appears only once.
            if self.request.range.contains(&key)
                && last_change(self.view, &key, revision, self.later)?.is_none()
            {
                self.add(key)?;
            }
        }
    }

    /// Adds `key` if it differs.
    fn add(&mut self, key: Bytes) -> Result<(), StorageFailure> {
        self.counts.compared += 1;
        let Some(found) = differing(self.view, &key, self.earlier, Some(self.later))? else {
            let version = version_at(self.view, &key, Some(self.later))?;
            self.page.count_read(version.map_or(0, |version| version.value_len()));
            return Ok(());
        };

        if self.request.for_rollback && !found.is_rolled_back() {
            self.counts.kept.add(found.class);
            self.page.count_read(found.now.map_or(0, |version| version.value_len()));
            if !self.request.count_only {
                self.page.push_kept(KeptKey { key, class: found.class });
            }
            return Ok(());
        }

        match (&found.then, &found.now) {
            (None, _) => self.counts.created += 1,
            (_, None) => self.counts.deleted += 1,
            _ => self.counts.changed += 1,
        }
        if self.request.count_only {
            return Ok(());
        }

        // Find the last change and its author. If that revision was compacted, a rollback point may
        // have kept them.
        let written_at = found.now.as_ref().map(|now| now.mod_revision);
        let (revision, by) = match last_change(self.view, &key, self.compacted, self.later)? {
            Some(revision) => (revision, self.authors.of(revision)?),
            None => {
                let kept = kept_changes(self.view, &key)?
                    .into_iter()
                    .find(|kept| kept.revision <= self.later);
                let fits = |kept: &KeptChange| match written_at {
                    Some(written_at) => kept.revision == written_at,
                    None => kept.is_delete && kept.revision > self.earlier,
                };
                kept.filter(fits)
                    .map_or((written_at.unwrap_or(0), None), |kept| (kept.revision, Some(kept.by)))
            }
        };

        let old = with_value(self.view, &key, found.then)?;
        let new = with_value(self.view, &key, found.now)?;
        self.page.push(KeyChange { key, revision, by, old, new, compacted: false });
        Ok(())
    }
}
