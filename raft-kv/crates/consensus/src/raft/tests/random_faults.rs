//! Correct members under drops, delays, duplicates, reordering, partitions, crashes, slow disks,
//! membership changes, leadership transfers and snapshots.

use std::collections::BTreeSet;

use raft_kv_types::{ConfChange, ConfProposal, MemberRecord, NodeId, RaftRole};

use super::cluster::{Envelope, RaftCluster};
use super::{SeededRng, voters};
use crate::raft::RaftInput;

/// Counts of the events in a run, which reveal a run that had no effect.
#[derive(Default, Debug)]
struct RunCounts {
    committed: usize,
    reads: usize,
    crashes: usize,
    installs: usize,
    changes: usize,
    leaders: u64,
    truncations: usize,
    gone: usize,
}

fn run(seed: u64, steps: usize) -> RunCounts {
    let mut rng = SeededRng::new(seed);
    let size = 3 + rng.below(3);
    let ids: Vec<u64> = (1..=size).collect();
    let mut cluster = RaftCluster::new(seed, &voters(&ids));
    let mut counts = RunCounts::default();
    let mut in_flight: Vec<(u64, Envelope)> = Vec::new();
    let mut cut_off: BTreeSet<NodeId> = BTreeSet::new();
    let mut next_id = size + 1;

    // Each run has its own link conditions.
    let (drops, doubles, delay) = (rng.below(20), rng.below(10), 1 + rng.below(12));
    let faults = rng.below(3);

    for now in 0..steps as u64 {
        let everyone: Vec<NodeId> = cluster.members.keys().copied().collect();
        let alive = cluster.alive();
        let some = *rng.pick(&everyone);
        match rng.below(100) {
            0..45 => {
                let live = *rng.pick(&everyone);
                cluster.step(live, RaftInput::Tick);
            }
            45..65 => {
                let writes = cluster.members[&some].writes.len() as u64;
                cluster.sync(some, rng.below(writes + 1) as usize);
            }
            65..75 => {
                let member = &cluster.members[&some];
                let index = member.applied + rng.below(member.handed_out + 1 - member.applied);
                cluster.apply(some, index);
            }
            75..83 => {
                let at = cluster.leader().unwrap_or(some);
                cluster.propose(at, &format!("{seed}.{now}"));
            }
            83..87 => cluster.read(cluster.leader().filter(|_| rng.hits(80)).unwrap_or(some)),
            87..89 => cluster.checkpoint(),
            89..91 if rng.hits(30) => {
                cluster.step(some, RaftInput::Transfer { to: rng.hits(50).then_some(everyone[0]) })
            }
            91..93 if rng.hits(30) => {
                let change = change(&mut rng, &everyone, &mut next_id);
                if let ConfChange::AddLearner(record) = &change {
                    cluster.add_blank(record.id);
                }
                let at = cluster.leader().unwrap_or(some);
                let proposal = ConfProposal { change, request: None };
                cluster.step(at, RaftInput::ProposeConf { proposal });
            }
            93..95 if faults > 0 && rng.hits(30) => {
                if alive.contains(&some) {
                    let applied = cluster.members[&some].applied;
                    cluster.crash(some, applied.saturating_sub(rng.below(20)));
                    counts.crashes += 1;
                } else {
                    cluster.start(some);
                }
            }
            95..97 if !alive.contains(&some) => cluster.start(some),
            // True or false: a member that campaigns because of it must still ask for pre-votes.
            96 => {
                if let Some(leader) = cluster.core(some).status().leader {
                    cluster.step(some, RaftInput::ProcessExited(leader));
                    counts.gone += usize::from(cluster.core(some).status().leader.is_none());
                }
            }
            97 if faults > 1 && rng.hits(20) => {
                cut_off = everyone.iter().filter(|_| rng.hits(40)).copied().collect();
            }
            98 if rng.hits(10) => cut_off.clear(),
            99 if rng.hits(30) => {
                let applied = cluster.members[&some].applied;
                if applied > 1 {
                    let meta = cluster.meta(applied);
                    cluster.step(some, RaftInput::Truncate(meta));
                    counts.truncations += 1;
                }
            }
            _ => {}
        }

        for envelope in std::mem::take(&mut cluster.in_flight) {
            let parted = cut_off.contains(&envelope.from) != cut_off.contains(&envelope.to);
            let lost = parted || rng.hits(drops);
            if lost {
                let to = envelope.to;
                if envelope.message.is_snapshot() {
                    cluster.step(envelope.from, RaftInput::SnapshotSent { to, ok: false });
                } else if rng.hits(30) {
                    cluster.step(envelope.from, RaftInput::Unreachable(to));
                }
                continue;
            }
            if rng.hits(doubles) && !envelope.message.is_snapshot() {
                in_flight.push((now + rng.below(delay * 4), envelope.clone()));
            }
            in_flight.push((now + rng.below(delay), envelope));
        }

        let (due, later) = in_flight.into_iter().partition(|(at, _)| *at <= now);
        in_flight = later;
        let due: Vec<(u64, Envelope)> = due;
        for (_, envelope) in due {
            cluster.deliver(envelope);
        }
    }

    // Every transfer of a snapshot must end, successfully or not.
    cluster.in_flight.extend(in_flight.into_iter().map(|(_, envelope)| envelope));
    heal(&mut cluster);

    counts.committed = cluster.chosen.len();
    counts.reads = cluster.reads.len();
    counts.installs = cluster.installs;
    counts.changes = cluster.transcript.iter().filter(|line| line.contains(" promote ")).count();
    counts.leaders = cluster.leader().map_or(0, |id| cluster.core(id).status().term);
    counts
}

