//! Measures what the limits of tenants add to a request. That is too little to show in the rates of a cluster,
//! so each of the three checks is timed in this process.

use std::hint::black_box;
use std::path::Path;
use std::time::Instant;

use raft_kv::certificates::Identity;
use raft_kv::quota::{Tenant, TenantLimits};
use raft_kv::{Error, Node, RangeRequest, Role};
use raft_kv_net::ClientCertificate;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{Command, StateMachine, StateStore, Tenants, read};
use raft_kv_types::TenantChange;

use super::{Comparison, Rounds};
use crate::error::Result;
use crate::hot_paths::{PUTS, apply, machine};
use crate::{data, members};

/// Requests in each measurement.
const REQUESTS: u64 = 1600;
/// Measurements in each round. They are short, so that both sides see the same noise.
const REPEATS: u64 = 20;
/// Limited prefixes, besides that of the requests.
const OTHER_TENANTS: u64 = 99;

/// A hundred prefixes with all limits, which are never reached. One has the keys of [`data::proposals`].
fn tenants() -> impl Iterator<Item = (Tenant, TenantLimits)> {
    let limits = TenantLimits::default().bytes(1 << 40).keys(1 << 40).reads(1 << 28).writes(1 << 28);
    let prefixes = (0..OTHER_TENANTS).map(|number| format!("{number}/")).chain(["key/".to_owned()]);
    prefixes.map(move |prefix| (Tenant::Prefix(prefix.into()), limits))
}

/// Measures a member and a state machine without tenants, and another one of each with them.
///
/// # Errors
/// A member can't be started, or a request failed.
pub async fn measure(dir: &Path, rounds: Rounds) -> Result<Comparison> {
    let mut nodes = members::start(&dir.join("free"), 1).await?;
    nodes.extend(members::start(&dir.join("limited"), 1).await?);
    let mut machines = ["free-state", "limited-state"].map(|name| machine(&dir.join(name), 0));
    for (tenant, limits) in tenants() {
        nodes[1].client().limit_set(tenant, limits).await?;
    }
    let changes = tenants().map(|(tenant, limits)| Command::Tenant(TenantChange::Set(tenant, limits)));
    apply(&mut machines[0], data::commands(2, [Command::Noop]));
    apply(&mut machines[1], data::commands(2, changes));

    let (mut comparison, mut applied) = (Comparison::new(["no limits", "limits"]), [2, 2]);
    for side in (Rounds { count: rounds.count * REPEATS, ..rounds }).sides() {
        let took = get(&nodes[side]).await?;
        comparison.add(side, "a serializable get, with the check of its rate, µs", took);
        comparison.add(side, "applying a put, µs", put(&mut machines[side], &mut applied[side]));
        if side == 1 {
            comparison.add(
                side,
                "checking bytes and keys before a put is proposed, µs",
                check(&machines[side]),
            );
        }
    }
    members::shut_down(nodes).await?;
    Ok(comparison)
}

fn micros_per_request(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1e6 / REQUESTS as f64
}

async fn get(node: &Node) -> Result<f64, Error> {
    // Requests of the process itself are not limited.
    let identity = Identity { cluster: node.cluster(), node: node.id(), role: Role::Manager };
    let client =
        node.local().with_certificate(&ClientCertificate::new(identity, Default::default())).client();
    let began = Instant::now();
    for _ in 0..REQUESTS {
        client.range(RangeRequest::key("key/1").serializable()).await?;
    }
    Ok(micros_per_request(began))
}

/// Applies puts of new keys after the entry `applied`.
fn put(machine: &mut StateMachine<StateDb>, applied: &mut u64) -> f64 {
    let indexes = *applied + 1..=*applied + REQUESTS / PUTS;
    *applied = *indexes.end();
    let entries: Vec<_> = indexes.map(|index| data::committed(index, index * PUTS, PUTS)).collect();
    let began = Instant::now();
    entries.into_iter().for_each(|entry| apply(machine, entry));
    micros_per_request(began)
}

fn check(machine: &StateMachine<StateDb>) -> f64 {
    let tenants = machine.store().view(|view| Tenants::load(view)).expect("the disk works");
    let (command, began) = (Command::Put(data::put("key/1")), Instant::now());
    for _ in 0..REQUESTS {
        let is_near = machine
            .store()
            .view(|view| read::is_near_limit(view, &tenants, &Default::default(), black_box(&command)));
        assert_eq!(is_near, Ok(false));
    }
    micros_per_request(began)
}
