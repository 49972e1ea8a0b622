//! `cargo xtask up` and `down`: a cluster of real processes on loopback, with a guided tour. It
//! runs the binary `raft-kv` as a user would, and does not link any of its code.

mod cluster;
mod identity;
mod record;
mod tour;
mod workers;

use std::path::{Path, PathBuf};

use cluster::{Cluster, STOP_TIMEOUT};
use record::Record;
use test_kit::catch_interrupts;

use crate::arguments::Arguments;
use crate::files::absolute;
use crate::workspace::{Workspace, now};
use crate::{builds, progress};

/// Numbers of members that `--nodes` accepts.
const NODES: std::ops::RangeInclusive<u64> = 1..=9;

/// Runs `up`, in one of its three forms.
pub fn up(workspace: &Workspace, args: &[String]) -> Result<(), String> {
    let arguments =
        Arguments::parse(args, &["--check", "--detach"], &["--dir", "--nodes", "--bin"])?;
    let (check, detach) = (arguments.flag("--check"), arguments.flag("--detach"));
    let nodes = arguments.number("--nodes", 3)?;

    if check && detach {
        return Err("--check and --detach can't be combined".to_owned());
    }
    if detach && arguments.value("--dir").is_none() {
        return Err(
            "--detach requires --dir D, so that `down --dir D` can find the members".to_owned()
        );
    }
    if !NODES.contains(&nodes) {
        return Err(format!("--nodes must be {} to {}", NODES.start(), NODES.end()));
    }
    if !detach && nodes != 3 {
        return Err("the tour needs three members; --nodes requires --detach".to_owned());
    }

    catch_interrupts()?;
    let binary = match arguments.value("--bin") {
        Some(path) => absolute(path)?,
        None => {
            eprintln!(
                "building raft-kv and the example orchestrator: {}",
                builds::shipped_estimate(workspace)
            );
            progress::showing("building", || {
                builds::shipped(workspace, builds::Integrations::Without)
            })?
        }
    };

    let dir = match arguments.value("--dir") {
        Some(dir) => absolute(dir)?,
        None => fresh_dir(workspace, check),
    };

    if detach {
        return start_and_leave(&binary, &dir, nodes);
    }

    let verdict = tour::run(&binary, &dir, check);
    let is_kept = arguments.value("--dir").is_some() || !check || verdict.is_err();
    if is_kept {
        println!("the data is in {}", dir.display());
        println!(
            "  start it again:  cargo xtask up --dir {0}\n  remove it:       cargo xtask down --dir {0} --wipe",
            dir.display()
        );
    } else {
        record::wipe(&dir)?;
    }
    verdict
}

/// Runs `down`, which stops exactly the processes that are recorded in the directory.
pub fn down(args: &[String]) -> Result<(), String> {
    let arguments = Arguments::parse(args, &["--wipe"], &["--dir"])?;
    let dir = absolute(arguments.value("--dir").ok_or("--dir D is required")?)?;
    if !dir.exists() {
        println!("down: {} does not exist; nothing to stop", dir.display());
        return Ok(());
    }

    let stopped_count = match Record::read(&dir)? {
        Some(record) => identity::end_all(&record.processes(), STOP_TIMEOUT)?,
        None => 0,
    };
    println!("down: {stopped_count} processes stopped");

    if arguments.flag("--wipe") {
        record::wipe(&dir)?;
        println!("down: {} removed", dir.display());
    }
    Ok(())
}

fn start_and_leave(binary: &Path, dir: &Path, nodes: u64) -> Result<(), String> {
    let mut cluster = Cluster::prepare(binary, dir, true)?;
    cluster.start(nodes)?;
    let description = cluster.describe();
    cluster.leave();
    println!("{description}");
    Ok(())
}

fn fresh_dir(workspace: &Workspace, check: bool) -> PathBuf {
    let kind = if check { "check" } else { "up" };
    workspace.cache.join("clusters").join(format!("{kind}-{}-{}", now(), std::process::id()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(line: &str, part: &str) {
        let workspace = Workspace {
            root: "r".into(),
            cache: "c".into(),
            target: "t".into(),
            ..Workspace::find().unwrap()
        };
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let why = up(&workspace, &args).unwrap_err();
        assert!(why.contains(part), "{line}: {why}");
    }

    #[test]
    fn invalid_options_are_rejected_first() {
        refused("--check --detach --dir d", "combined");
        refused("--detach", "--dir");
        refused("--detach --dir d --nodes 0", "1 to 9");
        refused("--nodes 5", "--detach");
        refused("--nodes three", "number");
    }

    #[test]
    fn down_accepts_missing_directories() {
        let dir = tempfile::tempdir().unwrap();
        let words =
            |dir: &Path| ["--dir".to_owned(), dir.display().to_string(), "--wipe".to_owned()];
        assert_eq!(down(&words(&dir.path().join("absent"))), Ok(()));
        std::fs::write(dir.path().join("precious"), "x").unwrap();
        assert!(down(&words(dir.path())).unwrap_err().contains("not created by"));
        assert!(dir.path().join("precious").exists());
    }
}
