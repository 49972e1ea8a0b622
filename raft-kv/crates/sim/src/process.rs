//! Processes the events of a member's process: calls to the engine, frames and log writes.
//!
//! This module takes the place of `raft-kv/src/threads`, and makes no decisions of its own.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_consensus::log::{Durable, LogWrite};
use raft_kv_engine::apply::ApplyWork;
use raft_kv_engine::engine::{EngineInput, EngineOutput};
use raft_kv_engine::request::{NodeResponse, Ticket};
use raft_kv_engine::wire::PeerFrame;
use raft_kv_store::StateStore;
use raft_kv_types::NodeId;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, StorageFailure, Unknown};
use rand::{Rng, RngExt};

use crate::HostId;
use crate::cluster::{Cluster, ClusterEvent, ScheduledEvent};
use crate::member::{ApplyTask, StartOptions, StopReason, may_repeat, tick};
use crate::network::FrameStream;
use crate::scheduler::span;

/// A member that has had no leader for this long asks whether it was removed.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest pause between two scrubs.
const MAX_SCRUB_INTERVAL: Duration = Duration::from_secs(8);
/// The longest time until a process exits after damage was found in its state.
const MAX_EXIT_DELAY: Duration = Duration::from_millis(250);

impl Cluster {
    pub(crate) fn handle(&mut self, event: ScheduledEvent) {
        let _build = self.enter_build(&event);
        let now = self.now().as_nanos() as u64;
        if let Some((host, incarnation)) = place_of(&event) {
            self.trace.fold(&[now, host as u64, incarnation]);
            let Some(process) = self.hosts[host]
                .process
                .as_ref()
                .filter(|process| process.incarnation == incarnation)
            else {
                return;
            };

            if process.paused_until > self.now() {
                let until = process.paused_until;
                return self.scheduler.at(until, event);
            }
        }

        match event {
            ScheduledEvent::Tick(host, incarnation) => self.tick(host, incarnation),
            ScheduledEvent::RunEngine(host, _) => self.turn(host),
            ScheduledEvent::WriteLog(host, incarnation) => self.persist(host, incarnation),
            ScheduledEvent::Durable(host, _, proof) => self.durable(host, proof),
            ScheduledEvent::Apply(host, _) => self.run_apply_task(host),
            ScheduledEvent::Flushed(host, _, meta) => self.input(host, EngineInput::Flushed(*meta)),
            ScheduledEvent::Watch(key) => self.serve_watch(key),
            ScheduledEvent::Frame { from, to, bytes } => self.frame(from, to, bytes),
            ScheduledEvent::Snapshot { from, to, message, store } => {
                self.snapshot(from, to, *message, store)
            }
            ScheduledEvent::Input(at, input) => {
                if let Some(host) = self.running(at) {
                    self.input(host, input);
                }
            }
            ScheduledEvent::Join(host) => self.start_join(host),
            ScheduledEvent::Start(host, incarnation) => self.start(host, incarnation),
            ScheduledEvent::CheckCertificate(host, _) => self.run_certificate_check(host),
            ScheduledEvent::CertificateSaved(host, _, certificate) => {
                self.install_certificate(host, *certificate)
            }
            ScheduledEvent::CheckConnections(host, _) => self.recheck(host),
            ScheduledEvent::Scrub(host, incarnation) => {
                // The store records the damage that is found.
                let _ = self.hosts[host].visible_state().scrub();
                self.scrub_later(host, incarnation);
            }
            ScheduledEvent::MeasureDisk(host, incarnation) => self.measure_disk(host, incarnation),
            ScheduledEvent::StopDamaged(host, _) => {
                if let Some(failed) = self.hosts[host].bitrot.failure() {
                    self.failed(host, failed);
                }
            }
            ScheduledEvent::Timer(token) => self.happened.push(ClusterEvent::Timer(token)),
        }
    }

    pub(crate) fn running(&self, id: NodeId) -> Option<HostId> {
        self.host_by_id
            .get(&id)
            .copied()
            .filter(|host| self.hosts[*host].runs() && self.hosts[*host].id == id)
    }

