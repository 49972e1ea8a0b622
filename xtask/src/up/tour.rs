//! The tour: starts a cluster, writes, reads and watches keys, kills the leader, and checks that
//! nothing was lost and the cluster recovers. Every step prints what it did and measured, and
//! whether it passed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use test_kit::{Process, interrupted, is_installed, run as run_command, string_field, wait_for};

use super::cluster::Cluster;
use super::workers::Workers;
use crate::workspace::now;

/// Number of writes that are acknowledged before the leader is killed.
const WRITES_BEFORE_KILL: usize = 30;
/// Maximum time without a leader. The target is much lower (see benches/README.md); this limit
/// allows for a busy machine.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a restarted member to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for watch events to arrive.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of the tour.
struct Tour {
    /// Declared before the cluster, so that the workers are dropped first.
    workers: Workers,
    cluster: Cluster,
    dir: PathBuf,
    /// The prefix of this tour's keys.
    prefix: String,
    /// Acknowledged writes: keys with their values.
    written: BTreeMap<String, String>,
    /// Keys of all attempted writes.
    attempted: BTreeSet<String>,
    watch: Option<Process>,
    /// The events that the watcher has received.
    events: Vec<Event>,
    leader: usize,
    /// The revision of the first write.
    first: u64,
}

type TourStep = (&'static str, fn(&mut Tour) -> Result<String, String>);

const STEPS: &[TourStep] = &[
    ("start three members", Tour::begin),
    ("write a key through one member", Tour::write),
    ("read it from the other members", Tour::read_elsewhere),
    ("watch a prefix on a follower", Tour::watch),
    ("write more keys, each synced to disk by a quorum", Tour::write_more),
    ("kill the leader; the others elect a new one", Tour::kill_leader),
    ("compare the keys with the acknowledged writes", Tour::check_nothing_lost),
    ("restart the killed member; it catches up", Tour::restart_killed_member),
    ("use an etcd client with the etcd API", Tour::etcd_client),
    ("check that the watcher received every change once, in order", Tour::check_watch),
];

/// Additional steps with the example orchestrator, on the same members.
const WORKER_STEPS: &[TourStep] = &[
    ("start three workers of the example orchestrator", |tour| tour.workers.begin(&tour.cluster)),
    ("deploy a Compose file with 6 tasks", |tour| tour.workers.deploy(&tour.cluster)),
    ("scale to 9 tasks", |tour| tour.workers.scale(&tour.cluster)),
    ("kill a worker; the others take over its tasks", |tour| {
        tour.workers.kill_worker(&tour.cluster)
    }),
    ("kill the leading manager; all tasks keep running", Tour::kill_manager),
    ("deploy a broken release", |tour| tour.workers.bad_deploy(&tour.cluster)),
    ("roll it back", |tour| tour.workers.roll_back(&tour.cluster)),
    ("an attacker enrolls with a stolen token; one command takes the cluster back", |tour| {
        tour.workers.take_back(&tour.cluster)
    }),
];

/// Runs the tour. With `check` it stops the members at the end; otherwise the cluster runs until
/// Ctrl-C.
pub fn run(binary: &Path, dir: &Path, check: bool) -> Result<(), String> {
    // Both programs are built together, into the same directory.
    let program = Some(binary.with_file_name("orchestrator")).filter(|path| path.is_file());
    let mut tour = Tour {
        workers: Workers::new(program.clone(), dir.to_owned()),
        cluster: Cluster::prepare(binary, dir, false)?,
        dir: dir.to_owned(),
        prefix: format!("tour/{}/", now()),
        written: BTreeMap::new(),
        attempted: BTreeSet::new(),
        watch: None,
        events: vec![],
        leader: 0,
        first: 0,
    };

    let existed = tour.cluster.existed();
    tour.cluster.managers = if existed { None } else { program };
    let steps: Vec<&TourStep> = match tour.cluster.managers {
        Some(_) => STEPS.iter().chain(WORKER_STEPS).collect(),
        None => STEPS.iter().collect(),
    };

    println!("up: a tour of three raft-kv processes on this machine, data in {}", dir.display());
    let passed = tour.run_steps(&steps);
    let all_passed = passed == steps.len();

    // Stop the watcher first, because it would fail as soon as its member stops.
    tour.watch = None;
    if !check && !interrupted() {
        tour.stay(all_passed);
    }

    tour.workers.stop();
    let stopped = run_step("stop all members cleanly", || {
        tour.cluster.stop().map(|()| "all exited successfully".to_owned())
    });

    let total = steps.len() + 1;
    let passed = passed + usize::from(stopped);
    let name = if check { "up --check" } else { "up" };
    println!("\n{name}: {passed} of {total} steps passed");
    if passed == total {
        Ok(())
    } else {
        Err(format!("the members' logs are in {}/*.log", dir.display()))
    }
}

/// Runs one step and prints its result.
fn run_step(name: &str, action: impl FnOnce() -> Result<String, String>) -> bool {
    let started = Instant::now();
    let outcome = action();
    let seconds = started.elapsed().as_secs_f64();
    match &outcome {
        Ok(detail) => println!("  ✓ {name}\n      {detail} ({seconds:.2} s)"),
        Err(why) => println!("  ✗ {name}\n      {why} ({seconds:.2} s)"),
    }
    outcome.is_ok()
}

impl Tour {
    /// Runs the steps until one fails, because each step depends on the earlier steps. Returns how
    /// many passed.
    fn run_steps(&mut self, steps: &[&TourStep]) -> usize {
        steps.iter().take_while(|(name, action)| run_step(name, || action(self))).count()
    }

    fn kill_manager(&mut self) -> Result<String, String> {
        self.leader = self.find_leader()?;
        self.workers.kill_manager(&mut self.cluster, self.leader)
    }

    fn begin(&mut self) -> Result<String, String> {
        self.cluster.start(3)?;
        let list = self
            .cluster
            .members()
            .iter()
            .map(|member| format!("{} on {}", member.name, member.addr));
        Ok(list.collect::<Vec<_>>().join(", "))
    }

    fn write(&mut self) -> Result<String, String> {
        let response = self.put(&self.url(0), "first", "written through n1")?;
        self.first =
            response["revision"].as_u64().ok_or_else(|| format!("no revision in {response}"))?;
        Ok(format!("put through n1: revision {}", self.first))
    }

    fn read_elsewhere(&mut self) -> Result<String, String> {
        let key = format!("{}first", self.prefix);
        let mut replies = vec![];
        for index in 1..self.cluster.members().len() {
            let response = self.cluster.call(&self.url(index), &["get", &key])?;
            let value = string_field(&response["kvs"][0], "value")?;
            if value != self.written[&key] {
                return Err(format!("{} returned {value:?}", self.name(index)));
            }
            replies.push(format!("{} returned {value:?}", self.name(index)));
        }
        Ok(replies.join(", "))
    }

    fn watch(&mut self) -> Result<String, String> {
        self.leader = self.find_leader()?;
        let follower = (self.leader + 1) % self.cluster.members().len();

        // The watch begins with the first write, which is already in the past.
        let first = self.first.to_string();
        let args = ["watch", &self.prefix, "--prefix", "--rev", &first];
        let command = self.cluster.client_command(&self.url(follower), &args);
        self.watch = Some(Process::start_in(&self.dir, "watch", &command)?);
        let count = self.await_events(1)?;
        Ok(format!(
            "on {}; received {count} earlier event, the leader is {}",
            self.name(follower),
            self.name(self.leader)
        ))
    }

    fn write_more(&mut self) -> Result<String, String> {
        let started = Instant::now();
        for number in 0..WRITES_BEFORE_KILL {
            let endpoint = self.url(number % self.cluster.members().len());
            self.put(&endpoint, &format!("key-{number:03}"), &format!("value {number}"))?;
        }

        let each = started.elapsed().as_secs_f64() * 1000.0 / WRITES_BEFORE_KILL as f64;
        let count = self.await_events(1 + WRITES_BEFORE_KILL)?;
        Ok(format!(
            "{WRITES_BEFORE_KILL} puts, {each:.1} ms each including process start and TLS handshake; the \
             watcher received {count} events"
        ))
    }

    fn kill_leader(&mut self) -> Result<String, String> {
        self.leader = self.find_leader()?;
        let leader = self.leader;
        let others = self.cluster.endpoints(Some(leader));
        self.cluster.kill(leader)?;

        let killed = Instant::now();
        let mut number = 0;
        let served = wait_for("a write without the old leader", FAILOVER_TIMEOUT, || {
            number += 1;
            Ok(self
                .put(&others, &format!("after-{number:03}"), "written without the old leader")
                .ok())
        });
        let gap = killed.elapsed();
        served?;

        if gap > FAILOVER_TIMEOUT {
            return Err(format!("the next write succeeded only after {:.2} s", gap.as_secs_f64()));
        }

        let new_leader = self.find_leader()?;
        Ok(format!(
            "{} was killed; a write succeeded {:.0} ms later (attempt {number}), the new leader is \
             {}",
            self.name(leader),
            gap.as_secs_f64() * 1000.0,
            self.name(new_leader)
        ))
    }

    fn check_nothing_lost(&mut self) -> Result<String, String> {
        let mut checked_members = vec![];
        for index in (0..self.cluster.members().len()).filter(|index| *index != self.leader) {
            self.compare(index)?;
            checked_members.push(self.name(index));
        }
        Ok(format!(
            "{} keys on {} match the acknowledged writes",
            self.written.len(),
            checked_members.join(" and ")
        ))
    }

    fn restart_killed_member(&mut self) -> Result<String, String> {
        let started = Instant::now();
        let (back, other) = (self.leader, (self.leader + 1) % self.cluster.members().len());
        self.cluster.restart(back)?;
        let served = started.elapsed();

        let target = self.revision(other)?;
        wait_for("the member has caught up", CATCH_UP_TIMEOUT, || {
            Ok(self.revision(back).ok().filter(|revision| *revision >= target))
        })?;
        let caught_up = started.elapsed();
        self.compare(back)?;
        Ok(format!(
            "{} served after {:.0} ms and had caught up (revision {target}) after {:.0} ms",
            self.name(back),
            served.as_secs_f64() * 1000.0,
            caught_up.as_secs_f64() * 1000.0
        ))
    }

    /// Uses `etcdctl` if it is installed, and `curl` otherwise.
    fn etcd_client(&mut self) -> Result<String, String> {
        let endpoints = self.cluster.etcd_endpoints();
        let ([cacert, cert, key], probe) =
            (self.cluster.credentials(), &self.cluster.members()[0].etcd_url);
        let ask = |program: &str, args: &[&str]| {
            let mut command = Command::new(program);
            command.args(args);
            command.arg("--cacert").arg(&cacert).arg("--cert").arg(&cert).arg("--key").arg(&key);
            run_command(&command, &[])?.success().map_err(String::from)
        };

        if is_installed("etcdctl") {
            // This key is outside the prefix that the watcher checks.
            let (key, value) = (format!("etcdctl/{}", self.prefix), "through etcdctl");
            let put = ask("etcdctl", &["put", &key, value, "--endpoints", &endpoints])?;
            let output =
                ask("etcdctl", &["get", &key, "--print-value-only", "--endpoints", &endpoints])?;
            return match output.trim() == value {
                true => Ok(format!("etcdctl put: {}, etcdctl get: {value:?}", put.trim())),
                false => Err(format!("etcdctl returned {:?}, expected {value:?}", output.trim())),
            };
        }

        if is_installed("curl") {
            let url = format!("{probe}/version");
            let version = ask("curl", &["--silent", "--show-error", "--fail", &url])?;
            return Ok(format!("etcdctl is not installed; curl {url} returned {}", version.trim()));
        }
        Ok("skipped: neither etcdctl nor curl is installed".to_owned())
    }

    fn check_watch(&mut self) -> Result<String, String> {
        self.put(&self.url(self.leader), "last", "the end")?;
        let last = format!("{}last", self.prefix);
        wait_for("the last event", WATCH_TIMEOUT, || {
            self.read_events()?;
            Ok(self.events.iter().any(|event| event.key == last).then_some(()))
        })?;

        let events = &self.events;
        check_events(events, &self.written, &self.attempted)?;
        let (first, last) = (events[0].revision, events[events.len() - 1].revision);
        Ok(format!("{} events, revisions {first} to {last}", events.len()))
    }

    /// Keeps the cluster running until Ctrl-C, and prints how to use it.
    fn stay(&mut self, all_passed: bool) {
        if !all_passed && self.cluster.members().is_empty() {
            return;
        }

        println!("\nThe cluster is running. To use it, paste this into another terminal:\n");
        println!("  export RAFT_KV_ENDPOINTS={}", self.cluster.endpoints(None));
        println!("  export RAFT_KV_CERT_DIR={}", self.cluster.client_dir().display());
        println!("  alias raft-kv={}", self.cluster.binary.display());
        println!("  export ETCDCTL_ENDPOINTS={}", self.cluster.etcd_endpoints());
        let [cacert, cert, key] = self.cluster.credentials().map(|path| path.display().to_string());
        println!("  export ETCDCTL_CACERT={cacert} ETCDCTL_CERT={cert} ETCDCTL_KEY={key}");

        let mut examples =
            vec!["raft-kv put greeting hello", "etcdctl get greeting", "raft-kv member ls"];
        if self.cluster.managers.is_some()
            && let Some(program) = &self.workers.program
        {
            println!(
                "  export ORCHESTRATOR_DATA_DIR={}",
                self.cluster.members()[0].data_dir.display()
            );
            println!("  alias orchestrator={}", program.display());
            examples.extend([
                "orchestrator ps",
                "orchestrator logs tour_web",
                "orchestrator scale tour_web=3",
                "orchestrator rollback tour",
            ]);
        }

        println!("\nThen try one of these:\n\n  {}\n", examples.join("\n  "));
        println!("Press Ctrl-C to stop it.");

        let mut reported = BTreeSet::new();
        while !interrupted() {
            for exited in self.cluster.exited() {
                if reported.insert(exited.clone()) {
                    println!("  ✗ {exited}");
                }
            }
            thread::sleep(Duration::from_millis(50));
        }
        println!();
    }

    fn put(&mut self, endpoints: &str, name: &str, value: &str) -> Result<Value, String> {
        let key = format!("{}{name}", self.prefix);
        self.attempted.insert(key.clone());
        let response = self.cluster.call(endpoints, &["put", &key, value])?;
        self.written.insert(key, value.to_owned());
        Ok(response)
    }

    /// Compares all keys of the tour on one member with the acknowledged writes.
    fn compare(&self, index: usize) -> Result<(), String> {
        let response = self.cluster.call(&self.url(index), &["get", &self.prefix, "--prefix"])?;
        let kvs = response["kvs"].as_array().ok_or("no kvs in the response")?;
        let stored: BTreeMap<&str, &str> = kvs
            .iter()
            .filter_map(|kv| Some((kv["key"].as_str()?, kv["value"].as_str()?)))
            .collect();

        match self
            .written
            .iter()
            .find(|(key, value)| stored.get(key.as_str()) != Some(&value.as_str()))
        {
            None => Ok(()),
            Some((key, value)) => Err(format!(
                "{} lost {key}: expected {value:?}, found {:?}",
                self.name(index),
                stored.get(key.as_str())
            )),
        }
    }

    /// The index of the leader; waits a short time if there is none.
    fn find_leader(&self) -> Result<usize, String> {
        // A member may still report a leader that was just killed, so only running members count.
        let running = || {
            self.cluster.members().iter().enumerate().filter(|(_, member)| member.process.is_some())
        };
        let leader_of = |url: &str| {
            let info = self.cluster.call(url, &["status"]).ok()?;
            running().find(|(_, member)| info["leader"] == member.id).map(|(index, _)| index)
        };
        wait_for("a leader", FAILOVER_TIMEOUT, || {
            Ok(running().find_map(|(_, member)| leader_of(&member.url)))
        })
    }

    fn revision(&self, index: usize) -> Result<u64, String> {
        let info = self.cluster.call(&self.url(index), &["status"])?;
        info["revision"].as_u64().ok_or_else(|| format!("no revision in {info}"))
    }

    fn await_events(&mut self, count: usize) -> Result<usize, String> {
        wait_for(&format!("{count} events"), WATCH_TIMEOUT, || {
            self.read_events()?;
            Ok(Some(self.events.len()).filter(|seen| *seen >= count))
        })
    }

    /// Reads the events that the watcher has received since the last call.
    fn read_events(&mut self) -> Result<(), String> {
        let watch = self.watch.as_mut().ok_or("no watcher")?;
        self.events.extend(
            std::iter::from_fn(|| watch.stdout.next_line()).filter_map(|line| parse_event(&line)),
        );
        watch.check_running()
    }

    fn url(&self, index: usize) -> String {
        self.cluster.members()[index].url.clone()
    }

    fn name(&self, index: usize) -> String {
        self.cluster.members()[index].name.clone()
    }
}

/// One event in the watcher's output.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Event {
    key: String,
    value: String,
    revision: u64,
}

