//! Bad network conditions between members: packets are delayed, lost, duplicated, reordered or
//! corrupted, or the bandwidth is low. All members still reach each other, so these faults may
//! overlap with another one.

use std::time::Duration;

use rand::RngExt;

use super::Action::{Once, Together};
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;
use crate::link_conditions::LinkConditions;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

const NORMAL: LinkConditions = LinkConditions {
    delay: ms(0),
    jitter: ms(0),
    lost: 0.0,
    duplicated: 0.0,
    reordered: 0.0,
    corrupted: 0.0,
    rate: None,
    flap_interval: None,
};

const DELAY: Fault = Fault {
    name: "delay",
    about: "every packet between members is delayed by 20 to 80 ms",
    targets: Targets::All,
    impact: Impact::Latency,
    needs: DedicatedResources::NETWORK,
    inject: Once(|context| {
        set_all(context, LinkConditions { delay: ms(20), jitter: ms(60), ..NORMAL })
    }),
    heal: Once(|context| context.cluster.network()?.clear_conditions()),
};

pub(super) const FAULTS: &[Fault] = &[
    DELAY,
    Fault {
        name: "loss",
        about: "one in ten packets between members is lost",
        inject: Once(|context| set_all(context, LinkConditions { lost: 0.1, ..NORMAL })),
        ..DELAY
    },
    Fault {
        name: "duplicates",
        about: "one in three packets between members arrives twice",
        inject: Once(|context| set_all(context, LinkConditions { duplicated: 0.33, ..NORMAL })),
        ..DELAY
    },
    Fault {
        name: "reorder",
        about: "one in four packets between members arrives out of order",
        inject: Once(|context| set_all(context, LinkConditions { reordered: 0.25, ..NORMAL })),
        ..DELAY
    },
    Fault {
        name: "corrupt",
        about: "one in twenty packets between members arrives corrupted",
        inject: Once(|context| set_all(context, LinkConditions { corrupted: 0.05, ..NORMAL })),
        ..DELAY
    },
    Fault {
        name: "slow-link",
        about: "each link between members is limited to 256 KiB per second",
        inject: Once(|context| {
            set_all(context, LinkConditions { rate: Some(256 * 1024), ..NORMAL })
        }),
        ..DELAY
    },
    Fault {
        name: "mixed",
        about: "a mild combination of all these conditions",
        inject: Once(|context| {
            let slow =
                LinkConditions { delay: ms(5), jitter: ms(30), rate: Some(512 * 1024), ..NORMAL };
            let lossy = LinkConditions { lost: 0.04, corrupted: 0.02, ..slow };
            set_all(context, LinkConditions { duplicated: 0.04, reordered: 0.04, ..lossy })
        }),
        ..DELAY
    },
    Fault {
        name: "flapping",
        about: "the links of one member go up and down several times a second",
        targets: Targets::Any,
        impact: Impact::Member,
        inject: Together(|context, victims| {
            let each = ms(context.rng.random_range(100..500));
            set(context, victims, LinkConditions { flap_interval: Some(each), ..NORMAL })
        }),
        heal: Once(|context| context.cluster.network()?.stop_flapping()),
        ..DELAY
    },
];

fn set(
    context: &mut FaultContext,
    victims: &[usize],
    conditions: LinkConditions,
) -> Result<(), String> {
    let seed = context.rng.random();
    let network = context.cluster.network()?;
    victims.iter().try_for_each(|victim| network.set_conditions_of(*victim, conditions, seed))
}

fn set_all(context: &mut FaultContext, conditions: LinkConditions) -> Result<(), String> {
    let all: Vec<usize> = (0..context.cluster.members().len()).collect();
    set(context, &all, conditions)
}