    pub(crate) fn start(&mut self, host: HostId, incarnation: u64) {
        let stale = self.hosts[host].incarnation != incarnation || self.hosts[host].runs();
        if stale || !self.hosts[host].member {
            return;
        }

        let start = StartOptions {
            cluster: self.id,
            boot: self.streams.ids.next_u64() | 1,
            seed: self.streams.ids.next_u64(),
            now: self.now(),
            log: self.options.log,
            log_retention: self.options.log_retention,
            recent_bytes: self.options.recent_bytes,
            step_keys: self.options.step_keys,
            disk_reserve: self.disk_reserve(),
        };

        match self.hosts[host].start(&start) {
            Ok(()) => {
                let incarnation = self.hosts[host].incarnation;
                self.counts.starts_in_job += u64::from(self.has_job(host));
                self.trace.line(self.scheduler.now(), || {
                    format!("m{host} starts as {}", self.hosts[host].id)
                });
                self.scheduler
                    .after(tick(&self.hosts[host].speed), ScheduledEvent::Tick(host, incarnation));
                self.happened.push(ClusterEvent::Started(host));
                self.check_certificate_soon(host);
                self.scheduler
                    .after(Duration::ZERO, ScheduledEvent::MeasureDisk(host, incarnation));
                self.scrub_later(host, incarnation);
            }
            Err(why) => {
                let why = why.with_version_errors();
                self.hosts[host].bitrot.restart();
                let damaged = matches!(&why, StopReason::Storage(failed) if failed.is_damage);
                self.counts.damaged_starts += u64::from(damaged);
                self.trace.line(self.scheduler.now(), || format!("m{host} cannot start: {why:?}"));

                // A full or failing disk still has its data, but a damaged disk has lost it.
                let has_data = matches!(
                    &why,
                    StopReason::Storage(failed) | StopReason::TooOld(failed) if !failed.is_damage
                );
                if !has_data {
                    self.lose(host);
                }
                self.happened.push(ClusterEvent::Stopped(host, why));
            }
        }
    }

    fn scrub_later(&mut self, host: HostId, incarnation: u64) {
        let delay = span(&mut self.streams.bitrot, Duration::from_millis(500), MAX_SCRUB_INTERVAL);
        self.scheduler.after(delay, ScheduledEvent::Scrub(host, incarnation));
    }

    /// Schedules the exit of each process in whose state damage was found. The process serves
    /// nothing in the meantime.
    pub(crate) fn guard(&mut self) {
        for host in 0..self.hosts.len() {
            let member = &mut self.hosts[host];
            if member.detected_damage.is_some() || !member.disk_damaged || member.process.is_none()
            {
                continue;
            }
            if let Some(damage) = member.bitrot.failure() {
                member.detected_damage = Some(damage);
                let incarnation = member.incarnation;
                self.counts.damage_found += 1;
                self.happened.push(ClusterEvent::DamageFound(host));
                let delay =
                    span(&mut self.streams.bitrot, Duration::from_micros(10), MAX_EXIT_DELAY);
                self.scheduler.after(delay, ScheduledEvent::StopDamaged(host, incarnation));
            }
        }
    }

    /// Discards a host's data. The host then joins again under a new ID.
    pub(crate) fn lose(&mut self, host: HostId) {
        self.hosts[host].member = false;
        self.scheduler.after(Duration::from_millis(200), ScheduledEvent::Join(host));
    }

    pub(crate) fn end(&mut self, host: HostId, power: bool, why: StopReason) {
        self.trace
            .line(self.scheduler.now(), || format!("m{host} stops: {why:?}, power cut: {power}"));
        self.trace.fold(&[host as u64, u64::from(power)]);
        self.disconnect(host);

        self.counts.stops_in_job += u64::from(self.has_job(host));
        let (pending_requests, lost) = self.hosts[host].kill(power, &mut self.streams.crashes);
        self.counts.batches_lost += lost as u64;

        let unknown =
            if why == StopReason::Clean { Unknown::ShuttingDown } else { Unknown::ConnectionLost };
        for ticket in pending_requests {
            self.answer(host, ticket, Err(Error::Unknown(unknown.clone())));
        }
        self.happened.push(ClusterEvent::Stopped(host, why));
    }

    /// Ends the process on a host that keeps its power.
    fn end_process(&mut self, host: HostId, why: StopReason) {
        self.end(host, false, why);
    }

    pub(crate) fn failed(&mut self, host: HostId, failed: StorageFailure) {
        let off = self.hosts[host].disk.is_off();
        self.hosts[host].detected_damage = self.hosts[host]
            .detected_damage
            .take()
            .or(Some(failed.clone()).filter(|failure| failure.is_damage && !off));
        self.end(
            host,
            off,
            if off {
                StopReason::Crashed
            } else {
                StopReason::Storage(failed).with_version_errors()
            },
        );
    }

