//! The format of the state machine's records in the tables of the store. Keys are ordered as reads
//! need them, and values use the format of [`codec`](raft_kv_types::codec).
//!
//! The records are stored on disk and are identical on all members, so a change to their format
//! requires a new [cluster version](crate::members::cluster_version). Stored bytes must never cause
//! a panic; invalid bytes are reported as damaged data.

use bytes::{BufMut, Bytes, BytesMut};
use raft_kv_types::codec::{Malformed, Reader, Sink, Wire, malformed};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::time::from_millis;
use raft_kv_types::{
    Attribution, Author, EventKind, KeyValue, KeyValueRef, LeaseId, NodeId, Revision, StateClass,
    wire_enum, wire_struct,
};

use crate::tables::{STORE, StateView, Table};

/// The maximum size of a value that is stored in the record of its version, in bytes. Larger values
/// are stored separately in [`Table::Values`].
///
/// A value in the record is read together with its key and written again when the version is
/// superseded. All members must use the same limit, because they must write the same records.
pub const MAX_INLINE_BYTES: usize = 512;

/// Declares the module `meta`. Each record must name its class.
macro_rules! meta_keys {
    ($($(#[$doc:meta])* $name:ident: $class:ident = $key:literal;)*) => {
        /// The keys of [`Table::Meta`].
        pub mod meta {
            use raft_kv_types::StateClass;

            $($(#[$doc])* pub const $name: &[u8] = $key;)*

            /// All keys, with their classes.
            pub const ALL: &[(&[u8], StateClass)] = &[$(($name, StateClass::$class)),*];
        }
    };
}

meta_keys! {
    /// The [cluster version](crate::members::cluster_version).
    CLUSTER_VERSION: Membership = b"version";
    /// The last applied index with its term and the membership at that entry.
    APPLIED: Membership = b"applied";
    /// The current revision.
    REVISION: History = b"revision";
    /// The oldest readable revision, or -1 before the first compaction.
    COMPACTED: History = b"compacted";
    /// When a restore, a recovery or a raised revision last discarded the whole history, in
    /// milliseconds since 1970; absent if none did.
    DISCARDED: History = b"discarded";
    /// How far this member has physically removed compacted versions. Differs between members.
    COLLECTED: History = b"collected";
    /// The cluster's ID.
    CLUSTER: Membership = b"cluster";
    /// The number of clients in [`super::Table::Retries`], and the counter that orders them by use.
    RETRY_CLIENTS: Control = b"retries";
    /// The size of the live keys; see [`crate::quota::live_usage::LiveUsage`].
    USED: UserData = b"used";
    /// The quota for live keys and values.
    QUOTA: Settings = b"quota";
    /// The limits on the history; absent until they are first set.
    RETENTION: Settings = b"retention";
    /// The ages of some revisions; absent until a leader first reports the time.
    REVISION_AGES: History = b"ages";
    /// The revisions that exceed the history's size limit on their own; absent until there is one.
    OVERSIZED: History = b"oversized";
    /// The epoch of the cluster, which each restore and recovery increases; absent in the first
    /// epoch.
    EPOCH: Membership = b"epoch";
    /// The [status of the backups](raft_kv_types::BackupStatus); absent until one is reported.
    BACKUPS: Membership = b"backups";
    /// The number of voters that a new cluster needs before it accepts changes; absent once it
    /// does.
    FORMING: Membership = b"forming";
    /// The last entry that may contain secrets sealed with a retired data key; absent if there was
    /// none. May differ between members that grouped entries differently.
    ERASE_TO: Security = b"erase";
    /// The running [job](crate::job); absent if there is none.
    JOB: History = b"job";
    /// The [revisions that were skipped](crate::history::gaps); absent until there are any.
    GAPS: History = b"gaps";
    /// The last revision after which Kubernetes must [list again](crate::history::relist); absent
    /// until there is one.
    RELIST: History = b"relist";
}

/// The prefix of the schedules in [`Table::Points`].
pub const SCHEDULES: &[u8] = b"schedule/";

/// Returns the class of all records in a table, or `None` if they differ. The tables with the
/// current versions of keys count as user data; use [`StateClass::of_key`] to classify their
/// individual keys.
pub fn class_of_table(table: Table) -> Option<StateClass> {
    match table {
        Table::Live | Table::Values => Some(StateClass::UserData),
        Table::Past | Table::Log | Table::Changed => Some(StateClass::History),
        Table::Lease | Table::Attached => Some(StateClass::Leased),
        Table::Members => Some(StateClass::Membership),
        Table::Trust => Some(StateClass::Security),
        Table::Retries => Some(StateClass::Control),
        Table::Meta | Table::Points => None,
    }
}

/// The class of a record. See [`class_of_table`] for the versions of keys.
pub fn class_of(table: Table, key: &[u8]) -> StateClass {
    let own = match table {
        Table::Meta => meta::ALL.iter().find(|(name, _)| *name == key).map(|(_, class)| *class),
        Table::Points => key.starts_with(SCHEDULES).then_some(StateClass::Settings),
        _ => class_of_table(table),
    };
    own.unwrap_or(StateClass::History)
}

/// The record of a version in [`Table::Live`]. It contains all fields of [`KeyValue`] except the
/// key and a large value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionRecord {
    /// See [`KeyValue`].
    pub create_revision: Revision,
    /// See [`KeyValue`].
    pub mod_revision: Revision,
    /// See [`KeyValue`].
    pub version: i64,
    /// See [`KeyValue`].
    pub lease: LeaseId,
    /// The value, or where it is stored.
    pub value: StoredValue,
}
wire_struct!(VersionRecord { create_revision, mod_revision, version, lease, value });

/// Where the value of a version is stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredValue {
    /// In this record.
    Inline(Bytes),
    /// In [`Table::Values`]; contains its length in bytes. The value is written and removed
    /// together with its version and never moved.
    Separate(u64),
}
wire_enum!(StoredValue { 1 => Inline(value), 2 => Separate(bytes) });

impl StoredValue {
    /// Decides where a new value is stored.
    pub fn place(value: &Bytes) -> Self {
        if value.len() <= MAX_INLINE_BYTES {
            Self::Inline(value.clone())
        } else {
            Self::Separate(value.len() as u64)
        }
    }
}

impl VersionRecord {
    /// The length of the value in bytes, without reading it.
    pub fn value_len(&self) -> usize {
        match &self.value {
            StoredValue::Inline(value) => value.len(),
            StoredValue::Separate(bytes) => usize::try_from(*bytes).unwrap_or(usize::MAX),
        }
    }

    /// Returns the value, reading it if it is stored separately.
    pub fn value(&self, view: &dyn StateView, key: &[u8]) -> Result<Bytes, StorageFailure> {
        match &self.value {
            StoredValue::Inline(value) => Ok(value.clone()),
            StoredValue::Separate(bytes) => separate_value(view, key, self.mod_revision, *bytes),
        }
    }

    /// Returns the version with its key but an empty value, without reading anything.
    pub fn without_value(&self, key: Bytes) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            value: Bytes::new(),
            lease: self.lease,
        }
    }

    /// Returns the version with its key and value.
    pub fn load(&self, view: &dyn StateView, key: Bytes) -> Result<KeyValue, StorageFailure> {
        let value = self.value(view, &key)?;
        Ok(KeyValue { value, ..self.without_value(key) })
    }
}

