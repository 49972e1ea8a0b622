//! When a spare takes the place of a voter: if the voter is gone, or if its zone has too many voters.
//!
//! A replacement is one change through a joint configuration. The voters that remain are a majority of both
//! the old and the new voters, so the cluster goes on even if the spare fails at that moment. Promoting the
//! spare first would make it necessary for the quorum.

use std::time::Duration;

use raft_kv_types::{MemberKind, NodeId};

use crate::mutation;

/// With fewer voters, those that remain are no majority.
const LEAST_VOTERS: usize = 3;

/// Whether a member responds to the leader, and for how long that has been so.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Presence {
    Responding(Duration),
    Silent(Duration),
}

/// What the leader knows of a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberState<'a> {
    pub(crate) id: NodeId,
    pub(crate) votes: bool,
    pub(crate) kind: Option<MemberKind>,
    pub(crate) zone: Option<&'a str>,
    pub(crate) presence: Presence,
    /// Whether it has caught up, applies its entries, and has disk space.
    pub(crate) is_fit: bool,
}

impl MemberState<'_> {
    fn responds(&self) -> bool {
        matches!(self.presence, Presence::Responding(_))
    }

    /// For a spare that could vote now: how long a voter must be gone.
    fn replace_after(&self) -> Option<Duration> {
        let Some(MemberKind::Spare { replace_after }) = self.kind else { return None };
        let is_ready = (self.responds() && self.is_fit) || mutation!(PromoteAbsentSpare);
        (!self.votes && is_ready).then_some(replace_after)
    }
}

/// A spare that is to take the place of a voter.
pub(crate) struct Replacement {
    pub(crate) spare: NodeId,
    pub(crate) voter: NodeId,
    /// For the audit log.
    pub(crate) reason: &'static str,
}

/// The replacement that is due, if any.
pub(crate) fn next_replacement(members: &[MemberState], leader: NodeId) -> Option<Replacement> {
    let voters: Vec<&MemberState> = members.iter().filter(|member| member.votes).collect();
    let responding = voters.iter().filter(|voter| voter.responds()).count();
    if voters.len() < LEAST_VOTERS || responding <= voters.len() / 2 {
        return None;
    }
    let in_zone = |zone: Option<&str>| voters.iter().filter(|voter| voter.zone == zone).count();
    let spares = members.iter().filter_map(|spare| Some((spare, spare.replace_after()?)));
    // The witness has no data, so it can't become a spare.
    let replaceable = || voters.iter().filter(|voter| voter.kind != Some(MemberKind::Witness));
    let pairs = spares.flat_map(|(spare, after)| replaceable().map(move |voter| (spare, after, *voter)));
    let (chosen, reason) = if responding < voters.len() {
        let gone = pairs
            .filter(|(_, after, voter)| matches!(voter.presence, Presence::Silent(time) if time >= *after));
        // Prefer the zone with the fewest voters that remain.
        let remaining =
            |spare: &MemberState| voters.iter().filter(|it| it.zone == spare.zone && it.responds()).count();
        (gone.min_by_key(|(spare, ..)| remaining(spare)), "the voter does not respond")
    } else {
        // A spare that has just returned may fail again.
        let mut better = pairs.filter(|(spare, after, voter)| {
            let is_steady = matches!(spare.presence, Presence::Responding(time) if time >= *after);
            let have_zones = spare.zone.is_some() && voter.zone.is_some();
            is_steady && have_zones && voter.id != leader && in_zone(voter.zone) >= in_zone(spare.zone) + 2
        });
        (better.next(), "the voter's zone has too many voters")
    };
    chosen.map(|(spare, _, voter)| Replacement { spare: spare.id, voter: voter.id, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(10);

    /// Members 1, 2, … as `KIND ZONE SECONDS`. The kinds are voter, spare, replica, and spare that is
    /// behind. Negative seconds mean silence. Member 1 leads.
    fn step(members: &'static str) -> String {
        let member = |(text, id): (&'static str, u64)| {
            let [kind, zone, seconds] = text.split_whitespace().collect::<Vec<_>>()[..] else {
                panic!("{text}")
            };
            let time = Duration::from_secs(seconds.trim_start_matches('-').parse().unwrap());
            MemberState {
                id: NodeId(id),
                votes: kind == "v",
                kind: match kind {
                    "v" => None,
                    "r" => Some(MemberKind::Replica),
                    _ => Some(MemberKind::Spare { replace_after: AFTER }),
                },
                zone: Some(zone).filter(|zone| *zone != "-"),
                presence: if seconds.starts_with('-') {
                    Presence::Silent(time)
                } else {
                    Presence::Responding(time)
                },
                is_fit: kind != "b",
            }
        };
        let members: Vec<_> = members.split(',').zip(1..).map(member).collect();
        let next = next_replacement(&members, NodeId(1));
        next.map_or("None".into(), |it| format!("{} replaces {}", it.spare.0, it.voter.0))
    }

    const ABSENT_SPARE: &str = "v - 99, v - 99, v - -10, s - -3";

    #[test]
    fn a_spare_replaces_a_voter_that_is_gone() {
        for (members, expected) in [
            ("v - 99, v - 99, v - -10, s - 1", "4 replaces 3"),
            ("v - 99, v - 99, v - -9, s - 99", "None"),
            ("v - 99, v - 99, v - -10, r - 99", "None"),
            ("v - 99, v - 99, v - -10, b - 99", "None"),
            ("v - 99, v - -10, v - -10, s - 99", "None"),
            ("v a 99, v b 99, v c -10, s a 99, s c 99", "5 replaces 3"),
            (ABSENT_SPARE, "None"),
        ] {
            assert_eq!(step(members), expected, "{members}");
        }
    }

    #[test]
    fn voters_are_spread_over_zones() {
        for (members, expected) in [
            ("v a 99, v a 99, v b 99, s c 10", "4 replaces 2"),
            ("v a 99, v a 99, v b 99, s c 9", "None"),
            ("v a 99, v a 99, v b 99, s b 99", "None"),
            ("v a 99, v a 99, v a 99, s b 99", "4 replaces 2"),
            ("v a 99, v a 99, v b -3, s c 99", "None"),
            ("v a 99, v a 99, v b 99, s - 99", "None"),
            ("v - 99, v - 99, v b 99, s c 99", "None"),
            ("v a 99, v a 99, s c 99", "None"),
        ] {
            assert_eq!(step(members), expected, "{members}");
        }
    }

    #[test]
    fn promoting_an_absent_spare_is_detected() {
        use crate::mutation::with;
        assert_ne!(with(Some(mutation::PromoteAbsentSpare), || step(ABSENT_SPARE)), "None");
    }
}