    pub(crate) fn answer(
        &mut self,
        host: HostId,
        ticket: Ticket,
        result: Result<NodeResponse, Error>,
    ) {
        self.trace.fold(&[ticket, u64::from(result.is_ok())]);
        if !self.handle_join_response(ticket, &result)
            && !self.handle_trust_response(ticket, &result)
        {
            self.happened.push(ClusterEvent::Response(host, ticket, result));
        }
    }

    pub(crate) fn run_engine_soon(&mut self, host: HostId) {
        let delay =
            span(&mut self.streams.delays, Duration::from_micros(1), Duration::from_micros(60));
        if let Some(process) =
            self.hosts[host].process.as_mut().filter(|process| !process.engine_due)
        {
            process.engine_due = true;
            let incarnation = process.incarnation;
            self.scheduler.after(delay, ScheduledEvent::RunEngine(host, incarnation));
        }
    }

    pub(crate) fn input(&mut self, host: HostId, input: EngineInput<Durable>) {
        if let Some(process) = &mut self.hosts[host].process {
            process.inputs.push(input);
            self.run_engine_soon(host);
        }
    }

    pub(crate) fn tick(&mut self, host: HostId, incarnation: u64) {
        self.scheduler
            .after(tick(&self.hosts[host].speed), ScheduledEvent::Tick(host, incarnation));
        let now = self.now();
        let Some(process) = &mut self.hosts[host].process else { return };
        process.ticks += 1;
        let is_due = process.ticks >= process.engine.ticks_together();

        if process.engine.leadership().leader.is_some() {
            process.leaderless_since = now;
        } else if now - process.leaderless_since > LEADERLESS_TIMEOUT {
            process.leaderless_since = now;
            self.ask_whether_removed(host);
        }
        if is_due {
            self.run_engine_soon(host);
        }
    }

    /// A member without a leader dials the other members. They reject it if it was removed.
    pub(crate) fn ask_whether_removed(&mut self, host: HostId) {
        let id = self.hosts[host].id;
        let turned_away = self.hosts.iter().any(|other| {
            other.runs() && other.removed.contains(&id) && !self.network.is_parted(id, other.id)
        });
        if turned_away {
            self.counts.removals_noticed += 1;
            self.hosts[host].member = false;
            self.end_process(host, StopReason::Removed);
        }
    }

    pub(crate) fn turn(&mut self, host: HostId) {
        let now = self.now();
        let speed = self.hosts[host].speed;
        let step = self.hosts[host].step;
        let wall_clock = self.wall_time(host);
        let Some(process) = &mut self.hosts[host].process else { return };

        process.engine.set_wall_clock(wall_clock);
        process.engine_due = false;
        let inputs = process.take_inputs();
        let received = process.received_snapshot.whole.is_some();
        let durable = inputs.iter().any(|input| matches!(input, EngineInput::Durable(_)));
        let clock = process.loop_clock(now, &speed, step);

        match process.engine.process(clock, inputs) {
            Ok(effects) => {
                assert_eq!(process.engine.broken_invariant(), None, "on host {host}");
                if let Some(wake) = effects.wake.filter(|wake| process.wake != Some(*wake)) {
                    let incarnation = process.incarnation;
                    self.scheduler.after(
                        wake.saturating_sub(clock),
                        ScheduledEvent::RunEngine(host, incarnation),
                    );
                }
                process.wake = effects.wake;

                if received {
                    let accepted =
                        effects.apply.iter().any(|work| matches!(work, ApplyWork::Install(_)));
                    process.snapshot_processed(accepted);
                }

                let replaced = process.engine.status().persisted < self.hosts[host].promise.index;
                if durable || replaced {
                    self.note_promise(host);
                }
                self.carry_out(host, effects);
            }
            Err(failed) => self.failed(host, failed),
        }
    }

    /// Records the last log entry that is certainly on the member's disk.
    ///
    /// That entry changes when a write completes. It also changes when a new leader is about to
    /// replace the end of the log, because a crash may leave only the first of the new entries.
    pub(crate) fn note_promise(&mut self, host: HostId) {
        use raft_kv_consensus::raft::LogView;
        let member = &mut self.hosts[host];
        let Some(process) = &member.process else { return };
        let index = process.engine.status().persisted;
        if let Ok(Some(term)) = process.engine.log().term(index) {
            member.promise = crate::member::Promise { term, index };
        }
    }