/// Where the value of a borrowed record is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BorrowedValue<'a> {
    /// In the record.
    Inline(&'a [u8]),
    /// See [`StoredValue::Separate`].
    Separate(u64),
}

/// Decodes a [`VersionRecord`] without copying it. Returns the version with an empty value, and
/// where the value is stored. This must match the record's `Wire` encoding.
pub fn borrow_version<'a>(
    key: &'a [u8],
    record: &'a [u8],
) -> Result<(KeyValueRef<'a>, BorrowedValue<'a>), StorageFailure> {
    let mut rest = record;
    let mut number = || {
        let (number, tail) = rest.split_first_chunk()?;
        rest = tail;
        Some(i64::from_le_bytes(*number))
    };
    let numbers = (|| Some([number()?, number()?, number()?, number()?]))();

    let value = match rest {
        [1, rest @ ..] => rest
            .split_first_chunk()
            .filter(|(len, value)| u32::from_le_bytes(**len) as usize == value.len())
            .map(|(_, value)| BorrowedValue::Inline(value)),
        [2, rest @ ..] => <[u8; 8]>::try_from(rest)
            .ok()
            .map(|bytes| BorrowedValue::Separate(u64::from_le_bytes(bytes))),
        _ => None,
    };

    let (Some([create_revision, mod_revision, version, lease]), Some(value)) = (numbers, value)
    else {
        return Err(damaged(Table::Live, "the record of a version is malformed"));
    };
    Ok((KeyValueRef { key, create_revision, mod_revision, version, value: &[], lease }, value))
}

