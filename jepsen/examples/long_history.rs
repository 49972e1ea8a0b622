//! Measures what processing a long history costs. It writes the history of a correct store, as many
//! clients of the workloads `register`, `append` and `set` would record it under faults, and then
//! processes it as a run does.
//!
//! `cargo run --release -p raft-kv-jepsen --example long_history -- 2000000 60` simulates this many
//! operations of 60 clients. It prints the CPU time of each step and the peak memory, and exits
//! with code 1 if a check fails.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use raft_kv_jepsen::checker::{self, Verdict};
use raft_kv_jepsen::history::{Event, Function, Kind, ListStep, NEMESIS, Recorder, read};
use raft_kv_jepsen::interning::SharedStr;
use raft_kv_jepsen::{coverage, report};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

const MEMBERS: [&str; 3] = ["n1", "n2", "n3"];
/// The processes that watch every change.
const WATCHERS: [i64; 2] = [0, 1];
/// Keys that clients use at the same time, and operations after which they switch to new ones, as
/// in the workloads.
const KEYS: usize = 3;
const LIFE: usize = 5000;
/// Number of elements after which clients switch to a new list.
const FULL: usize = 40;
/// Number of operations between the beginnings of two faults.
const CALM: usize = 10_000;

fn main() -> ExitCode {
    let number = |at, otherwise| std::env::args().nth(at).map_or(Ok(otherwise), |word| word.parse::<usize>());
    let (Ok(operations), Ok(clients)) = (number(1, 100_000), number(2, 30)) else {
        eprintln!("usage: long_history [OPERATIONS [CLIENTS]]");
        return ExitCode::from(2);
    };
    let dir = std::env::temp_dir().join(format!("long-history-{}", std::process::id()));
    let verdicts = std::fs::create_dir(&dir).map_err(|error| error.to_string()).and_then(|()| {
        let verdicts = judge(&dir, operations, clients);
        std::fs::remove_dir_all(&dir).map_err(|error| error.to_string())?;
        verdicts
    });
    match verdicts {
        Ok(verdicts) => {
            verdicts.iter().for_each(|verdict| println!("{}: {}", verdict.property, verdict.checked));
            let violations: Vec<&String> = verdicts.iter().flat_map(|verdict| &verdict.violations).collect();
            violations.iter().for_each(|violation| println!("FAILED  {violation}"));
            if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(why) => {
            eprintln!("long_history: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Writes the history and processes it as a run does.
fn judge(dir: &Path, operations: usize, clients: usize) -> Result<Vec<Verdict>, String> {
    let path = dir.join("history.jsonl");
    let mut usage = ResourceUsage::default();
    write(&path, operations, clients)?;
    usage.tell("written");
    let history = read(&path)?;
    usage.tell("read");
    let mut verdicts = checker::all(&history, false);
    usage.tell("checked");
    let plan = coverage::Plan { done: Vec::new(), during: 1, after: 1, faults: vec!["kill"] };
    verdicts.push(coverage::check(&history, &plan));
    usage.tell("coverage checked");
    let title = report::ReportTitle { command: "long_history".to_owned(), failed: None };
    let page = report::page(&title, &history, &verdicts);
    std::fs::write(dir.join("report.html"), page).map_err(|error| error.to_string())?;
    usage.tell("reported");
    Ok(verdicts)
}

/// CPU time of this process in hundredths of a second, as the kernel reports it.
#[derive(Default)]
struct ResourceUsage(u64);

impl ResourceUsage {
    /// Prints the CPU time since the last call and the peak memory so far.
    fn tell(&mut self, what: &str) {
        let read = |file| std::fs::read_to_string(file).unwrap_or_default();
        let stat = read("/proc/self/stat");
        let used = stat.split(' ').skip(13).take(2).filter_map(|word| word.parse::<u64>().ok()).sum();
        let status = read("/proc/self/status");
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or("?").trim();
        println!("{what}: {:.1} s of CPU time, {peak} peak memory", (used - self.0) as f64 / 100.0);
        self.0 = used;
    }
}

/// Writes a history with this many operations.
fn write(path: &Path, operations: usize, clients: usize) -> Result<(), String> {
    let recorder = Recorder::new(path)?;
    let _flush_guard = recorder.flush_on_drop();
    let mut rng = ChaCha8Rng::seed_from_u64(operations as u64);
    for process in WATCHERS {
        recorder.record(Event { process, f: Function::Watch, revision: Some(1), ..Event::default() });
    }
    let mut store =
        Store { recorder: &recorder, revision: 1, registers: BTreeMap::new(), lists: BTreeMap::new() };
    let mut processes = WATCHERS.len() as i64;
    let mut clients: Vec<Client> = (0..clients).map(|number| Client::new(number, &mut processes)).collect();
    let mut begun = 0;
    while begun < operations || clients.iter().any(|client| client.open.is_some()) {
        let at = rng.random_range(0..clients.len());
        let client = &mut clients[at];
        match client.open.take() {
            None if begun < operations => {
                if begun % CALM == CALM / 2 || begun % CALM == CALM - 1 {
                    let f = if begun % CALM == CALM / 2 { Function::Break } else { Function::Heal };
                    let (kind, value) = (Kind::Info, Some("kill".into()));
                    recorder.record(Event { process: NEMESIS, kind, f, value, ..Event::default() });
                }
                let request = client.ask(&mut rng, begun / LIFE);
                begun += 1;
                recorder.record(request.clone());
                client.open = Some((request, None));
            }
            None => {}
            // About one in two hundred operations gets lost, before or after it is done.
            Some((request, None)) if rng.random_ratio(1, 400) => {
                client.lose(request, &recorder, &mut processes)
            }
            Some((request, None)) => {
                let response = store.answer(request.clone());
                client.open = Some((request, Some(response)));
            }
            Some((request, Some(_))) if rng.random_ratio(1, 400) => {
                client.lose(request, &recorder, &mut processes);
            }
            Some((_, Some(response))) => client.hear(response, &recorder),
        }
    }
    let elements: Vec<SharedStr> =
        store.registers.keys().filter(|key| key.starts_with("s/")).cloned().collect();
    for (process, node) in (processes..).zip(MEMBERS) {
        let node = Some(node.into());
        let request = Event { process, f: Function::FinalRead, node, ..Event::default() };
        recorder.record(request.clone());
        let (kind, revision) = (Kind::Ok, Some(store.revision));
        recorder.record(Event { kind, revision, elements: elements.clone(), ..request });
    }
    Ok(())
}

/// An operation in progress: the request, and the response once it is done.
type Open = (Event, Option<Event>);

struct Client {
    number: usize,
    process: i64,
    /// Number of values written.
    count: usize,
    /// The generation of lists that it appends to.
    lists: usize,
    /// The last register that it read, with its value.
    known: Option<(SharedStr, SharedStr)>,
    open: Option<Open>,
}

impl Client {
    fn new(number: usize, processes: &mut i64) -> Self {
        *processes += 1;
        Self { number, process: *processes - 1, count: 0, lists: 0, known: None, open: None }
    }

    /// The next operation. One third of the clients use registers, one third lists and one third
    /// elements.
    fn ask(&mut self, rng: &mut ChaCha8Rng, generation: usize) -> Event {
        self.count += 1;
        let value = SharedStr::from(format!("{}-{}", self.process, self.count));
        let node = Some(MEMBERS[self.number % MEMBERS.len()].into());
        let event = Event { process: self.process, node, ..Event::default() };
        match self.number % 3 {
            0 => {
                let key = SharedStr::from(format!("r/{generation}/{}", rng.random_range(0..KEYS)));
                let known = self.known.take().filter(|(known, _)| *known == key);
                let (key, value) = (Some(key), Some(value));
                match (rng.random_range(0..4), known) {
                    (0, _) => Event { f: Function::Write, key, value, ..event },
                    (1, Some((_, known))) => {
                        Event { f: Function::Cas, key, value, expected: Some(known), ..event }
                    }
                    _ => Event { f: Function::Read, key, ..event },
                }
            }
            1 => {
                let step = |number| {
                    let k = format!("l/{}/{}", self.lists, rng.random_range(0..KEYS)).into();
                    let v = format!("{value}.{number}").into();
                    if rng.random() { ListStep::Append { k, v } } else { ListStep::R { k, v: None } }
                };
                Event { f: Function::Txn, txn: (0..1 + self.count % 4).map(step).collect(), ..event }
            }
            _ => {
                let element = Some(SharedStr::from(format!("s/{value}")));
                Event { f: Function::Add, key: element.clone(), value: element, ..event }
            }
        }
    }

    fn hear(&mut self, response: Event, recorder: &Recorder) {
        let full = |step: &ListStep| matches!(step, ListStep::R { v: Some(list), .. } if list.len() >= FULL);
        self.lists += usize::from(response.txn.iter().any(full));
        self.known = response.key.clone().zip(response.value.clone());
        recorder.record(response);
    }

    /// The operation has an unknown outcome, so the client continues as a new process.
    fn lose(&mut self, request: Event, recorder: &Recorder, processes: &mut i64) {
        recorder.record(Event { kind: Kind::Info, error: Some("timeout".to_owned()), ..request });
        self.process = *processes;
        *processes += 1;
    }
}

struct Store<'a> {
    recorder: &'a Recorder,
    revision: i64,
    /// For each key, its value and the revision that wrote it.
    registers: BTreeMap<SharedStr, (SharedStr, i64)>,
    lists: BTreeMap<SharedStr, Vec<SharedStr>>,
}

impl Store<'_> {
    /// Executes the operation and sends its changes to the watchers.
    fn answer(&mut self, mut event: Event) -> Event {
        event.kind = Kind::Ok;
        let found = event.key.as_ref().and_then(|key| self.registers.get(key));
        event.swapped =
            (event.f == Function::Cas).then(|| found.map(|(value, _)| value) == event.expected.as_ref());
        if event.f == Function::Txn {
            self.carry_out(&mut event.txn);
        } else if event.f == Function::Read || event.swapped == Some(false) {
            (event.value, event.found_at) = found.cloned().unzip();
        } else if let (Some(key), Some(value)) = (&event.key, &event.value) {
            self.revision += 1;
            self.registers.insert(key.clone(), (value.clone(), self.revision));
            self.tell(key, value);
        }
        event.revision = Some(self.revision);
        event.term = Some(1);
        event
    }

    fn carry_out(&mut self, steps: &mut [ListStep]) {
        let mut changed = BTreeMap::new();
        for step in steps {
            match step {
                ListStep::R { k, v } => *v = Some(self.lists.get(k).cloned().unwrap_or_default()),
                ListStep::Append { k, v } => {
                    let list = self.lists.entry(k.clone()).or_default();
                    list.push(v.clone());
                    let words: Vec<&str> = list.iter().map(SharedStr::as_str).collect();
                    changed.insert(k.clone(), SharedStr::from(words.join(" ")));
                }
            }
        }
        self.revision += i64::from(!changed.is_empty());
        changed.iter().for_each(|(key, list)| self.tell(key, list));
    }

    fn tell(&self, key: &SharedStr, value: &SharedStr) {
        for process in WATCHERS {
            let (key, value) = (Some(key.clone()), Some(value.clone()));
            let event = Event { process, kind: Kind::Ok, f: Function::Watch, key, value, ..Event::default() };
            let revision = Some(self.revision);
            self.recorder.record(Event { revision, found_at: revision, ..event });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_checks_pass() {
        let dir = tempfile::tempdir().unwrap();
        let verdicts = judge(dir.path(), 20_000, 30).unwrap();
        assert!(verdicts.iter().all(|verdict| verdict.violations.is_empty()), "{verdicts:#?}");
        assert_eq!(verdicts.len(), 7, "{verdicts:#?}");
    }
}
