//! A rolling restart over a slow link. One member misses megabytes of writes. When it returns, other
//! members are stopped until writes depend on it. Meanwhile, the clients of the workloads keep reading.
//!
//! The fault fails the run if writes do not resume, or if the member is sent much more than it has
//! missed.

use raft_kv::{Compare, PutRequest, Txn, TxnOp};
use rand::RngExt;

use super::Action::Each;
use super::{Action, Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;
use crate::link_conditions::LinkConditions;

pub(super) const FAULTS: &[Fault] = &[Fault {
    name: "slow-catch-up",
    about: "a member misses 16 MB, returns behind a link of 2 MB per second, and is needed for the \
            quorum",
    targets: Targets::Any,
    impact: Impact::Quorum,
    needs: DedicatedResources::NETWORK,
    // A single action, so that no other fault changes the link in the meantime.
    inject: Each(catch_up),
    heal: Action::NOTHING,
}];

/// The number of large entries that the member misses, and the size of each in bytes.
const ENTRIES: usize = 32;
const ENTRY_BYTES: usize = 500_000;
/// The bandwidth of the member's links, in bytes per second.
const BANDWIDTH: u32 = 2_000_000;
/// The most that the member may be sent. The margin is for the workloads, heartbeats and lost
/// packets.
const MAX_SENT_BYTES: u64 = 2 * (ENTRIES * ENTRY_BYTES) as u64;

fn catch_up(context: &mut FaultContext, behind: usize) -> Result<(), String> {
    let nodes = context.cluster.members().len();
    let others: Vec<usize> = (0..nodes).filter(|index| *index != behind).collect();
    // Keep one member fewer than a quorum running, so that writes need the member that is behind.
    let (stopped, remaining) = others.split_at(others.len() - nodes / 2);
    let via = *remaining.first().ok_or("the fault needs more than one member")?;

    context.cluster.network()?.clear_conditions()?;
    context.cluster.stop(behind)?;
    context.await_serving(via)?;
    fill_log(context, via)?;

    let slow = LinkConditions { rate: Some(BANDWIDTH), ..LinkConditions::default() };
    let seed = context.rng.random();
    let network = context.cluster.network()?;
    network.set_conditions_of(behind, slow, seed)?;
    let sent_before = network.bytes_sent_to(behind);

    context.cluster.begin_restart(behind)?;
    stopped.iter().try_for_each(|index| context.cluster.stop(*index))?;
    context.await_serving(via)?;

    let network = context.cluster.network()?;
    let sent = network.bytes_sent_to(behind) - sent_before;
    network.clear_conditions()?;
    if sent > MAX_SENT_BYTES {
        return Err(format!("{sent} bytes were sent for {} missed bytes", ENTRIES * ENTRY_BYTES));
    }

    context.cluster.restart(stopped)?;
    context.await_all_serving()
}

/// Appends large entries to the log. Their condition is false, so they create no revision that
/// would be missing from the history.
fn fill_log(context: &mut FaultContext, via: usize) -> Result<(), String> {
    let mut value = vec![0; ENTRY_BYTES];
    context.rng.fill(&mut value[..]);
    let never = Compare::version("absent").equals(1);
    let txn = Txn::new().when([never]).then([TxnOp::Put(PutRequest::new("absent", value))]);

    context.block_on(async {
        let client = context.state.directory.connect(&[via]).await?;
        for _ in 0..ENTRIES {
            client.txn(txn.clone()).await.map_err(|error| format!("filling the log: {error}"))?;
        }
        Ok(())
    })
}