/// Returns a separately stored value, or an error if it is missing or its length differs from the
/// record.
pub fn separate_value(
    view: &dyn StateView,
    key: &[u8],
    revision: Revision,
    bytes: u64,
) -> Result<Bytes, StorageFailure> {
    match view.get(Table::Values, &value_key(key, revision))? {
        Some(value) if value.len() as u64 == bytes => Ok(value),
        Some(_) => Err(damaged(Table::Values, "the length of a value differs from its record")),
        None => Err(damaged(Table::Values, "a readable value is missing")),
    }
}

/// A version that has been replaced or deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SupersededVersion {
    /// The revision that replaced or deleted it. The version was current at all revisions between
    /// its own and this one.
    pub end: Revision,
    /// The version.
    pub stored: VersionRecord,
}
wire_struct!(SupersededVersion { end, stored });

/// One change in a record of [`Table::Log`]. [`logged_changes`] returns them with their revisions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeRecord {
    /// The kind of change.
    pub kind: EventKind,
    /// The changed key.
    pub key: Bytes,
    /// The mod revision of the version that it replaced; 0 if there was none.
    pub superseded: Revision,
    /// Whether the record of that version contains its value, so that compaction need not
    /// read it. Stored as the sign of `superseded`.
    pub inline: bool,
    /// Whether the next change in the record belongs to the next revision. Stored with the kind.
    pub ends_revision: bool,
}

impl Wire for ChangeRecord {
    fn encode(&self, out: &mut impl Sink) {
        let kind = match self.kind {
            EventKind::Put => 0,
            EventKind::Delete => 1,
        };
        (kind | u8::from(self.ends_revision) << 1).encode(out);
        self.key.encode(out);
        let superseded = if self.inline { -self.superseded } else { self.superseded };
        superseded.encode(out);
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let kind = u8::decode(input)?;
        let key = Bytes::decode(input)?;
        let signed = i64::decode(input)?;

        let (0..=3, Some(superseded)) = (kind, signed.checked_abs()) else {
            return malformed("unknown kind of change");
        };
        Ok(Self {
            kind: if kind & 1 == 0 { EventKind::Put } else { EventKind::Delete },
            key,
            superseded,
            inline: signed < 0,
            ends_revision: kind & 2 != 0,
        })
    }
}

/// The record of a lease. Only the leader knows the remaining time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseRecord {
    /// The granted time to live, in seconds.
    pub ttl: i64,
    /// The size of its keys, as counted by a delete, in bytes.
    pub held: u64,
    /// The node whose client requested the lease; `None` for a member itself.
    pub node: Option<NodeId>,
}
wire_struct!(LeaseRecord { ttl, held, node });

/// The authors of the revisions in a record of [`Table::Log`]. Revisions that are replayed from an
/// archive have none.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordAuthors {
    /// The time of the entry, in milliseconds since 1970.
    pub time: i64,
    /// Each author once.
    pub authors: Vec<Author>,
    /// One byte for each revision: the position of its author.
    pub positions: Bytes,
}
wire_struct!(RecordAuthors { time, authors, positions });

/// A record of [`Table::Log`]. It holds either the changes of consecutive revisions, or a part of
/// one revision's changes.
#[derive(Debug)]
pub struct LogRecord {
    /// The changes in ascending order of their revisions.
    pub changes: Vec<(Revision, ChangeRecord)>,
    authors: Option<RecordAuthors>,
}

