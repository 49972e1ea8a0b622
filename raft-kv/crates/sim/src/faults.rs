//! Faults: crashes, power cuts, pauses, partitions, failing disks, and members that are removed and
//! join again. Each seed enables some kinds of fault, each with its own rate.
//!
//! The cluster must remain able to recover. Faults permanently remove at most a minority of the
//! members, because the product guarantees no more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv_consensus::files::sim_disk::DiskImage;
use raft_kv_engine::request::NodeRequest;
use raft_kv_types::{ConfChange, NodeId};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::cluster::Cluster;
use crate::disk_image::HostImage;
use crate::fault_kinds::{ALL, Fault, crash_moments};
use crate::member::{Speed, StopReason};
use crate::network::NetworkOptions;
use crate::scheduler::{pick, pick_weighted, span, stream};

/// The largest step of a clock, in seconds. It is small enough for rotations to finish in time.
const MAX_CLOCK_STEP: i64 = 20;

/// Rates of clocks that are far from correct, in seconds per second.
const SLOWEST: f64 = 0.7;
const FASTEST: f64 = 1.5;

/// The time until a host's new member is removed in turn.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(2);

/// How long no other fault occurs after an old image was restored.
pub(crate) const QUIET: Duration = Duration::from_secs(4);

/// The purpose of a timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RunTimer {
    /// Injects the next fault.
    Next,
    /// Restores all links and normal speeds.
    Repair,
    /// Isolates a member, or connects it again.
    Flap(HostId, u32),
    /// Restores a log from its old image.
    OldLog(HostId),
    /// Restores a disk from its old image.
    OldImage(HostId),
    /// Cuts the power of a disk that has lied about syncs.
    LyingDisk(HostId),
    /// Sets a jumping clock again.
    Strobe(HostId, u32),
    /// Removes the member of a host once more.
    Churn(HostId, u32),
    /// Starts a stopped process.
    Restart(HostId),
    /// Kills a process.
    Kill(HostId),
    /// Removes the limit on the space of a disk.
    FreeDisk(HostId),
    /// Makes a backup.
    Backup,
    /// Records what would remain of all hosts if they stopped now.
    Lose,
    /// Lets operators change the CA.
    Operator,
    /// Lets the archiver take its next step.
    Archive,
    /// Lets operators undo revisions, and admit and revoke clients.
    Interfere,
    /// Lets operators install builds.
    Builds,
    /// Checks which members accept each other's certificates.
    Probe,
}

/// Chooses faults and injects them.
pub(crate) struct Nemesis {
    pub(crate) random: ChaCha8Rng,
    pub(crate) weights: Vec<(Fault, u32)>,
    /// The longest pause between two faults.
    pub(crate) pause: Duration,
    pub(crate) normal_network: NetworkOptions,
    /// Hosts with an injected disk error. Their process may stop because of it.
    pub(crate) disk_errors: BTreeSet<HostId>,
    /// Hosts that lose power when their process stops because of a failed sync.
    pub(crate) power_cycle_on_stop: BTreeSet<HostId>,
    /// Old disk images, each with the member that it belongs to. If the host has a different member
    /// by now, that member would correctly reject the image.
    pub(crate) log_images: BTreeMap<HostId, (NodeId, DiskImage)>,
    pub(crate) disk_images: BTreeMap<HostId, HostImage>,
    /// The disks that lie about syncs, each with its member and the incarnations of the other
    /// processes when the lying began.
    pub(crate) lying: BTreeMap<HostId, (NodeId, Vec<u64>)>,
    /// The probability of a crash at each critical moment of this run.
    pub(crate) crash_moments: BTreeMap<Fault, f64>,
    /// Hosts whose clock runs at an abnormal rate.
    pub(crate) odd_clocks: BTreeSet<HostId>,
    /// No other fault occurs until this time, because the members that can detect an old image must
    /// keep running.
    pub(crate) quiet: Duration,
    pub(crate) over: bool,
    /// The time at which the last fault must be over.
    pub(crate) ends: Duration,
    pub(crate) removed_at: Duration,
    /// For some hosts, the earliest time at which an exited process may be started again.
    pub(crate) stopped_until: BTreeMap<HostId, Duration>,
    pub(crate) counts: BTreeMap<Fault, u64>,
    /// The faults that were injected, each with its start and end time.
    pub(crate) spans: Vec<(Fault, Duration, Duration)>,
}

