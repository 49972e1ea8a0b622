//! Maintenance that operators perform while the cluster serves: compactions, backups, a quota, and
//! a member that stays down until it needs a snapshot.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::runtime::Handle;

use super::Action::{Each, Once};
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::{DedicatedResources, RestoredCluster};
use crate::history::{Detail, Event, Function};

const COMPACT: Fault = Fault {
    name: "compact",
    about: "history is compacted repeatedly, up to the oldest revision that watchers need",
    targets: Targets::All,
    impact: Impact::Latency,
    needs: DedicatedResources::NONE,
    inject: Once(compact),
    heal: Once(compact),
};

pub(super) const FAULTS: &[Fault] = &[
    COMPACT,
    Fault {
        name: "backup",
        about: "a backup is created, verified, and restored into a new cluster",
        inject: Once(back_up),
        heal: Once(restore),
        ..COMPACT
    },
    Fault {
        name: "needs-snapshot",
        about: "one member is down until the others have truncated their logs, so that it needs a \
                snapshot",
        targets: Targets::Any,
        impact: Impact::Member,
        inject: Each(leave_behind),
        heal: Each(await_snapshot),
        ..COMPACT
    },
    Fault {
        name: "quota",
        about: "the quota is lowered below the size of the data, so writes are rejected",
        impact: Impact::Quorum,
        inject: Once(|context| quota(context, "1KiB")),
        heal: Once(|context| quota(context, "off")),
        ..COMPACT
    },
];

/// Number of compactions.
const COMPACTIONS: usize = 5;
/// Time within which the other members truncate their logs, and within which a snapshot arrives.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
const PAUSE: Duration = Duration::from_millis(200);

fn compact(context: &mut FaultContext) -> Result<(), String> {
    for time in 0..COMPACTIONS {
        let newest = context.state.recorder.last_revision();
        let revision = newest.min(context.state.needed().saturating_sub(1));
        if revision < 1 {
            return Ok(());
        }

        let invoke = Event::new(Function::Compact).with_detail(&revision);
        context.record_action(invoke, |cluster, _| {
            let via = cluster.running_except(&[])?;
            let text = revision.to_string();
            let physical: &[&str] = if time == 0 { &["--physical"] } else { &[] };
            match cluster.run_json(via, &[&["compact", text.as_str()], physical].concat()) {
                // Another client has compacted this revision or a later one.
                Err(failure) if failure.code == Some(1) && failure.stderr.contains("compacted") => {
                    Ok(())
                }
                done => done.map(drop).map_err(String::from),
            }
        })?;
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

fn file(context: &FaultContext) -> PathBuf {
    context.state.directory.dir().join("backup.rkb")
}

fn back_up(context: &mut FaultContext) -> Result<(), String> {
    let file = file(context).display().to_string();
    context.record_action(Event::new(Function::Backup), |cluster, end| {
        let via = cluster.running_except(&[])?;

        let created = cluster.run_json(via, &["backup", "create", &file, "--force"])?;
        let verified = cluster.run_standalone(via, &["backup", "verify", &file, "--json"])?;
        let verified: Value = serde_json::from_str(&verified).map_err(|error| error.to_string())?;

        end.revision = created["revision"].as_i64();
        if end.revision.is_none() || verified["revision"] != created["revision"] {
            return Err(format!("the backup {created} was verified as {verified}"));
        }
        Ok(())
    })
}

/// Restores the backup into a new cluster and reads all of its keys.
fn restore(context: &mut FaultContext) -> Result<(), String> {
    let file = file(context).display().to_string();
    let (directory, runtime) = (&context.state.directory, Handle::current());
    context.record_action(Event::new(Function::Restore), |_, end| {
        let restored = RestoredCluster::start(directory, "from-backup", &[&file])?;
        end.found_at = restored.source_revision();
        end.detail = Some(Detail::new(&runtime.block_on(restored.keys())?));
        Ok(())
    })
}

/// Stops a member, and makes the others truncate their logs beyond its last entry.
///
/// Members keep their logs for an unavailable member, unless the logs contain secrets that are
/// encrypted with a replaced key. Turning on autolock therefore truncates the logs immediately,
/// which would take minutes with writes alone.
fn leave_behind(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.kill(index)?;
    let via = context.cluster.running_except(&[index])?;

    // This is read after the member was stopped, so the member has no later committed entry.
    let committed = context.cluster.run_json(via, &["status"])?["committed"]
        .as_i64()
        .ok_or("no committed entry")?;

    context.cluster.set_autolock(via, true)?;
    let nodes = context.cluster.members().len();
    let cut = until(|| {
        let mut first = i64::MAX;
        for other in (0..nodes).filter(|other| *other != index) {
            first = first.min(
                context.cluster.run_json(other, &["status"])?["log_first"].as_i64().unwrap_or(0),
            );
        }
        let settled = context.cluster.run_json(via, &["autolock", "status"])?["settled"] == true;
        let behind = format!(
            "the others' logs begin at {first}, the member had at most {committed}; settled: \
             {settled}"
        );
        Ok(if settled && first > committed + 1 { Ok(()) } else { Err(behind) })
    });

    // Autolock is turned off in any case, because members started later have no key.
    context.cluster.set_autolock(via, false)?;
    cut
}

/// Repeats `look` until it succeeds. After the time limit, its last result is returned as the
/// error.
fn until(mut look: impl FnMut() -> Result<Result<(), String>, String>) -> Result<(), String> {
    let began = Instant::now();
    loop {
        match look()? {
            Ok(()) => return Ok(()),
            Err(missing) if began.elapsed() > STEP_TIMEOUT => {
                return Err(format!("{missing}, after {STEP_TIMEOUT:?}"));
            }
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
}

/// Restarts the member and waits until a snapshot has arrived.
fn await_snapshot(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.restart(&[index])?;
    until(|| {
        let snapshots = &context.cluster.run_json(index, &["status"])?["snapshots"];
        let came = snapshots["received_bytes"].as_i64().is_some_and(|bytes| bytes > 0);
        Ok(if came { Ok(()) } else { Err(format!("no snapshot arrived: {snapshots}")) })
    })
}

fn quota(context: &FaultContext, bytes: &str) -> Result<(), String> {
    context.cluster.run_on_any(&["quota", "set", bytes]).map(drop)
}
