//! The authors of revisions. They are identified when a proposal is applied, and are stored after
//! the changes in the records of [`Table::Log`].

use std::collections::BTreeMap;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Attribution, Author, AuthorKind, CertifiedNode, NodeId, Revision};

use crate::command::Command;
use crate::command::proposal::Proposal;
use crate::tables::format::{LogRecord, RecordAuthors, log_key};
use crate::tables::{StateView, Table};

/// Compares two strings that are usually empty. `==` would pass an empty string's dangling pointer to
/// `memcmp`, whose AVX-512 version then takes hundreds of cycles to suppress the page fault.
fn is_same_text(left: &str, right: &str) -> bool {
    left.len() == right.len() && (left.is_empty() || left == right)
}

/// The authors in the entry that is being applied.
#[derive(Debug, Default)]
pub struct EntryAuthors {
    /// The time of the entry, in milliseconds since 1970. `None` while revisions are replayed from
    /// an archive, which has no authors.
    time: Option<i64>,
    /// The distinct authors, so that each author's name is read only once.
    known: Vec<Author>,
    /// The position of the current proposal's author in `known`.
    current: usize,
    /// The position of the author of each revision whose record is not written yet.
    unwritten: Vec<usize>,
}

impl EntryAuthors {
    /// Starts the next entry. Members group entries into batches differently, so no state may carry
    /// over from one entry to the next.
    pub fn begin(&mut self, time: i64) {
        self.time = Some(time);
        self.known.clear();
    }

    /// The time of the last entry that has one.
    pub fn time(&self) -> Option<i64> {
        self.time
    }

    /// Makes the sender of `proposal` the author of the next revisions. `read_node` returns the
    /// record of a node.
    pub fn identify(
        &mut self,
        proposal: &Proposal,
        read_node: impl FnOnce(NodeId) -> Result<Option<CertifiedNode>, StorageFailure>,
    ) -> Result<(), StorageFailure> {
        let Proposal { request, origin, command } = proposal;
        let member = request.member;
        let mut node = origin.node.unwrap_or(member);
        let mut user = origin.user().unwrap_or_default();
        let mut common_name = "";
        let mut reason = "";
        let mut on_behalf_of = "";

        if let Some(annotation) = &origin.annotation {
            common_name = &annotation.common_name;
            reason = &annotation.reason;
            on_behalf_of = &annotation.on_behalf_of;
            node = annotation.node.unwrap_or(node);
            if user.is_empty() {
                user = &annotation.user;
            }
        }

        let has_expired = matches!(command, Command::LeaseExpire { .. });
        let node = (!has_expired && common_name.is_empty()).then_some(node);

        // Reuse an author that already occurs in this entry.
        let is_same = |known: &Author| {
            (known.member, known.node) == (member, node)
                && (node.is_some() || is_same_text(&known.name, common_name))
                && is_same_text(&known.user, user)
                && is_same_text(&known.reason, reason)
                && is_same_text(&known.on_behalf_of, on_behalf_of)
        };
        if let Some(position) = self.known.iter().position(is_same) {
            self.current = position;
            return Ok(());
        }

        let (kind, name) = match node.map(read_node).transpose()? {
            None if has_expired => (AuthorKind::LeaseExpiry, String::new()),
            None => (AuthorKind::ExternalClient, common_name.to_owned()),
            Some(Some(record)) if record.role.is_member() => (AuthorKind::Member, record.name),
            Some(Some(record)) => (AuthorKind::Client, record.name),
            // The node was removed while its request was in flight.
            Some(None) => (AuthorKind::Client, String::new()),
        };

        self.current = self.known.len();
        self.known.push(Author {
            kind,
            user: user.into(),
            name,
            node,
            member,
            reason: reason.into(),
            on_behalf_of: on_behalf_of.into(),
        });
        Ok(())
    }

    /// Makes `author` the author of the next revisions.
    pub fn set_current(&mut self, author: Author) {
        self.current = self.known.len();
        self.known.push(author);
    }

    /// The author that was [identified](Self::identify) last.
    pub fn current(&self) -> &Author {
        &self.known[self.current]
    }

    /// Notes that the current author has made a revision.
    pub fn note_revision(&mut self) {
        if self.time.is_some() {
            self.unwritten.push(self.current);
        }
    }

    /// Takes the authors of the revisions since the last call, for their record.
    pub fn take(&mut self) -> Option<RecordAuthors> {
        let time = self.time?;
        let mut used: Vec<usize> = Vec::new();
        let mut position_in_record = |known: usize| {
            let position = used.iter().position(|used| *used == known).unwrap_or_else(|| {
                used.push(known);
                used.len() - 1
            });
            u8::try_from(position).expect("a record has few revisions")
        };

        let positions = self.unwritten.drain(..).map(&mut position_in_record).collect();
        let authors = used.into_iter().map(|known| self.known[known].clone()).collect();
        Some(RecordAuthors { time, authors, positions })
    }
}

/// Returns the first record that contains changes of `revision`. The record may already have been
/// removed if the revision is below the compacted revision.
pub fn record_of(
    view: &dyn StateView,
    revision: Revision,
) -> Result<Option<LogRecord>, StorageFailure> {
    let first = view.scan(Table::Log, &log_key(revision, 0), None).next().transpose()?;
    let record = first.map(|(key, value)| LogRecord::decode(&key, value)).transpose()?;
    Ok(record.filter(|record| !record.changes_of(revision).is_empty()))
}

/// Returns the authors and times of `revisions`, which must be ascending. Revisions without a
/// record are omitted.
pub fn attributions(
    view: &dyn StateView,
    revisions: &[Revision],
) -> Result<BTreeMap<Revision, Attribution>, StorageFailure> {
    let mut found = BTreeMap::new();
    let mut authors = AuthorReader::new(view);
    for &revision in revisions {
        found.extend(authors.of(revision)?.map(|by| (revision, by)));
    }
    Ok(found)
}

/// Reads the authors of revisions and caches them, because one revision may have very many changes.
pub struct AuthorReader<'a> {
    view: &'a dyn StateView,
    known: BTreeMap<Revision, Option<Attribution>>,
    /// The most recently read record, which often contains the next revisions too.
    record: Option<LogRecord>,
}

impl<'a> AuthorReader<'a> {
    pub fn new(view: &'a dyn StateView) -> Self {
        Self { view, known: BTreeMap::new(), record: None }
    }

    /// The author and time of a revision that is not compacted, if they were recorded.
    pub fn of(&mut self, revision: Revision) -> Result<Option<Attribution>, StorageFailure> {
        if let Some(known) = self.known.get(&revision) {
            return Ok(known.clone());
        }

        if self.record.as_ref().is_none_or(|record| record.changes_of(revision).is_empty()) {
            self.record = record_of(self.view, revision)?;
        }
        let attribution = self.record.as_ref().and_then(|record| record.attribution(revision));
        self.known.insert(revision, attribution.clone());
        Ok(attribution)
    }
}