impl Nemesis {
    pub(crate) fn new(seed: u64, normal_network: NetworkOptions, intensity: f64) -> Self {
        let mut random = stream(seed, "faults");
        // Both damage and removal take members away permanently, so a run has only one of the two.
        let damage = random.random_bool(0.5);
        let mut weights = Vec::new();
        for fault in ALL {
            let weight = random.random_range(1..10);
            let fits = match fault {
                _ if fault.damages_disk() => damage,
                Fault::LostDisk => damage,
                Fault::Remove | Fault::Churn => !damage,
                _ => true,
            };
            if random.random_bool(0.5) && fits && intensity > 0.0 {
                weights.push((fault, weight));
            }
        }

        let pause =
            Duration::from_millis(random.random_range(300..6000)).div_f64(intensity.max(0.01));
        Self {
            random,
            weights,
            pause,
            normal_network,
            disk_errors: BTreeSet::new(),
            power_cycle_on_stop: BTreeSet::new(),
            log_images: BTreeMap::new(),
            disk_images: BTreeMap::new(),
            lying: BTreeMap::new(),
            crash_moments: if intensity > 0.0 { crash_moments(seed) } else { BTreeMap::new() },
            odd_clocks: BTreeSet::new(),
            quiet: Duration::ZERO,
            over: false,
            ends: Duration::MAX,
            removed_at: Duration::ZERO,
            stopped_until: BTreeMap::new(),
            counts: BTreeMap::new(),
            spans: Vec::new(),
        }
    }

    /// Returns the fastest rate of any clock, given that normal clocks run at most at the rate
    /// `sound`.
    pub(crate) fn fastest_clock(&self, sound: f64) -> f64 {
        let odd = self.weights.iter().any(|(fault, _)| *fault == Fault::ClockRate);
        if odd { FASTEST } else { sound }
    }

    /// Records a fault.
    pub(crate) fn record_fault(&mut self, fault: Fault, from: Duration, until: Duration) {
        *self.counts.entry(fault).or_default() += 1;
        self.spans.push((fault, from, until));
    }

    /// Keeps a host's process from restarting before `until`, once it has exited.
    pub(crate) fn keep_stopped(&mut self, host: HostId, until: Duration) {
        self.stopped_until.insert(host, until);
    }

    /// Whether a disk error was injected at this host since the last call.
    pub(crate) fn take_disk_error(&mut self, host: HostId) -> bool {
        self.disk_errors.remove(&host)
    }

    /// Ends all faults and repairs everything. Returns the hosts whose process must be started.
    pub(crate) fn end(&mut self, cluster: &mut Cluster) -> Vec<HostId> {
        self.over = true;
        self.repair_links(cluster);

        for host in 0..cluster.hosts().len() {
            cluster.set_disk_bytes(host, u64::MAX);
            cluster.step_clock(host, 0);
            let disk = cluster.hosts()[host].disk();
            disk.fail_syncs(0);
            disk.fail_writes(0);
            cluster.hang_disk(host, Duration::ZERO);
        }

        for host in std::mem::take(&mut self.lying).into_keys() {
            cluster.stop_lying(host);
        }
        for host in std::mem::take(&mut self.odd_clocks) {
            // A clock's rate can only be corrected while the process is stopped.
            cluster.kill_process(host);
            cluster.set_speed(host, Speed::default());
        }

        (0..cluster.hosts().len())
            .filter(|host| cluster.hosts()[*host].is_member() && !cluster.hosts()[*host].runs())
            .collect()
    }

    pub(crate) fn repair_links(&mut self, cluster: &mut Cluster) {
        cluster.network().heal();
        cluster.network().set_options(self.normal_network);
        for host in 0..cluster.hosts().len() {
            cluster.set_speed(host, Speed::default());
        }
    }

    /// Handles a process that has exited. Returns the delay before it is restarted, if it is.
    pub(crate) fn stopped(
        &mut self,
        cluster: &mut Cluster,
        host: HostId,
        why: &StopReason,
    ) -> Option<Duration> {
        let failed_sync = self.power_cycle_on_stop.remove(&host);
        if failed_sync && matches!(why, StopReason::Storage(_)) {
            cluster.power_cycle(host);
        }

        match why {
            StopReason::Removed => {
                cluster.join(host);
                None
            }
            StopReason::Behind | StopReason::Older(_) => None,
            _ if !cluster.hosts()[host].is_member() => None,
            _ => {
                let max_pause =
                    if self.over { Duration::from_millis(300) } else { Duration::from_secs(5) };
                let pause = span(&mut self.random, Duration::from_millis(20), max_pause);
                let stopped_until = match self.stopped_until.remove(&host) {
                    Some(until) if !self.over => until.saturating_sub(cluster.now()),
                    _ => Duration::ZERO,
                };
                Some(pause.max(stopped_until))
            }
        }
    }