    pub(crate) fn carry_out(&mut self, host: HostId, effects: EngineOutput<LogWrite>) {
        let id = self.hosts[host].id;
        if let Some(members) = &effects.members {
            self.note_removed(host);
            if members.iter().all(|member| member.record.id != id) {
                // The log says that this member was removed, so it stops at once.
                self.counts.removals_noticed += 1;
                self.hosts[host].member = false;
                return self.end_process(host, StopReason::Removed);
            }
        }

        if let Some(older) = effects.stale_directory {
            self.lose(host);
            return self.end_process(host, StopReason::Older(older));
        }

        for (to, frame) in effects.frames {
            self.send(id, to, &frame);
        }
        if let Some(leader) = effects.silent_leader {
            self.look_for(id, leader);
        }

        if !effects.writes.is_empty() {
            self.happened.push(ClusterEvent::LogWritten(host));
            let process = self.hosts[host].process_mut();
            process.writes.extend(effects.writes);
            self.persist_soon(host);
        }

        for work in effects.apply {
            if let ApplyWork::Entries(entries) = &work {
                self.happened.push(ClusterEvent::Committed(host, entries.clone()));
            }
            self.queue_for_apply(host, ApplyTask::Work(work));
        }

        for (ticket, result) in effects.answers {
            let process = self.hosts[host].process_mut();
            if process.pending_requests.remove(&ticket) {
                self.answer(host, ticket, result);
            }
        }

        if let Some(leadership) = effects.leadership {
            self.trace.line(self.scheduler.now(), || format!("m{host} sees {leadership:?}"));
            self.happened.push(ClusterEvent::Leadership(host, leadership));
        }

        if let Some(index) = effects.unused_checkpoint {
            self.hosts[host].process_mut().checkpoint.take_if(|(meta, _)| meta.index <= index);
        }
        if effects.make_checkpoint {
            self.queue_for_apply(host, ApplyTask::Checkpoint);
        }
        if effects.flush {
            self.queue_for_apply(host, ApplyTask::Flush);
        }

        for (to, message) in effects.snapshots {
            self.send_snapshot(host, to, message);
        }
        if let Some(index) = effects.truncated_to {
            self.counts.truncations += 1;
            let process = self.hosts[host].process_mut();
            process.checkpoint = process.checkpoint.take().filter(|(meta, _)| meta.index >= index);
        }

        if effects.stopped {
            // A graceful stop flushes the state.
            self.hosts[host].store.flush().expect("the in-memory store does not fail");
            self.end_process(host, StopReason::Clean);
        }
    }

    /// Lets the host of `peer` report whether the peer's process has exited. Some of these reports
    /// are false.
    fn look_for(&mut self, from: NodeId, peer: NodeId) {
        let parted = self.network.is_parted(from, peer);
        let gone = !parted && self.running(peer).is_none();
        let streams = &mut self.streams;
        if !streams.reports_exits || (!gone && !streams.gone.random_bool(0.1)) {
            return;
        }

        self.counts.exit_reports += u64::from(gone);
        self.counts.false_exit_reports += u64::from(!gone);
        let delay = span(&mut streams.gone, Duration::from_micros(50), Duration::from_millis(20));
        self.scheduler.after(delay, ScheduledEvent::Input(from, EngineInput::ProcessExited(peer)));
    }

