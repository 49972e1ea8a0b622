//! The order of the faults. Every fault occurs once in each round, in random order. A fault that
//! makes members unavailable may overlap with one that only slows the cluster down.

use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use super::{Fault, Impact};

/// The next step of the schedule.
#[derive(Clone, Debug)]
pub struct ScheduledFault {
    /// A second fault that begins before the fault and ends after it.
    pub concurrent: Option<&'static Fault>,
    /// The fault.
    pub fault: &'static Fault,
    /// Minimum duration of the fault.
    pub duration: Duration,
}

/// The schedule of a run.
pub struct Schedule {
    faults: Vec<&'static Fault>,
    waiting: Vec<&'static Fault>,
    rng: ChaCha8Rng,
}

impl Schedule {
    /// Creates a schedule of these faults. The same random generator gives the same schedule.
    ///
    /// # Panics
    /// If `faults` is empty.
    pub fn new(faults: &[&'static Fault], rng: ChaCha8Rng) -> Self {
        assert!(!faults.is_empty(), "a schedule has a fault");
        Self { faults: faults.to_vec(), waiting: Vec::new(), rng }
    }

    /// The next fault, its duration, and a fault that overlaps with it, if any.
    ///
    /// # Panics
    /// Never: a schedule always has a fault.
    pub fn next_round(&mut self) -> ScheduledFault {
        if self.waiting.is_empty() {
            self.waiting.clone_from(&self.faults);
            self.waiting.shuffle(&mut self.rng);
        }
        let fault = self.waiting.pop().expect("a round has a fault");

        // Longer than the maximum election timeout, so that a leader affected by the fault loses
        // its leadership. An isolated leader first has to notice that it has lost its quorum.
        let duration = Duration::from_millis(self.rng.random_range(1800..2600));
        let duration = if fault.needs.network { 2 * duration } else { duration };

        let gentle = self.waiting.iter().position(|other| other.impact == Impact::Latency);
        let concurrent = gentle
            .filter(|_| {
                matches!(fault.impact, Impact::Member | Impact::Quorum) && self.rng.random_bool(0.5)
            })
            .map(|at| self.waiting.remove(at));
        ScheduledFault { concurrent, fault, duration }
    }

    /// Whether every fault has occurred in the current round.
    pub fn is_round_over(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::super::all;
    use super::*;

    #[test]
    fn every_fault_occurs_once_in_each_round() {
        let faults: Vec<&'static Fault> = all().collect();
        let round = |schedule: &mut Schedule| {
            let mut came = Vec::new();
            loop {
                let next = schedule.next_round();
                came.extend(next.concurrent.map(|fault| fault.name));
                came.push(next.fault.name);
                if schedule.is_round_over() {
                    return came;
                }
            }
        };
        let rounds = |seed| {
            let mut schedule = Schedule::new(&faults, ChaCha8Rng::seed_from_u64(seed));
            [round(&mut schedule), round(&mut schedule)]
        };

        let mut expect: Vec<&str> = faults.iter().map(|fault| fault.name).collect();
        expect.sort_unstable();
        for mut names in rounds(1) {
            names.sort_unstable();
            assert_eq!(names, expect);
        }

        assert_eq!(rounds(1), rounds(1));
        assert_ne!(rounds(1), rounds(2));
    }

    #[test]
    fn only_latency_faults_overlap_with_others() {
        let faults: Vec<&'static Fault> = all().collect();
        let mut schedule = Schedule::new(&faults, ChaCha8Rng::seed_from_u64(3));
        for _ in 0..20 * faults.len() {
            let round = schedule.next_round();
            if let Some(concurrent) = round.concurrent {
                assert!(
                    concurrent.impact == Impact::Latency && round.fault.impact != Impact::Latency
                );
            }
        }
    }
}
