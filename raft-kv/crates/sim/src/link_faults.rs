//! Network faults between members: links that are cut, clogged, slow or lossy, or that reorder
//! frames.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use crate::HostId;
use crate::cluster::Cluster;
use crate::fault_kinds::Fault;
use crate::faults::Nemesis;
use crate::network::NetworkOptions;

impl Nemesis {
    pub(crate) fn isolate(&mut self, cluster: &mut Cluster, host: HostId) {
        let all = Self::ids(cluster);
        let one = cluster.hosts()[host].id();
        cluster.network().split(&[one], &all);
    }

    /// Injects a network fault. Returns false if the cluster is too small for it.
    pub(crate) fn links(
        &mut self,
        cluster: &mut Cluster,
        fault: Fault,
        host: HostId,
        leader: HostId,
    ) -> bool {
        let mut ids = Self::ids(cluster);
        ids.shuffle(&mut self.random);
        let cut = self.random.random_range(0..=ids.len());

        match fault {
            Fault::IsolateLeader => self.isolate(cluster, leader),
            Fault::Isolate => self.isolate(cluster, host),
            Fault::Split => cluster.network().split(&ids[..cut], &ids[cut..]),
            Fault::Bridge if ids.len() > 2 => {
                let middle = 1 + (ids.len() - 1) / 2;
                cluster.network().split(&ids[1..middle], &ids[middle..]);
            }
            Fault::OneWay => {
                let from =
                    cluster.hosts()[if self.random.random_bool(0.5) { host } else { leader }].id();
                for to in ids.into_iter().filter(|id| *id != from) {
                    if self.random.random_bool(0.7) {
                        cluster.network().cut(from, to);
                    }
                }
            }
            Fault::Ring if ids.len() > 3 => {
                let is_far = |one: usize, other: usize| {
                    let apart = one.abs_diff(other);
                    apart.min(ids.len() - apart) > 1
                };
                for one in 0..ids.len() {
                    for other in (0..ids.len()).filter(|other| is_far(one, *other)) {
                        cluster.network().cut(ids[one], ids[other]);
                    }
                }
            }
            Fault::Bridge | Fault::Ring => return false,
            Fault::Swizzle => self.swizzle(cluster, host),
            _ => {
                let options = self.bad_links(fault);
                cluster.network().set_options(options);
            }
        }
        true
    }

    /// Clogs a member's links one after the other, and unclogs them in a different order.
    fn swizzle(&mut self, cluster: &mut Cluster, host: HostId) {
        let now = cluster.now();
        let one = cluster.hosts()[host].id();

        let mut begins = now;
        for other in Self::ids(cluster).into_iter().filter(|other| *other != one) {
            begins += Duration::from_millis(self.random.random_range(1..600));
            let ends = begins + Duration::from_millis(self.random.random_range(300..4000));
            cluster.network().clog((one, other), begins, ends);
            let ends = begins + Duration::from_millis(self.random.random_range(300..4000));
            cluster.network().clog((other, one), begins, ends);
        }
    }

    fn bad_links(&mut self, fault: Fault) -> NetworkOptions {
        let mut chance = |max: f64| self.random.random::<f64>() * max;
        let normal_network = self.normal_network;
        match fault {
            Fault::Loss => NetworkOptions { loss: chance(0.4), ..normal_network },
            Fault::Duplicates => NetworkOptions { duplicates: chance(0.8), ..normal_network },
            Fault::Reorder => NetworkOptions { reorder: chance(0.8), slow: 0.05, ..normal_network },
            Fault::SlowFrames => NetworkOptions { slow: chance(0.2), ..normal_network },
            Fault::CorruptFrames => NetworkOptions { corrupt: chance(0.3), ..normal_network },
            Fault::Replay => NetworkOptions { replay: chance(0.1), ..normal_network },
            _ => NetworkOptions {
                loss: chance(0.2),
                duplicates: chance(0.2),
                reorder: chance(0.3),
                slow: chance(0.1),
                ..normal_network
            },
        }
    }
}