    pub(crate) fn note_removed(&mut self, host: HostId) {
        let member_ids: Vec<NodeId> = self.host_by_id.keys().copied().collect();
        let removed = self.hosts[host].store.view(|view| {
            member_ids
                .into_iter()
                .filter(|id| raft_kv_store::read::removed(view, *id).unwrap_or(false))
                .collect()
        });
        self.hosts[host].removed = removed;
    }

    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, frame: &PeerFrame) {
        if let PeerFrame::Raft(message) = frame
            && message.grants_vote()
        {
            self.happened.push(ClusterEvent::Voted {
                voter: from,
                term: message.term(),
                candidate: to,
            });
        }
        if let PeerFrame::Raft(message) = frame
            && message.promise().is_some()
            && self.runs_old_image(from)
        {
            self.happened.push(ClusterEvent::StalePromise(from));
        }

        let bytes = frame.to_bytes();
        self.trace.fold_bytes(&bytes);
        let stream = if frame.urgent() {
            FrameStream::Urgent
        } else {
            FrameStream::Bulk { bytes: bytes.len() as u64 }
        };
        let arrivals =
            self.network.send(self.scheduler.now(), (from, to), stream, may_repeat(frame));

        if arrivals[0].is_none() && self.streams.delays.random_bool(0.2) {
            let delay = Duration::from_millis(self.streams.delays.random_range(1..500));
            self.scheduler.after(delay, ScheduledEvent::Input(from, EngineInput::Unreachable(to)));
        }
        if may_repeat(frame)
            && arrivals[0].is_some()
            && let Some(at) = self.network.replays(self.scheduler.now())
        {
            self.scheduler.at(at, ScheduledEvent::Frame { from, to, bytes: bytes.clone() });
        }

        for at in arrivals.into_iter().flatten() {
            self.scheduler.at(at, ScheduledEvent::Frame { from, to, bytes: bytes.clone() });
        }
    }

    pub(crate) fn frame(&mut self, from: NodeId, to: NodeId, bytes: Bytes) {
        let Some(host) = self.running(to) else { return };
        if self.hosts[host].removed.contains(&from)
            || self.network.is_cut(from, to)
            || !self.connected(from, to)
        {
            return;
        }

        let frame = match PeerFrame::from_bytes(bytes) {
            Ok(frame) => frame,
            // Frames from a newer build may be unreadable. They are dropped, as in production.
            Err(_)
                if self
                    .hosts
                    .iter()
                    .any(|other| other.id == from && other.next != self.hosts[host].next) =>
            {
                return;
            }
            Err(error) => panic!("members of one build cannot decode each other's frames: {error}"),
        };

        self.trace.line(self.scheduler.now(), || {
            let from = self.host_by_id.get(&from).map_or("?".into(), |host| format!("m{host}"));
            let mut text = format!("{frame:?}");
            text.truncate(160);
            format!("{from} -> m{host}: {text}")
        });

        let process = self.hosts[host].process_mut();
        process.frames.push((from, frame));
        self.run_engine_soon(host);
    }

    // ---- log writes ----

    pub(crate) fn persist_soon(&mut self, host: HostId) {
        let process = self.hosts[host].process_mut();
        if !process.persisting && !process.writes.is_empty() {
            process.persisting = true;
            let incarnation = process.incarnation;
            let delay = span(
                &mut self.streams.delays,
                Duration::from_micros(5),
                Duration::from_micros(200),
            );
            self.scheduler.after(delay, ScheduledEvent::WriteLog(host, incarnation));
        }
    }

    pub(crate) fn persist(&mut self, host: HostId, incarnation: u64) {
        if self.hosts[host].hung_until > self.now() {
            // Check again after a tick at the latest, because the fault can be lifted early.
            let again = self.hosts[host].hung_until.min(self.now() + crate::limits::TICK);
            return self.scheduler.at(again, ScheduledEvent::WriteLog(host, incarnation));
        }

        self.hosts[host].limit_log_space();
        let max_sync_time = self.hosts[host].speed.sync;
        let process = self.hosts[host].process_mut();
        let writes = std::mem::take(&mut process.writes);
        match process.writer.write_all(writes) {
            Ok(proof) => {
                let is_marker_due = self.streams.delays.random_bool(0.2);
                let prepared = process.writer.prepare_step();
                let mark = |()| if is_marker_due { process.writer.mark() } else { Ok(()) };
                if let Err(failed) = prepared.and_then(mark) {
                    return self.failed(host, failed);
                }
                let delay =
                    span(&mut self.streams.delays, Duration::from_micros(80), max_sync_time);
                self.scheduler.after(delay, ScheduledEvent::Durable(host, incarnation, proof));
            }
            Err(failed) => self.failed(host, failed),
        }
    }

    pub(crate) fn durable(&mut self, host: HostId, proof: Durable) {
        let process = self.hosts[host].process_mut();
        process.persisting = false;
        if process.writes.is_empty() {
            self.hosts[host].durable_conf = process.engine.status().conf;
        }
        self.input(host, EngineInput::Durable(proof));
        self.persist_soon(host);
    }
}

/// Returns the host and the process incarnation that the event is for, if any.
pub(crate) fn place_of(event: &ScheduledEvent) -> Option<(HostId, u64)> {
    match event {
        ScheduledEvent::Tick(host, incarnation)
        | ScheduledEvent::RunEngine(host, incarnation)
        | ScheduledEvent::WriteLog(host, incarnation)
        | ScheduledEvent::Durable(host, incarnation, _)
        | ScheduledEvent::Apply(host, incarnation)
        | ScheduledEvent::CheckCertificate(host, incarnation)
        | ScheduledEvent::CertificateSaved(host, incarnation, _)
        | ScheduledEvent::CheckConnections(host, incarnation)
        | ScheduledEvent::MeasureDisk(host, incarnation)
        | ScheduledEvent::Scrub(host, incarnation)
        | ScheduledEvent::StopDamaged(host, incarnation)
        | ScheduledEvent::Flushed(host, incarnation, _) => Some((*host, *incarnation)),
        ScheduledEvent::Watch(key) => Some((key.host, key.incarnation)),
        _ => None,
    }
}