    /// Handles an expired timer, and returns the timers to set next.
    pub(crate) fn timer_expired(
        &mut self,
        cluster: &mut Cluster,
        timer: RunTimer,
    ) -> Vec<(Duration, RunTimer)> {
        let mut next = Vec::new();
        match timer {
            RunTimer::Restart(host) => cluster.restart(host, Duration::ZERO),
            RunTimer::FreeDisk(host) => cluster.set_disk_bytes(host, u64::MAX),
            _ if self.over => {}
            RunTimer::LyingDisk(host) => self.lose_lies(cluster, host),
            RunTimer::Operator
            | RunTimer::Archive
            | RunTimer::Interfere
            | RunTimer::Builds
            | RunTimer::Probe
            | RunTimer::Backup
            | RunTimer::Lose => {}
            later if cluster.now() < self.quiet => next.push((self.quiet - cluster.now(), later)),
            RunTimer::OldImage(host) => self.restore_old_image(cluster, host),
            RunTimer::Kill(host) => cluster.crash(host, self.random.random_bool(0.5)),
            RunTimer::Repair => self.repair_links(cluster),
            RunTimer::OldLog(host) => {
                let image = self.log_images.remove(&host);
                let same = |(id, _): &(NodeId, DiskImage)| *id == cluster.hosts()[host].id();
                if let Some((_, image)) = image.filter(same)
                    && !Self::is_weakened(cluster, None)
                    && cluster.mark(host)
                {
                    cluster.mark_disk_damaged(host);
                    cluster.restore_log(host, &image);
                }
            }
            RunTimer::Flap(host, left) => {
                if left % 2 == 0 {
                    self.isolate(cluster, host);
                } else {
                    cluster.network().heal();
                }
                let pause = Duration::from_millis(self.random.random_range(20..1500));
                next.push((
                    pause,
                    if left == 0 { RunTimer::Repair } else { RunTimer::Flap(host, left - 1) },
                ));
            }
            RunTimer::Strobe(host, left) => {
                cluster.step_clock(
                    host,
                    if left == 0 {
                        0
                    } else {
                        self.random.random_range(-MAX_CLOCK_STEP..=MAX_CLOCK_STEP)
                    },
                );
                let pause = Duration::from_millis(self.random.random_range(5..400));
                next.extend((left > 0).then(|| (pause, RunTimer::Strobe(host, left - 1))));
            }
            RunTimer::Churn(..) if Self::is_weakened(cluster, None) => {
                next.push((REPLACEMENT_INTERVAL / 4, timer))
            }
            RunTimer::Churn(host, left) => {
                Self::remove_member(cluster, host);
                next.extend(
                    (left > 0).then(|| (REPLACEMENT_INTERVAL, RunTimer::Churn(host, left - 1))),
                );
            }
            RunTimer::Next => {
                next.extend(self.fault(cluster));
                next.push((
                    span(&mut self.random, Duration::from_millis(10), self.pause),
                    RunTimer::Next,
                ));
            }
        }
        next
    }

    /// Restores an old image while every member that can detect it runs.
    fn restore_old_image(&mut self, cluster: &mut Cluster, host: HostId) {
        let Some(image) = self.disk_images.remove(&host) else { return };
        let restart = self.random.random_bool(0.6);
        if Self::is_weakened(cluster, None) || !cluster.restore_image(host, &image, restart) {
            return;
        }

        self.repair_links(cluster);
        self.quiet = cluster.now() + QUIET;
        cluster.restart(host, Duration::from_millis(20));
    }