impl LogRecord {
    /// Encodes the value of a record; see [`history_before`](Self::history_before).
    pub fn encode(
        history_before: u64,
        changes: &Vec<ChangeRecord>,
        authors: &Option<RecordAuthors>,
    ) -> Bytes {
        let len = 8 + changes.iter().map(|change| change.key.len() + 14).sum::<usize>();
        let mut out = BytesMut::with_capacity(
            len + authors.as_ref().map_or(5, |all| 64 * (all.authors.len() + 1)),
        );
        history_before.encode(&mut out);
        changes.encode(&mut out);
        authors.encode(&mut out);
        out.freeze()
    }

    /// Returns the total size of the history before the record's first revision, without decoding
    /// the rest of `value`.
    pub fn history_before(value: Bytes) -> Result<u64, StorageFailure> {
        u64::decode(&mut Reader::new(value)).map_err(|error| damaged(Table::Log, error.what))
    }

    /// Decodes the record with this key and value.
    pub fn decode(key: &[u8], value: Bytes) -> Result<Self, StorageFailure> {
        let (last, _) = split_log(key)?;
        let (_, (logged, authors)) = decode::<(u64, (Vec<ChangeRecord>, _))>(Table::Log, value)?;

        let mut revision =
            last - logged.iter().filter(|change| change.ends_revision).count() as Revision;
        let with_revision = |change: ChangeRecord| {
            let at = revision;
            revision += Revision::from(change.ends_revision);
            (at, change)
        };
        Ok(Self { changes: logged.into_iter().map(with_revision).collect(), authors })
    }

    /// The changes of one revision.
    pub fn changes_of(&self, revision: Revision) -> &[(Revision, ChangeRecord)] {
        let start = self.changes.partition_point(|(at, _)| *at < revision);
        &self.changes[start..self.changes.partition_point(|(at, _)| *at <= revision)]
    }

    /// Returns whether the record contains changes of several revisions. If so, those revisions
    /// have no other records.
    pub fn has_several_revisions(&self) -> bool {
        self.changes.first().map(|(at, _)| at) != self.changes.last().map(|(at, _)| at)
    }

    /// The author and time of one of its revisions, if they were recorded.
    pub fn attribution(&self, revision: Revision) -> Option<Attribution> {
        let RecordAuthors { time, authors, positions } = self.authors.as_ref()?;
        let position = positions.get(usize::try_from(revision - self.changes.first()?.0).ok()?)?;
        Some(Attribution {
            author: authors.get(usize::from(*position))?.clone(),
            time: from_millis(*time),
        })
    }
}

/// Returns the changes in a record of [`Table::Log`], each with its revision.
pub fn logged_changes(
    key: &[u8],
    value: Bytes,
) -> Result<Vec<(Revision, ChangeRecord)>, StorageFailure> {
    Ok(LogRecord::decode(key, value)?.changes)
}

/// The key of a record in [`Table::Log`]: the last revision in it, and the part, if a revision has
/// several records.
pub fn log_key(revision: Revision, part: u32) -> Bytes {
    let first = ordered(revision);
    if part == 0 { first } else { [&first[..], &part.to_be_bytes()].concat().into() }
}

/// Splits a key of [`Table::Log`] into the revision and the part.
pub fn split_log(key: &[u8]) -> Result<(Revision, u32), StorageFailure> {
    let (first, part) = key.split_at_checked(8).unwrap_or((key, b""));
    let part = match part {
        [] => 0,
        part => u32::from_be_bytes(
            part.try_into()
                .map_err(|_| damaged(Table::Log, "a key is neither 8 nor 12 bytes long"))?,
        ),
    };
    Ok((from_ordered(Table::Log, first)?, part))
}

/// Encodes a non-negative number so that the bytes have the same order as the numbers.
pub fn ordered(number: i64) -> Bytes {
    debug_assert!(number >= 0);
    Bytes::copy_from_slice(&(number as u64).to_be_bytes())
}

/// Decodes a number encoded by [`ordered`].
pub fn from_ordered(table: Table, key: &[u8]) -> Result<i64, StorageFailure> {
    let raw: [u8; 8] = key.try_into().map_err(|_| damaged(table, "a key is not 8 bytes long"))?;
    i64::try_from(u64::from_be_bytes(raw))
        .map_err(|_| damaged(table, "a number in a key is too large"))
}

