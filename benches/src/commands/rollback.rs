//! `bench rollback`: the time that a rollback point, its difference and a rollback take in one member's
//! state on disk, by the number of stored and changed keys. There is no network and no log, so only
//! the state machine and its store are measured.

use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_kv::{DiffRequest, PutRequest, RollbackResult};
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_store::{Command, CommandResponse, EntryData, Proposal, StateMachine, StateStore, read};
use raft_kv_types::{CommittedEntry, CommittedPayload, PointChange, PointChangeResponse};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use serde_json::json;

use crate::program::DataArgs;
use crate::{data, host};

/// Puts in one entry, as a busy leader batches them.
const BATCH: usize = 256;

/// Measures rollbacks of different sizes in a large store
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    data: DataArgs,
    /// Number of keys
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Numbers of keys changed before each rollback, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "1000,10000,100000")]
    changed: Vec<u64>,
}

struct Member {
    machine: StateMachine<StateDb>,
    /// Generates the values, which must not compress better than real ones.
    chance: StdRng,
    value: Vec<u8>,
}

pub fn run(args: Args) -> Result<(), String> {
    let dir = args.data.folder("rollback-")?;
    let state = StateDb::open(dir.path(), StateOptions::default()).map_err(|error| error.to_string())?;
    StateMachine::create(&state, &data::genesis()).map_err(|error| error.to_string())?;
    let machine =
        StateMachine::open(state).map_err(|error| error.to_string())?.ok_or("the state is missing")?;
    let mut member = Member { machine, chance: StdRng::seed_from_u64(1), value: vec![0; args.value_bytes] };
    let took = member.put(0..args.keys)?;
    let load = took.as_secs_f64();
    let mut rows = Vec::new();
    for (round, changed) in args.changed.into_iter().enumerate() {
        let name = format!("p{round}");
        let (_, created) = member.point(PointChange::Create {
            name: name.clone(),
            at: None,
            expires: None,
            author: String::new(),
            comment: String::new(),
            now: 1,
        })?;
        // The changed keys are spread over all keys.
        let step = (args.keys / changed.max(1)).max(1);
        let put = member.put((0..changed).map(|at| at * step))?;
        let (differing, diff) = member.diff(&name)?;
        let back = |point: &str| PointChange::Rollback {
            point: point.into(),
            prefix: None,
            author: String::new(),
            now: 2,
        };
        let (done, rolled_back) = member.rollback(back(&name))?;
        let undo = done.undo.ok_or("nothing differed")?;
        let (undone, undoing) = member.rollback(back(&undo))?;
        if (differing, done.events, undone.events) != (changed, changed, changed) {
            return Err(format!("{differing} differ, {} and {} events", done.events, undone.events));
        }
        rows.push(json!({
            "changed": changed,
            "create_point_ms": millis(created),
            "put_changes_ms": millis(put),
            "diff_counts_ms": millis(diff),
            "rollback_ms": millis(rolled_back),
            "undo_ms": millis(undoing),
            "resident_bytes": host::resident_bytes(std::process::id()),
        }));
    }
    println!(
        "{:#}",
        json!({ "keys": args.keys, "value_bytes": args.value_bytes, "load_seconds": load, "rounds": rows })
    );
    Ok(())
}

fn millis(took: Duration) -> f64 {
    (took.as_secs_f64() * 100_000.0).round() / 100.0
}

impl Member {
    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<CommandResponse>, String> {
        let data = EntryData { proposals: commands.into_iter().map(Proposal::from).collect(), time: 1 };
        let index = self.machine.applied().index + 1;
        let entry = CommittedEntry { index, term: 1, payload: CommittedPayload::Proposals(data.to_bytes()) };
        let applied = self.machine.apply(vec![entry]).map_err(|error| error.to_string())?;
        applied
            .outcomes
            .into_iter()
            .map(|outcome| outcome.result.map_err(|error| error.to_string()))
            .collect()
    }

    /// Puts new values; returns how long that took.
    fn put(&mut self, keys: impl Iterator<Item = u64>) -> Result<Duration, String> {
        let began = Instant::now();
        let mut commands = Vec::with_capacity(BATCH);
        for key in keys {
            self.chance.fill_bytes(&mut self.value);
            commands.push(Command::Put(PutRequest {
                key: format!("key/{key:012}").into(),
                value: Bytes::copy_from_slice(&self.value),
                ..PutRequest::default()
            }));
            if commands.len() == BATCH {
                self.apply(std::mem::take(&mut commands))?;
            }
        }
        if !commands.is_empty() {
            self.apply(commands)?;
        }
        Ok(began.elapsed())
    }

    fn point(&mut self, change: PointChange) -> Result<(PointChangeResponse, Duration), String> {
        let began = Instant::now();
        match self.apply(vec![Command::Point(change)])?.pop() {
            Some(CommandResponse::Point(reply)) => Ok((reply, began.elapsed())),
            other => Err(format!("unexpected response to a change of a rollback point: {other:?}")),
        }
    }

    fn rollback(&mut self, change: PointChange) -> Result<(RollbackResult, Duration), String> {
        match self.point(change)? {
            (PointChangeResponse::RolledBack(done), took) => Ok((done, took)),
            (other, _) => Err(format!("unexpected response to a rollback: {other:?}")),
        }
    }

    fn diff(&self, point: &str) -> Result<(u64, Duration), String> {
        let began = Instant::now();
        let mut request = DiffRequest::since_point(point, None).count_only(true);
        let mut differing = 0;
        loop {
            let page = self.machine.store().view(|view| read::diff(view, &request));
            let page = page.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
            differing += page.counts.differing();
            let Some(next) = page.next else { return Ok((differing, began.elapsed())) };
            request.page = Some(next);
        }
    }
}
