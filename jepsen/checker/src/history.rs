//! The history of a run as its clients saw it: one event when an operation begins and one when it
//! completes, in a single total order.
//!
//! The index reflects real time. If one operation completed at a lower index than another began, it
//! really did complete before the other began.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::interning::{SharedStr, with_interning};

/// The process number in events of the nemesis.
pub const NEMESIS: i64 = -1;

/// The phase or outcome of an operation that an event records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The operation begins.
    #[default]
    Invoke,
    /// The operation was done.
    Ok,
    /// The operation was certainly not done.
    Fail,
    /// The outcome is unknown, or the event is not an operation.
    Info,
}

/// The kind of operation. The module of each workload documents what it stores in `detail`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Function {
    /// Reads a key, linearizably.
    #[default]
    Read,
    /// Writes a key.
    Write,
    /// Writes a key if its value is `expected`.
    Cas,
    /// Adds an element to the set, by writing a key that no other operation writes.
    Add,
    /// Reads lists and appends to lists in one transaction.
    Txn,
    /// Reads the whole set after all faults have ended.
    FinalRead,
    /// Writes and deletes a few neighboring keys: `workload/ranges`.
    Change,
    /// Reads a range of those keys.
    Range,
    /// Compacts the revision history.
    Compact,
    /// Moves money between two accounts: `workload/bank`.
    Transfer,
    /// Reads all accounts.
    Balances,
    /// Grants a lease: `workload/lease`.
    Grant,
    /// Attaches a key to a lease.
    Attach,
    /// Renews a lease.
    KeepAlive,
    /// Lists the existing keys of a lease.
    Held,
    /// Tries to acquire a lock: `workload/lock`.
    Acquire,
    /// Writes the register that a lock protects, if the client still holds the lock.
    Guarded,
    /// Writes that register without checking that the client still holds the lock.
    Unfenced,
    /// Creates a task: `workload/tasks`.
    Make,
    /// Assigns a task to a node.
    Claim,
    /// Reports the state of a task from its node.
    Report,
    /// Reads a task.
    Look,
    /// Sets the desired state of a task that is complete.
    Retire,
    /// Lists all tasks.
    Tasks,
    /// A worker sends its last heartbeat: `workload/workers`.
    Silence,
    /// Reads whether that worker is reported as down.
    Presence,
    /// Something has happened in a fleet: `workload/fleet`.
    Fleet,
    /// A manager waits until it has won its election: `workload/managers`.
    Campaign,
    /// A manager changes an object under its fence.
    Fenced,
    /// Writes a small key through one specific member: `workload/probe`.
    Probe,
    /// Requests the checksum of one member's keys: `workload/replicas`.
    Hash,
    /// Writes or deletes keys that are rolled back from time to time: `workload/rollback`.
    Draft,
    /// Restores keys to their state at a rollback point.
    Rollback,
    /// Restores the keys that one revision changed.
    Undo,
    /// An operator removes the member with the ID `value`: `workload/membership`.
    Remove,
    /// A member joins; its ID is `value`.
    Join,
    /// Requests the member list, which is returned in `elements`.
    Members,
    /// An operator creates a backup, whose revision is `revision`: `nemesis/maintenance`.
    Backup,
    /// Reads all keys of a cluster restored from that backup, or from an archive.
    Restore,
    /// Reads roots, nodes, tokens, users and settings: `workload/records`.
    Records,
    /// An operator evicts the client named `value`: `nemesis/trust`.
    Evict,
    /// A request of that client.
    Visit,
    /// Tries the join token named `value`; `swapped` is true for a token that was replaced.
    Token,
    /// Starts a watch at `revision` (invoke), receives one change (ok), or has to restart the watch
    /// (info).
    Watch,
    /// A fault begins; `value` is its name, `elements` are the affected members.
    Break,
    /// A fault ends.
    Heal,
}

/// One step of a transaction on lists.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "lowercase")]
pub enum ListStep {
    /// Reads a list.
    R {
        /// The key of the list.
        k: SharedStr,
        /// The elements read; `None` if they are not known (yet).
        v: Option<Vec<SharedStr>>,
    },
    /// Appends an element to a list. Every element is appended only once in a run.
    Append {
        /// The key of the list.
        k: SharedStr,
        /// The element.
        v: SharedStr,
    },
}

