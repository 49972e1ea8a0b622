//! Skews a member's wall clock. Only the validity of certificates may depend on the wall clock, and
//! these errors stay within what certificates allow: a new certificate is backdated by two days and
//! valid for 90 days.

use super::Action::Each;
use super::{Fault, FaultContext, Impact, Targets};
use crate::clock::ClockOffset;
use crate::cluster::DedicatedResources;

const MINUTE_SECONDS: f64 = 60.0;
const HOUR_SECONDS: f64 = 60.0 * MINUTE_SECONDS;

const CLOCK_AHEAD: Fault = Fault {
    name: "clock-ahead",
    about: "one member's wall clock is a day ahead",
    targets: Targets::Any,
    impact: Impact::Latency,
    needs: DedicatedResources::CLOCKS,
    inject: Each(|context, index| skew(context, index, |_| 24.0 * HOUR_SECONDS)),
    heal: Each(|context, index| context.cluster.clock(index)?.reset()),
};

pub(super) const FAULTS: &[Fault] = &[
    CLOCK_AHEAD,
    Fault {
        name: "clock-back",
        about: "one member's wall clock is 50 minutes behind",
        inject: Each(|context, index| skew(context, index, |_| -50.0 * MINUTE_SECONDS)),
        ..CLOCK_AHEAD
    },
    Fault {
        name: "clock-drift",
        about: "one member's wall clock runs ten times as fast",
        inject: Each(|context, index| skew(context, index, |since| 9.0 * since.as_secs_f64())),
        ..CLOCK_AHEAD
    },
    Fault {
        name: "clock-freeze",
        about: "one member's wall clock stops",
        inject: Each(|context, index| skew(context, index, |since| -since.as_secs_f64())),
        ..CLOCK_AHEAD
    },
    Fault {
        name: "clock-strobe",
        about: "every member's wall clock jumps back and forth by minutes, five times a second",
        targets: Targets::All,
        inject: Each(|context, index| skew(context, index, strobe)),
        ..CLOCK_AHEAD
    },
];

/// Returns an offset in seconds that alternates between ten minutes ahead and ten minutes behind.
fn strobe(since: std::time::Duration) -> f64 {
    let is_ahead = (since.as_millis() / 200).is_multiple_of(2);
    if is_ahead { 10.0 * MINUTE_SECONDS } else { -10.0 * MINUTE_SECONDS }
}

/// Skews the clock of member `index`. `offset` maps the time since the fault began to the clock's
/// error in seconds.
fn skew(context: &mut FaultContext, index: usize, offset: ClockOffset) -> Result<(), String> {
    context.cluster.clock(index).map(|clock| clock.skew(offset))
}
