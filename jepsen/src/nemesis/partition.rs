//! Cuts the network between members, in one or both directions. Clients still reach every member,
//! and an isolated member must not serve them outdated data.

use super::Action::{Each, Once};
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;

const ISOLATE: Fault = Fault {
    name: "isolate",
    about: "one member is isolated from the others",
    targets: Targets::Any,
    impact: Impact::Member,
    needs: DedicatedResources::NETWORK,
    inject: Each(|context, index| cut(context, index, isolated)),
    heal: Once(|context| context.cluster.network()?.heal()),
};

pub(super) const FAULTS: &[Fault] = &[
    ISOLATE,
    ISOLATE.of_leader("isolate-leader", "the leader is isolated from the others"),
    Fault {
        name: "cut-outbound",
        about: "one member can receive but not send",
        inject: Each(|context, index| cut(context, index, outbound)),
        ..ISOLATE
    },
    Fault {
        name: "cut-inbound",
        about: "one member can send but not receive",
        inject: Each(|context, index| cut(context, index, inbound)),
        ..ISOLATE
    },
    Fault {
        name: "bridge",
        about: "two halves are separated, and one member between them reaches both",
        inject: Each(|context, index| cut(context, index, bridge)),
        ..ISOLATE
    },
    Fault {
        name: "ring",
        about: "every member reaches a majority, but each a different one",
        targets: Targets::AllOf(5),
        inject: Each(|context, index| cut(context, index, ring)),
        ..ISOLATE
    },
];

/// The directions that are cut in a cluster of `nodes` members when the fault affects `victim`.
type Directions = fn(victim: usize, nodes: usize) -> Vec<(usize, usize)>;

fn others(victim: usize, nodes: usize) -> impl Iterator<Item = usize> {
    (0..nodes).filter(move |&other| other != victim)
}

fn outbound(victim: usize, nodes: usize) -> Vec<(usize, usize)> {
    others(victim, nodes).map(|other| (victim, other)).collect()
}

fn inbound(victim: usize, nodes: usize) -> Vec<(usize, usize)> {
    others(victim, nodes).map(|other| (other, victim)).collect()
}

fn isolated(victim: usize, nodes: usize) -> Vec<(usize, usize)> {
    [outbound(victim, nodes), inbound(victim, nodes)].concat()
}

fn bridge(victim: usize, nodes: usize) -> Vec<(usize, usize)> {
    // All members except the victim are split into two sides; the victim reaches both.
    let sides: Vec<usize> = others(victim, nodes).collect();
    let (left, right) = sides.split_at(sides.len() / 2);
    left.iter()
        .flat_map(|&one| right.iter().flat_map(move |&two| [(one, two), (two, one)]))
        .collect()
}

fn ring(victim: usize, nodes: usize) -> Vec<(usize, usize)> {
    // The members form a circle, and each reaches enough neighbors on both sides for a majority.
    let reach = (nodes / 2).div_ceil(2);
    let apart = |other: usize| victim.abs_diff(other).min(nodes - victim.abs_diff(other));
    others(victim, nodes)
        .filter(|&other| apart(other) > reach)
        .map(|other| (victim, other))
        .collect()
}

fn cut(context: &mut FaultContext, victim: usize, directions: Directions) -> Result<(), String> {
    let cuts = directions(victim, context.cluster.members().len());
    cuts.into_iter().try_for_each(|(from, to)| context.cluster.network()?.cut(from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_cut_the_right_directions() {
        assert_eq!(isolated(0, 3), [(0, 1), (0, 2), (1, 0), (2, 0)]);
        assert_eq!(outbound(1, 3), [(1, 0), (1, 2)]);
        assert_eq!(inbound(1, 3), [(0, 1), (2, 1)]);
        assert_eq!(bridge(1, 3), [(0, 2), (2, 0)]);
        assert_eq!(bridge(0, 5).len(), 8);
        assert_eq!([ring(0, 5), ring(3, 5)], [[(0, 2), (0, 3)], [(3, 0), (3, 1)]]);
        assert!((0..7).all(|member| ring(member, 7).len() == 2));
    }
}