/// JSON that only one checker interprets.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Detail(Box<RawValue>);

impl Detail {
    /// Serializes `value`.
    ///
    /// # Panics
    /// If `value` can't be represented in JSON.
    pub fn new(value: &impl Serialize) -> Self {
        Self(serde_json::value::to_raw_value(value).expect("a detail is valid JSON"))
    }
}

impl PartialEq for Detail {
    fn eq(&self, other: &Self) -> bool {
        self.0.get() == other.0.get()
    }
}

impl Eq for Detail {}

/// One line of a history.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Event {
    /// Its position in the history.
    #[serde(default)]
    pub index: u64,
    /// Nanoseconds since the history began.
    #[serde(default)]
    pub time: u64,
    /// The process that runs the operation. After an operation with an unknown outcome, a client
    /// continues under a new number.
    pub process: i64,
    /// Whether the operation begins, or how it ended.
    #[serde(rename = "type")]
    pub kind: Kind,
    /// The kind of operation.
    pub f: Function,
    /// The key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<SharedStr>,
    /// The value that is written (each value only once), or that was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<SharedStr>,
    /// The value that a compare-and-set expects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<SharedStr>,
    /// The result of a conditional operation. Its meaning depends on `f`:
    ///
    /// - `Cas`: whether it wrote. If it did not, `value` is the value that it found.
    /// - Lock operations and `Fenced`: whether the condition held, so that the change was made.
    /// - `Presence`: whether the worker was reported as lost.
    /// - `Token`: whether the token that is tried has been replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swapped: Option<bool>,
    /// The revision that wrote the value which was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found_at: Option<i64>,
    /// The lease of the key that a watcher received.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<i64>,
    /// The elements of the set, or the members that a fault affects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elements: Vec<SharedStr>,
    /// The steps of a transaction, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub txn: Vec<ListStep>,
    /// The member that answered, or that the request was meant for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<SharedStr>,
    /// The ID of the node that answered, if it is not a current member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// The store's revision in the response; for a write, the revision of that write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The term in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<u64>,
    /// The error, if the operation failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Data that only the workload's own checker interprets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<Detail>,
}