fn change(rng: &mut SeededRng, everyone: &[NodeId], next_id: &mut u64) -> ConfChange {
    match rng.below(4) {
        0 if everyone.len() < 9 => {
            let id = NodeId(*next_id);
            *next_id += 1;
            ConfChange::AddLearner(MemberRecord { id, ..Default::default() })
        }
        1 | 2 => ConfChange::Promote(*rng.pick(everyone)),
        _ => ConfChange::Remove(*rng.pick(everyone)),
    }
}

/// Once all faults have ended, the cluster elects a leader, commits and agrees.
fn heal(cluster: &mut RaftCluster) {
    for id in cluster.members.keys().copied().collect::<Vec<_>>() {
        if cluster.members[&id].core.is_none() {
            cluster.start(id);
        }
    }

    let ready = |cluster: &RaftCluster| {
        let leads = |id: &NodeId| {
            let status = cluster.core(*id).status();
            status.role == RaftRole::Leader && status.conf.voters.contains(id)
        };
        cluster.alive().into_iter().find(leads)
    };
    for _ in 0..40 {
        cluster.ticks(30, &|_| false);
        if ready(cluster).is_some() {
            break;
        }
    }

    let leader = ready(cluster).expect("a leader after the faults have ended");
    let before = cluster.chosen.len();
    cluster.propose(leader, "the last");
    cluster.ticks(120, &|_| false);

    let leader = ready(cluster).expect("a leader still");
    assert!(cluster.chosen.len() > before, "no progress after the faults have ended");
    let status = cluster.core(leader).status();
    for id in status.conf.voters.iter().chain(&status.conf.learners) {
        assert_eq!(cluster.members[id].applied, status.commit, "{id} does not catch up");
    }
}

#[test]
fn random_faults_break_no_property() {
    let mut sum = RunCounts::default();
    for seed in 0..150 {
        let counts = run(seed, 2500);
        sum.committed += counts.committed;
        sum.reads += counts.reads;
        sum.crashes += counts.crashes;
        sum.installs += counts.installs;
        sum.changes += counts.changes;
        sum.truncations += counts.truncations;
        sum.gone += counts.gone;
        sum.leaders = sum.leaders.max(counts.leaders);
    }
    println!("{sum:?}");
    assert!(sum.committed > 5_000 && sum.reads > 500 && sum.crashes > 300, "{sum:?}");
    assert!(sum.installs > 100 && sum.changes > 50 && sum.truncations > 300, "{sum:?}");
    assert!(sum.gone > 100, "{sum:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let trace = |seed| {
        let mut cluster = RaftCluster::new(seed, &voters(&[1, 2, 3]));
        cluster.ticks(200, &|envelope| envelope.message.term().is_multiple_of(3));
        cluster.transcript
    };
    assert_eq!(trace(7), trace(7));
    assert_ne!(trace(7), trace(8));
}