    /// Injects one fault. Returns the timer that continues or ends it.
    fn fault(&mut self, cluster: &mut Cluster) -> Option<(Duration, RunTimer)> {
        let weights = self.weights.iter().map(|(_, weight)| *weight);
        let chosen = pick_weighted(&mut self.random, weights)?;
        let fault = self.weights[chosen].0;
        let running = cluster.running_hosts();
        let host = pick(&mut self.random, &running)?;
        let leader = cluster.leader().unwrap_or(host);

        let repair_after =
            span(&mut self.random, Duration::from_millis(50), Duration::from_secs(7));
        let mut next = None;
        let mut duration = Duration::ZERO;

        match fault {
            Fault::Kill => cluster.kill_process(host),
            Fault::KillLeader => cluster.crash(leader, self.random.random_bool(0.5)),
            Fault::PowerCut => cluster.cut_power(host),
            Fault::PowerCutAll => running.iter().for_each(|host| cluster.cut_power(*host)),
            Fault::KillSome => {
                for host in running {
                    if self.random.random_bool(0.6) {
                        cluster.crash(host, self.random.random_bool(0.5));
                    }
                }
            }
            Fault::PowerCutInWrite => {
                let operations = self.random.random_range(0..6);
                cluster.hosts()[host].disk().cut_power_after(operations);
            }
            Fault::KillAll => running.iter().for_each(|host| cluster.kill_process(*host)),
            Fault::PauseAll => running.iter().for_each(|host| self.pause(cluster, *host)),
            Fault::Pause => self.pause(cluster, host),
            Fault::PauseLeader => self.pause(cluster, leader),
            Fault::CleanStop => cluster.stop(host),
            Fault::IsolateLeader
            | Fault::Isolate
            | Fault::Split
            | Fault::Bridge
            | Fault::OneWay
            | Fault::Ring
            | Fault::Swizzle
            | Fault::Loss
            | Fault::Duplicates
            | Fault::Reorder
            | Fault::SlowFrames
            | Fault::CorruptFrames
            | Fault::Replay
            | Fault::BadLinks => {
                if !self.links(cluster, fault, host, leader) {
                    return None;
                }
                next = Some((repair_after, RunTimer::Repair));
            }
            Fault::Flap => {
                let times = self.random.random_range(2..8);
                next = Some((Duration::ZERO, RunTimer::Flap(host, times)));
            }
            Fault::SlowDisk | Fault::SlowApply => {
                self.slow(cluster, fault, host);
                next = Some((repair_after, RunTimer::Repair));
            }
            Fault::DiskFull | Fault::DiskLow => {
                let used = cluster.hosts()[host].used();
                let spare = if fault == Fault::DiskFull { 0 } else { cluster.disk_reserve() };
                cluster.set_disk_bytes(host, used + self.random.random_range(0..=spare));
                let max_pause = Duration::from_secs(9);
                let pause = span(&mut self.random, Duration::from_millis(50), max_pause);
                next = Some((pause, RunTimer::FreeDisk(host)));
            }
            Fault::Bitrot | Fault::LostTable => {
                // The leader is chosen often, because it sends its data to others.
                let host = if self.random.random_bool(0.5) { leader } else { host };
                if Self::is_weakened(cluster, None)
                    || !cluster.damage_state(host, fault == Fault::LostTable)
                {
                    return None;
                }
            }
            Fault::HungDisk => {
                let host = if self.random.random_bool(0.5) { leader } else { host };
                let time = Duration::from_millis(self.random.random_range(500..6000));
                cluster.hang_disk(host, time);
                duration = time;
            }
            Fault::LyingSync => {
                if !self.begin_to_lie(cluster, host) {
                    return None;
                }
                let pause = Duration::from_millis(self.random.random_range(20..1500));
                next = Some((pause, RunTimer::LyingDisk(host)));
            }
            Fault::LostDisk => {
                if Self::is_weakened(cluster, Some(host)) {
                    return None;
                }
                cluster.lose_disk(host);
            }
            Fault::MisdirectedWrite
            | Fault::LostSegment
            | Fault::SyncError
            | Fault::WriteError
            | Fault::BitFlip
            | Fault::MarkerFlip
            | Fault::OldLog => {
                if !self.disk(cluster, fault, host) {
                    return None;
                }
                if fault == Fault::OldLog {
                    let pause = Duration::from_millis(self.random.random_range(100..3000));
                    next = Some((pause, RunTimer::OldLog(host)));
                }
            }
            Fault::Remove => {
                if !self.remove(cluster, host) {
                    return None;
                }
            }
            Fault::Transfer => self.transfer(cluster, host),
            Fault::OldImage => {
                if self.disk_images.contains_key(&host) || Self::is_weakened(cluster, None) {
                    return None;
                }
                self.disk_images.insert(host, cluster.image_of(host));
                // After a restart, the other members may record the next incarnation, which also
                // reveals the image.
                if self.random.random_bool(0.7) {
                    cluster.kill_process(host);
                }
                let pause = Duration::from_millis(self.random.random_range(200..8000));
                next = Some((pause, RunTimer::OldImage(host)));
            }
            Fault::ClockStep => {
                let host = if self.random.random_bool(0.5) { leader } else { host };
                cluster
                    .step_clock(host, self.random.random_range(-MAX_CLOCK_STEP..=MAX_CLOCK_STEP));
            }
            Fault::ClockStrobe => {
                let host = if self.random.random_bool(0.5) { leader } else { host };
                next =
                    Some((Duration::ZERO, RunTimer::Strobe(host, self.random.random_range(4..30))));
                duration = Duration::from_secs(2);
            }
            Fault::ClockRate => {
                let far = if self.random.random_bool(0.5) { FASTEST } else { SLOWEST };
                cluster.kill_process(host);
                cluster.set_speed(host, Speed { clock: far, ..Speed::default() });
                self.odd_clocks.insert(host);
            }
            Fault::Churn => {
                if Self::is_weakened(cluster, None) {
                    return None;
                }
                next =
                    Some((Duration::ZERO, RunTimer::Churn(host, self.random.random_range(1..4))));
                duration = REPLACEMENT_INTERVAL;
            }
            other => unreachable!("{other:?} is injected elsewhere"),
        }

        duration = next.map_or(duration, |(delay, _)| delay.max(duration));
        self.record_fault(fault, cluster.now(), cluster.now() + duration);
        next
    }