/// Converts a key or value to the text that the history shows. Bytes that are not valid UTF-8 are
/// escaped, so that different values stay different.
pub fn text_of(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

/// Parses a history with one JSON event per line.
///
/// # Errors
/// The number of the first invalid line, and why it is invalid.
pub fn parse(text: &str) -> Result<Vec<Event>, String> {
    with_interning(|| read_lines(format!("{text}\n").as_bytes(), |error| error.to_string()))
}

/// Reads a history from its file. An incomplete last line, left by an aborted run, is ignored.
///
/// # Errors
/// Fails like [`parse`], or if the file cannot be read.
pub fn read(path: &Path) -> Result<Vec<Event>, String> {
    let named = |error: io::Error| format!("{}: {error}", path.display());
    with_interning(|| read_lines(BufReader::new(File::open(path).map_err(named)?), named))
}

fn read_lines(
    mut reader: impl BufRead,
    named: impl Fn(io::Error) -> String,
) -> Result<Vec<Event>, String> {
    let (mut events, mut line) = (Vec::new(), String::new());
    for number in 1_u64.. {
        line.clear();
        if reader.read_line(&mut line).map_err(&named)? == 0 {
            break;
        }
        match serde_json::from_str(&line) {
            Ok(event) => events.push(Event { index: events.len() as u64, ..event }),
            Err(_) if line.trim().is_empty() || !line.ends_with('\n') => {}
            Err(error) => return Err(format!("line {number}: {error}")),
        }
    }
    Ok(events)
}

impl Event {
    /// The beginning of an operation.
    pub fn new(f: Function) -> Self {
        Self { f, ..Self::default() }
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(self, key: impl Into<SharedStr>) -> Self {
        Self { key: Some(key.into()), ..self }
    }

    /// Sets the value.
    #[must_use]
    pub fn with_value(self, value: impl Into<SharedStr>) -> Self {
        Self { value: Some(value.into()), ..self }
    }

    /// Sets the detail.
    #[must_use]
    pub fn with_detail(self, detail: &impl Serialize) -> Self {
        Self { detail: Some(Detail::new(detail)), ..self }
    }

    /// How a violation refers to this event.
    pub fn name(&self) -> String {
        format!("event {} (process {})", self.index, self.process)
    }

    /// The fault that begins or ends with this event, with the members that it affects.
    pub fn fault(&self) -> String {
        format!("{} {}", self.value.as_deref().unwrap_or("?"), self.elements.join(" "))
    }

    /// Whether this is a completed operation of a client. Watches, final checks and operator
    /// commands don't count.
    pub fn is_operation_done(&self) -> bool {
        use Function as F;
        let is_check = matches!(self.f, F::Watch | F::FinalRead | F::Hash | F::Members | F::Fleet);
        let is_by_operator = matches!(
            self.f,
            F::Remove | F::Join | F::Backup | F::Restore | F::Evict | F::Visit | F::Token
        );
        self.kind == Kind::Ok && !is_check && !is_by_operator
    }

    /// Returns whether the event belongs to a rollback or an undo without a prefix.
    pub fn restores_all_keys(&self) -> bool {
        matches!(self.f, Function::Rollback | Function::Undo) && self.key.as_deref() == Some("")
    }

    /// Deserializes `detail`.
    ///
    /// # Errors
    /// The detail is missing or has another type. The error names the event.
    pub fn detail<T: DeserializeOwned>(&self) -> Result<T, String> {
        let named = |why: String| format!("event {}: its detail {why}", self.index);
        let detail = self.detail.as_ref().ok_or_else(|| named("is missing".to_owned()))?;
        serde_json::from_str(detail.0.get())
            .map_err(|error| named(format!("can't be read: {error}")))
    }
}

/// Progress of a run so far.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunProgress {
    /// Client operations that were done.
    pub done: u64,
    /// Operations that were certainly not done.
    pub rejected: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Active faults, each with the members it affects.
    pub active_faults: Vec<String>,
    /// The newest revision in any response.
    pub last_revision: i64,
}

impl RunProgress {
    fn count(&mut self, event: &Event) {
        match (event.f, event.kind) {
            (Function::Break, _) => self.active_faults.push(event.fault()),
            (Function::Heal, _) => {
                if let Some(at) =
                    self.active_faults.iter().position(|known| *known == event.fault())
                {
                    self.active_faults.remove(at);
                }
            }
            (_, Kind::Invoke) | (Function::Watch, Kind::Info) => {}
            (_, Kind::Ok) => {
                self.done += u64::from(event.is_operation_done());
                self.last_revision = self.last_revision.max(event.revision.unwrap_or(0));
            }
            (_, Kind::Fail) => self.rejected += 1,
            (_, Kind::Info) => self.unknown += 1,
        }
    }
}

struct HistoryWriter {
    events: u64,
    progress: RunProgress,
    file: BufWriter<File>,
}

/// Size of the history's write buffer in bytes.
const BUFFER_BYTES: usize = 1 << 20;

/// Records the events of all processes. Clones share one history.
#[derive(Clone)]
pub struct Recorder {
    began: Instant,
    path: PathBuf,
    writer: Arc<Mutex<HistoryWriter>>,
}

impl Recorder {
    /// Creates a history that is written to `path` and not kept in memory.
    ///
    /// # Errors
    /// The file can't be created.
    pub fn new(path: &Path) -> Result<Self, String> {
        let file = File::create(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        let writer = HistoryWriter { events: 0, progress: RunProgress::default(), file };
        Ok(Self {
            began: Instant::now(),
            path: path.to_owned(),
            writer: Arc::new(Mutex::new(writer)),
        })
    }

    /// Appends an event to the history.
    ///
    /// # Panics
    /// If the file can't be written: a run without a complete history proves nothing.
    pub fn record(&self, event: Event) {
        // All processes contend for the lock, so the event is serialized first. Only the index and
        // the time, which depend on the order, are filled in while the lock is held.
        let event = Event { index: 0, time: 0, ..event };
        let text = serde_json::to_string(&event).expect("an event is valid JSON");
        let rest = text.strip_prefix(r#"{"index":0,"time":0"#).expect("index and time come first");

        let mut writer = self.writer.lock();
        let (index, time) = (writer.events, self.began.elapsed().as_nanos());
        writeln!(writer.file, r#"{{"index":{index},"time":{time}{rest}"#)
            .expect("the history file can be written");
        writer.events += 1;
        writer.progress.count(&event);
    }

    /// Returns a guard that flushes the history to its file when it is dropped, regardless of how
    /// the run ends.
    pub fn flush_on_drop(&self) -> FlushGuard {
        FlushGuard(self.clone())
    }

    /// Time since the run began.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Number of client operations done so far.
    pub fn operations(&self) -> u64 {
        self.writer.lock().progress.done
    }

    /// The newest revision in any response so far.
    pub fn last_revision(&self) -> i64 {
        self.writer.lock().progress.last_revision
    }

    /// Progress so far. The history is flushed to its file first.
    ///
    /// # Panics
    /// If the file can't be written.
    pub fn progress(&self) -> RunProgress {
        let mut writer = self.writer.lock();
        writer.file.flush().expect("the history file can be written");
        writer.progress.clone()
    }

    /// Reads the history so far from its file.
    ///
    /// # Panics
    /// If the file can't be written, or does not contain what was written to it.
    pub fn events(&self) -> Vec<Event> {
        self.progress();
        read(&self.path).expect("the history file can be read back")
    }
}

/// See [`Recorder::flush_on_drop`].
pub struct FlushGuard(Recorder);

impl Drop for FlushGuard {
    fn drop(&mut self) {
        // An error can't be reported here; reading the file will reveal it.
        let _ = self.0.writer.lock().file.flush();
    }
}

/// An operation with its begin and end events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation<'a> {
    /// The event that begins it.
    pub invoke: &'a Event,
    /// The event that ends it, if there is one.
    pub end: Option<&'a Event>,
}

impl<'a> Operation<'a> {
    /// The outcome; `Info` if the operation never ended.
    pub fn outcome(&self) -> Kind {
        self.end.map_or(Kind::Info, |end| end.kind)
    }

    /// The end event, if the operation was done.
    pub fn done(&self) -> Option<&'a Event> {
        self.end.filter(|end| end.kind == Kind::Ok)
    }

    /// Whether the operation changes the store if it is done.
    pub fn writes(&self) -> bool {
        matches!(self.invoke.f, Function::Write | Function::Add | Function::Cas)
    }
}

/// A history whose events are paired into operations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History<'a> {
    /// All events, in order.
    pub events: &'a [Event],
    /// The clients' operations, in the order in which they began. Watches and faults are not
    /// included.
    pub operations: Vec<Operation<'a>>,
    /// Invalid events: a process began an operation during another one, or ended one that it had
    /// not begun.
    pub invalid: Vec<&'a Event>,
}

impl<'a> History<'a> {
    /// Pairs each end event with its begin event, by process.
    pub fn of(events: &'a [Event]) -> Self {
        let mut open = BTreeMap::new();
        let (mut operations, mut invalid): (Vec<Operation>, Vec<&Event>) = (Vec::new(), Vec::new());
        for event in events {
            if matches!(event.f, Function::Watch | Function::Break | Function::Heal) {
                continue;
            }
            if event.kind == Kind::Invoke {
                invalid.extend(open.insert(event.process, operations.len()).map(|_| event));
                operations.push(Operation { invoke: event, end: None });
            } else if let Some(at) = open.remove(&event.process) {
                operations[at].end = Some(event);
            } else {
                invalid.push(event);
            }
        }
        Self { events, operations, invalid }
    }

    /// Returns the completion events of the successful operations of this kind.
    pub fn done(&self, f: Function) -> impl Iterator<Item = &'a Event> + use<'a> {
        self.events.iter().filter(move |event| event.f == f && event.kind == Kind::Ok)
    }

    /// Pairs each operation with its revision floor: the newest revision that any client had received
    /// before the operation began. Only the events that `count` selects raise the floor.
    pub fn operations_with_revision_floor(
        &self,
        count: fn(&Event) -> bool,
    ) -> impl Iterator<Item = (i64, &Operation<'a>)> {
        let (mut known, mut looked) = (0, 0);
        self.operations.iter().map(move |operation| {
            let begin = operation.invoke.index as usize;
            let before = self.events[looked..begin]
                .iter()
                .filter(|event| event.kind == Kind::Ok && count(event));
            known = before.filter_map(|event| event.revision).fold(known, i64::max);
            looked = begin;
            (known, operation)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_survive_a_round_trip() {
        let event = Event {
            process: 3,
            kind: Kind::Ok,
            f: Function::FinalRead,
            elements: vec!["s/1".into()],
            node: Some("n1".into()),
            revision: Some(7),
            ..Event::default()
        };
        let line = serde_json::to_string(&event).unwrap();
        assert!(line.contains("\"type\":\"ok\",\"f\":\"final-read\""), "{line}");
        assert_eq!(parse(&line).unwrap(), [event]);
        assert!(parse("{}").unwrap_err().starts_with("line 1"));
    }

    #[test]
    fn operations_are_paired_by_process() {
        let text = r#"
            {"process":1,"type":"invoke","f":"read"}
            {"process":2,"type":"invoke","f":"read"}
            {"process":1,"type":"ok","f":"read"}
            {"process":-1,"type":"info","f":"break"}"#;
        let events = parse(text).unwrap();
        let history = History::of(&events);
        assert!(history.invalid.is_empty());
        let ends: Vec<Kind> = history.operations.iter().map(Operation::outcome).collect();
        assert_eq!(ends, [Kind::Ok, Kind::Info]);
    }

    #[test]
    fn overlapping_operations_of_a_process_are_invalid() {
        let (begin, end) =
            [Kind::Invoke, Kind::Ok].map(|kind| Event { kind, ..Event::default() }).into();
        let check = |events: &[&Event], invalid: usize| {
            let events: Vec<Event> = events.iter().copied().cloned().collect();
            assert_eq!(History::of(&events).invalid.len(), invalid, "{events:?}");
        };
        check(&[&begin, &end, &begin, &end], 0);
        check(&[&begin, &begin, &end], 1);
        check(&[&end, &begin, &end, &end], 2);
    }

    #[test]
    fn the_recorder_writes_events_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let recorder = Recorder::new(&path).unwrap();
        for process in 0..3 {
            recorder.record(Event { process, ..Event::default() });
        }
        let events = recorder.events();
        assert_eq!(events.iter().map(|event| event.index).collect::<Vec<_>>(), [0, 1, 2]);
        assert!(events.is_sorted_by_key(|event| event.time));
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(parse(&text).unwrap(), events);
        // An aborted run.
        std::fs::write(&path, &text[..text.len() - 5]).unwrap();
        assert_eq!(read(&path).unwrap(), events[..2]);
        std::fs::write(&path, "{}\n{").unwrap();
        assert!(read(&path).unwrap_err().contains("line 1"));
    }

    #[test]
    fn progress_is_counted_while_recording() {
        let dir = tempfile::tempdir().unwrap();
        let recorder = Recorder::new(&dir.path().join("history.jsonl")).unwrap();
        let say =
            |f, kind, revision| recorder.record(Event { f, kind, revision, ..Event::default() });
        say(Function::Read, Kind::Invoke, Some(99));
        say(Function::Read, Kind::Ok, Some(7));
        say(Function::Read, Kind::Fail, None);
        say(Function::Write, Kind::Info, None);
        say(Function::Watch, Kind::Ok, Some(8));
        say(Function::Watch, Kind::Info, None);
        say(Function::Break, Kind::Info, None);
        let active_faults = vec!["? ".to_owned()];
        assert_eq!(
            recorder.progress(),
            RunProgress { done: 1, rejected: 1, unknown: 1, active_faults, last_revision: 8 }
        );
        say(Function::Heal, Kind::Info, None);
        assert!(recorder.progress().active_faults.is_empty());
    }

    #[test]
    fn details_survive_a_round_trip() {
        let event = Event { detail: Some(Detail::new(&(1, "a"))), ..Event::default() };
        let [event] = &parse(&serde_json::to_string(&event).unwrap()).unwrap()[..] else {
            panic!("one")
        };
        assert_eq!(event.detail::<(u8, String)>(), Ok((1, "a".to_owned())));
        assert!(event.detail::<u8>().unwrap_err().contains("event 0"));
        assert!(Event::default().detail::<u8>().unwrap_err().contains("missing"));
    }
}