/// Escapes `key` so that no escaped key is a prefix of another, while preserving the order of keys.
/// A zero byte becomes `00 ff`, and `00 01` terminates the key.
pub fn escape(key: &[u8]) -> Vec<u8> {
    // Leave room for the terminator, and for the revision that `past_key` appends.
    let mut out = Vec::with_capacity(key.len() + 2 + size_of::<Revision>());
    for part in key.split_inclusive(|byte| *byte == 0) {
        out.extend_from_slice(part);
        if part.ends_with(&[0]) {
            out.push(0xff);
        }
    }
    out.extend([0, 1]);
    out
}

/// Returns the key in [`Table::Values`] for the version of `key` that was created at `revision`.
/// New values sort last, so their files never need to be merged with older files.
pub fn value_key(key: &[u8], revision: Revision) -> Bytes {
    [&revision.to_be_bytes(), key].concat().into()
}

/// The revision and the key in a [`value_key`]; `None` if it is too short for one.
pub fn split_value_key(record: &[u8]) -> Option<(Revision, &[u8])> {
    let (revision, key) = record.split_first_chunk()?;
    Some((Revision::from_be_bytes(*revision), key))
}

/// The key in [`Table::Past`] for the version of `key` created at `revision`.
/// Newer versions come first, so one seek to (key, R) finds the newest version created at or before
/// R.
pub fn past_key(key: &[u8], revision: Revision) -> Bytes {
    let mut out = escape(key);
    out.extend((!(revision as u64)).to_be_bytes());
    out.into()
}

/// The tag of the keys that [`changed_key`] returns.
pub const CHANGED_TAG: u8 = b'k';

/// The key in [`Table::Changed`] which records that `key` changed after the rollback point at the
/// revision `pin`.
pub fn changed_key(pin: Revision, key: &[u8]) -> Bytes {
    segment_key(CHANGED_TAG, pin, key)
}

/// Returns the key of a record in [`Table::Changed`] that concerns `key` and the rollback point at
/// `pin`.
pub fn segment_key(tag: u8, pin: Revision, key: &[u8]) -> Bytes {
    [&[tag], &ordered(pin)[..], key].concat().into()
}

/// Splits a key of [`Table::Past`] into the escaped key and the revision.
pub fn split_past(key: &Bytes) -> Result<(Bytes, Revision), StorageFailure> {
    let Some(at) = key.len().checked_sub(8) else {
        return Err(damaged(Table::Past, "a key is too short"));
    };
    let raw: [u8; 8] = key[at..].try_into().expect("the slice has eight bytes");
    Ok((key.slice(..at), !u64::from_be_bytes(raw) as Revision))
}

/// Reverts [`escape`].
pub fn unescape(escaped: &[u8]) -> Result<Bytes, StorageFailure> {
    let mut out = BytesMut::with_capacity(escaped.len());
    let mut rest = escaped;
    loop {
        match rest {
            [0, 1] => return Ok(out.freeze()),
            [0, 0xff, after @ ..] => {
                out.put_u8(0);
                rest = after;
            }
            [byte, after @ ..] if *byte != 0 => {
                out.put_u8(*byte);
                rest = after;
            }
            _ => return Err(damaged(Table::Past, "a key is not escaped correctly")),
        }
    }
}

/// Encodes the ID of a lease, which may be negative, so that the bytes have the same order as the
/// IDs.
pub fn lease_key(id: LeaseId) -> Bytes {
    Bytes::copy_from_slice(&((id as u64) ^ SIGN).to_be_bytes())
}

/// Decodes an ID encoded by [`lease_key`].
pub fn from_lease_key(key: &[u8]) -> Result<LeaseId, StorageFailure> {
    let raw: [u8; 8] =
        key.try_into().map_err(|_| damaged(Table::Lease, "a key is not 8 bytes long"))?;
    Ok((u64::from_be_bytes(raw) ^ SIGN) as LeaseId)
}

const SIGN: u64 = 1 << 63;

/// Returns the key in [`Table::Attached`] that attaches `key` to a lease. With an empty `key`, this
/// is the common prefix of all of that lease's keys.
pub fn attached_key(lease: LeaseId, key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(8 + key.len());
    out.extend(lease_key(lease));
    out.extend(key);
    out.into()
}