fn parse_event(line: &str) -> Option<Event> {
    let event: Value = serde_json::from_str(line).ok()?;
    Some(Event {
        key: event["key"].as_str()?.to_owned(),
        value: event["value"].as_str().unwrap_or_default().to_owned(),
        revision: event["mod_revision"].as_u64()?,
    })
}

/// Checks that every acknowledged write is among the events exactly once with its value, that there
/// is no event without a write, and that revisions increase.
fn check_events(
    events: &[Event],
    written: &BTreeMap<String, String>,
    attempted: &BTreeSet<String>,
) -> Result<(), String> {
    if let Some(pair) = events.windows(2).find(|pair| pair[0].revision >= pair[1].revision) {
        return Err(format!("revision {} came after {}", pair[1].revision, pair[0].revision));
    }

    if let Some(event) = events.iter().find(|event| !attempted.contains(&event.key)) {
        return Err(format!("an event of {}, which was never written", event.key));
    }

    for (key, value) in written {
        let events: Vec<&Event> = events.iter().filter(|event| event.key == *key).collect();
        match events.as_slice() {
            [one] if one.value == *value => {}
            [one] => {
                return Err(format!(
                    "the event of {key} has the value {:?}, expected {value:?}",
                    one.value
                ));
            }
            other => return Err(format!("{key} has {} events instead of one", other.len())),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks events (`key=value@revision`) against acknowledged writes (`k`) and attempted ones
    /// (`?k`).
    #[track_caller]
    fn check(events: &str, keys: &str, expect: Result<(), &str>) {
        let events: Vec<Event> = events
            .split_whitespace()
            .map(|event| {
                let (key, rest) = event.split_once('=').unwrap();
                let (value, revision) = rest.split_once('@').unwrap();
                Event {
                    key: key.to_owned(),
                    value: value.to_owned(),
                    revision: revision.parse().unwrap(),
                }
            })
            .collect();

        let attempted =
            keys.split_whitespace().map(|key| key.trim_start_matches('?').to_owned()).collect();
        let written = keys.split_whitespace().filter(|key| !key.starts_with('?'));
        let written = written.map(|key| (key.to_owned(), "v".to_owned())).collect();

        match (check_events(&events, &written, &attempted), expect) {
            (Ok(()), Ok(())) => {}
            (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
            (got, expect) => panic!("got {got:?}, expected {expect:?}"),
        }
    }

    #[test]
    fn watch_events_are_checked() {
        check("a=v@2 b=v@3", "a b", Ok(()));
        // A write without a response may or may not have been done.
        check("a=v@2", "a ?b", Ok(()));
        check("a=v@2 b=v@3", "a ?b", Ok(()));
        check("a=v@2", "a b", Err("0 events"));
        check("a=v@2 a=v@3", "a", Err("2 events"));
        check("a=v@3 b=v@2", "a b", Err("after"));
        check("a=w@2", "a", Err("expected"));
        check("a=v@2 x=v@3", "a", Err("never written"));
    }
}