    fn pause(&mut self, cluster: &mut Cluster, host: HostId) {
        let max_pause = Duration::from_secs(5).min(self.ends.saturating_sub(cluster.now()));
        let time = span(&mut self.random, Duration::from_millis(1), max_pause);
        cluster.pause(host, time);
    }

    pub(crate) fn ids(cluster: &Cluster) -> Vec<NodeId> {
        cluster.hosts().iter().filter(|host| host.is_member()).map(|host| host.id()).collect()
    }

    fn slow(&mut self, cluster: &mut Cluster, fault: Fault, host: HostId) {
        let time = Duration::from_millis(self.random.random_range(20..1000));
        let speed = match fault {
            Fault::SlowDisk => Speed { sync: time, ..Speed::default() },
            _ => Speed { apply: time, ..Speed::default() },
        };
        cluster.set_speed(host, speed);
    }

    /// Returns whether the cluster cannot afford to lose another member, because a host is unsound
    /// or a rotation in progress could exclude a member.
    pub(crate) fn is_weakened(cluster: &Cluster, except: Option<HostId>) -> bool {
        cluster.may_exclude() || Self::has_unsound_host(cluster, except)
    }

    /// Whether any host except `except` is unsound. A sound host has a member in its final role,
    /// with an undamaged disk and a trusted certificate.
    ///
    /// The current configuration must also be on its disk, or the remaining members could not tell
    /// that they form a quorum.
    pub(crate) fn has_unsound_host(cluster: &Cluster, except: Option<HostId>) -> bool {
        let conf =
            cluster.leader().and_then(|leader| cluster.hosts()[leader].applied()).map(|at| at.conf);
        let Some(conf) = conf else { return true };

        let sound = |host: &HostId| {
            let member = &cluster.hosts()[*host];
            let part = if cluster.is_replica(*host) { &conf.learners } else { &conf.voters };
            let sound =
                member.is_member() && !member.is_disk_damaged() && part.contains(&member.id());
            sound && member.durable_conf == conf && !cluster.is_excluded(*host)
        };

        conf.voters.len() < 3
            || !(0..cluster.hosts().len())
                .filter(|host| Some(*host) != except)
                .all(|host| sound(&host))
    }

    fn remove(&mut self, cluster: &mut Cluster, host: HostId) -> bool {
        let now = cluster.now();
        if Self::is_weakened(cluster, None) || now < self.removed_at + Duration::from_secs(12) {
            return false;
        }

        self.removed_at = now;
        let victim = self.random.random_range(0..cluster.hosts().len());
        // The response is ignored.
        let change = ConfChange::Remove(cluster.hosts()[victim].id());
        cluster.ask(host, NodeRequest::Conf(change), Duration::from_secs(5)).is_some()
    }

    /// Removes the member of a host through any other running member.
    fn remove_member(cluster: &mut Cluster, victim: HostId) {
        let change = ConfChange::Remove(cluster.hosts()[victim].id());
        if let Some(contact) = cluster.running_hosts().into_iter().find(|host| *host != victim) {
            cluster.ask(contact, NodeRequest::Conf(change), Duration::from_secs(5));
        }
    }

    fn transfer(&mut self, cluster: &mut Cluster, host: HostId) {
        let to = self.random.random_range(0..cluster.hosts().len());
        let to = self.random.random_bool(0.7).then(|| cluster.hosts()[to].id());
        // The response is ignored.
        let _ = cluster.ask(host, NodeRequest::Transfer { to }, Duration::from_secs(3));
    }
}
