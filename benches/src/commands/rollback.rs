//! `bench rollback`: the time that a rollback point, its difference and a rollback take in one member's
//! state on disk, by the number of stored and changed keys. There is no network and no log, so only
//! the state machine and its store are measured.

use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_kv::PutRequest;
use raft_kv::history::{DiffRequest, RollbackResult};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{Command, CommandResponse, StateMachine, StateStore, read};
use raft_kv_types::{PointChange, PointChangeResponse};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use serde_json::json;

use crate::error::Result;
use crate::program::{DataArgs, print_json};
use crate::stats::round;
use crate::{data, host, hot_paths};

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

pub fn run(args: Args) -> Result {
    let dir = args.data.folder("rollback-")?;
    let machine = hot_paths::machine(dir.path(), 0);
    let mut member = Member { machine, chance: StdRng::seed_from_u64(1), value: vec![0; args.value_bytes] };
    let load = member.put(0..args.keys)?.as_secs_f64();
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
        let put = member.put(data::spread(changed, args.keys))?;
        let (differing, diff) = member.diff(&name)?;
        let back = |point: &str| PointChange::Rollback {
            point: point.into(),
            prefix: None,
            author: String::new(),
            now: 2,
            secrets: Default::default(),
        };
        let (done, rolled_back) = member.rollback(back(&name))?;
        let undo = done.undo.ok_or("nothing differed")?;
        let (undone, undoing) = member.rollback(back(&undo))?;
        if (differing, done.events, undone.events) != (changed, changed, changed) {
            return Err(format!("{differing} differ, {} and {} events", done.events, undone.events).into());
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
    print_json(
        &json!({ "keys": args.keys, "value_bytes": args.value_bytes, "load_seconds": load, "rounds": rows }),
    )
}

fn millis(took: Duration) -> f64 {
    round(took.as_secs_f64() * 1000.0, 2)
}

impl Member {
    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<CommandResponse>> {
        let entry = data::commands(self.machine.applied().index + 1, commands);
        self.machine.apply(vec![entry])?.outcomes.into_iter().map(|outcome| Ok(outcome.result?)).collect()
    }

    /// Puts new values; returns how long that took.
    fn put(&mut self, keys: impl Iterator<Item = u64>) -> Result<Duration> {
        let began = Instant::now();
        let mut commands = Vec::with_capacity(BATCH);
        for key in keys {
            self.chance.fill_bytes(&mut self.value);
            commands.push(Command::Put(PutRequest {
                key: data::key(key).into(),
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

    fn point(&mut self, change: PointChange) -> Result<(PointChangeResponse, Duration)> {
        let began = Instant::now();
        match self.apply(vec![Command::Point(change)])?.pop() {
            Some(CommandResponse::Point(reply)) => Ok((reply, began.elapsed())),
            other => Err(format!("unexpected response to a change of a rollback point: {other:?}").into()),
        }
    }

    fn rollback(&mut self, change: PointChange) -> Result<(RollbackResult, Duration)> {
        match self.point(change)? {
            (PointChangeResponse::RolledBack(done), took) => Ok((done, took)),
            (other, _) => Err(format!("unexpected response to a rollback: {other:?}").into()),
        }
    }

    fn diff(&self, point: &str) -> Result<(u64, Duration)> {
        let began = Instant::now();
        let mut request = DiffRequest::since_point(point, None).count_only(true);
        let mut differing = 0;
        loop {
            let page = self.machine.store().view(|view| read::diff(view, &request))??;
            differing += page.counts.differing();
            let Some(next) = page.next else { return Ok((differing, began.elapsed())) };
            request.page = Some(next);
        }
    }
}