/// The key of a member in [`Table::Members`].
pub fn member_key(id: NodeId) -> Bytes {
    tagged(0, id.0)
}

/// The first key after all members.
pub fn members_end() -> Bytes {
    tagged(1, 0)
}

/// Encodes a tag and a number. Keys with the same tag are ordered by number.
pub fn tagged(tag: u8, number: u64) -> Bytes {
    let mut out = Vec::with_capacity(9);
    out.push(tag);
    out.extend(number.to_be_bytes());
    out.into()
}

/// Decodes a stored value. The error names the table.
pub fn decode<T: Wire>(table: Table, bytes: Bytes) -> Result<T, StorageFailure> {
    T::from_bytes(bytes).map_err(|error| damaged(table, error.what))
}

/// Reads and decodes the value of `key` in `table`, if it exists.
pub fn load<T: Wire>(
    view: &dyn StateView,
    table: Table,
    key: &[u8],
) -> Result<Option<T>, StorageFailure> {
    view.get(table, key)?.map(|bytes| decode(table, bytes)).transpose()
}

/// Reads a record of [`Table::Meta`] that every store has.
pub fn load_meta<T: Wire>(view: &dyn StateView, key: &[u8]) -> Result<T, StorageFailure> {
    load(view, Table::Meta, key)?.ok_or_else(|| {
        damaged(Table::Meta, &format!("the record \"{}\" is missing", key.escape_ascii()))
    })
}

/// Creates an error for damaged data in `table`.
pub fn damaged(table: Table, why: &str) -> StorageFailure {
    StorageFailure::damaged(STORE, format!("table {}: {why}", table.name()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(0xff), any::<u8>()], 0..6)
    }

    proptest! {
        #[test]
        fn leases_keep_their_order_and_come_back(a: i64, b: i64) {
            prop_assert_eq!(lease_key(a).cmp(&lease_key(b)), a.cmp(&b));
            prop_assert_eq!(from_lease_key(&lease_key(a)).unwrap(), a);
        }

        #[test]
        fn escaped_keys_keep_their_order_and_come_back(a in keys(), b in keys(), r in 1i64..9, s in 1i64..9) {
            prop_assert_eq!(unescape(&escape(&a)).unwrap(), a.clone());
            prop_assert_eq!(past_key(&a, r).cmp(&past_key(&b, s)), a.cmp(&b).then(s.cmp(&r)));
            let (escaped, revision) = split_past(&past_key(&a, r)).unwrap();
            prop_assert_eq!((escaped.to_vec(), revision), (escape(&a), r));
        }

        #[test]
        fn a_borrowed_version_equals_the_decoded_one(
            numbers in any::<[i64; 4]>(),
            value in prop_oneof![
                keys().prop_map(|value| StoredValue::Inline(value.into())),
                any::<u64>().prop_map(StoredValue::Separate),
            ],
            change in prop::option::of((any::<prop::sample::Index>(), any::<u8>())),
            cut in 0usize..3,
        ) {
            let [create_revision, mod_revision, version, lease] = numbers;
            let record = VersionRecord { create_revision, mod_revision, version, lease, value };
            let mut bytes = record.to_bytes().to_vec();

            if let Some((at, byte)) = change {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            bytes.truncate(bytes.len() - cut);

            let borrowed = borrow_version(b"k", &bytes).map(|(kv, value)| VersionRecord {
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
                value: match value {
                    BorrowedValue::Inline(value) => StoredValue::Inline(Bytes::copy_from_slice(value)),
                    BorrowedValue::Separate(bytes) => StoredValue::Separate(bytes),
                },
            });
            prop_assert_eq!(borrowed.ok(), VersionRecord::from_bytes(bytes.into()).ok());
        }

        #[test]
        fn any_bytes_are_a_key_or_a_damaged_store(bytes in keys()) {
            let _ = unescape(&bytes);
            let _ = split_past(&bytes.clone().into());
            let _ = from_ordered(Table::Log, &bytes);
            let _ = split_log(&bytes);
            let _ = from_lease_key(&bytes);
        }
    }
}
