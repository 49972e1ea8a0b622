//! An attacker runs the unmodified binary on a copy of a member's disk, and keeps it running.
//! Another member is down during `ca rotate --stolen`, follows the attacker when it starts again,
//! and is then readmitted. No member may end up trusting the stolen root, or serving the attacker's
//! write.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use raft_kv::certificates::credentials_of;
use serde_json::Value;
use test_kit::{CommandOutput, LIMIT, Process, Signal, run_until_done};

use super::Action::{self, Each};
use super::{Fault, FaultContext, Impact, Targets, damage, members};
use crate::cluster::{Cluster, DedicatedResources};
use crate::history::{Event, Function};

pub(super) const FAULTS: &[Fault] = &[Fault {
    name: "stolen-disk",
    about: "a copy of a removed member leads an excluded member, which is then readmitted",
    targets: Targets::Any,
    impact: Impact::Identity,
    needs: DedicatedResources::NONE,
    inject: Each(attack),
    heal: Action::NOTHING,
}];

/// The key that the attacker writes.
const PLANTED: &str = "planted";
/// The address that the attacker assigns to the excluded member. It is from RFC 5737's range for
/// examples.
const PLANTED_ADDR: &str = "192.0.2.66:2380";
/// The number of times that the attacker hands the leadership over and takes it back. This raises
/// the excluded member's term, so that its log would win an election in the real cluster.
const HANDOVERS: usize = 4;
/// The exit code of a rotation that has excluded nodes.
const INCOMPLETE: Option<i32> = Some(7);

/// The copy of a member's disk.
struct Loot {
    /// The member that it was copied from.
    member: usize,
    data_dir: PathBuf,
}

fn attack(context: &mut FaultContext, absent: usize) -> Result<(), String> {
    let stolen = context.cluster.running_except(&[absent])?;
    let kept = context.cluster.running_except(&[absent, stolen])?;
    let stolen_roots = roots_of(context.cluster, kept)?;

    context.cluster.kill(absent)?;
    let loot = Loot::take(context.cluster, stolen)?;

    // Without a further member, the kept member would have no quorum.
    members::add_temporary(context)?;
    let temporary = context.cluster.members().len() - 1;
    purge(context, kept, stolen)?;

    context.cluster.begin_restart(absent)?;
    let mut attacker = loot.lead(context.cluster, absent)?;
    readmit(context.cluster, kept, absent, &mut attacker)?;

    let returned = await_return(context.cluster, absent);
    for index in [kept, temporary, absent] {
        check_member(context.cluster, index, &stolen_roots)?;
    }
    returned?;
    if context.cluster.run_json(kept, &["member", "ls"])?.to_string().contains(PLANTED_ADDR) {
        return Err("the cluster has recorded the attacker's address for a member".into());
    }

    members::join(context, stolen)?;
    members::remove_temporary(context)
}

impl Loot {
    fn take(cluster: &mut Cluster, member: usize) -> Result<Self, String> {
        cluster.pause(member)?;
        let data_dir = damage::copy_data_dir(cluster, member)?;
        cluster.resume(member)?;
        Ok(Self { member, data_dir })
    }

    /// Starts the attacker's member at an address of its own, and lets it lead the member `victim`.
    fn lead(&self, cluster: &Cluster, victim: usize) -> Result<Process, String> {
        let (own, victim) = (&cluster.members()[self.member], &cluster.members()[victim]);
        // The member may have a network namespace of its own.
        let mut addr: SocketAddr = own.addr.parse().map_err(|error| format!("{error}"))?;
        addr.set_port(test_kit::free_addr()?.port());
        let addr = addr.to_string();
        let start = ["start", "--listen-addr", &addr, "--etcd-addr", "off", "--join", &victim.addr];
        let mut attacker = cluster.spawn_command(
            self.member,
            &self.data_dir,
            &[&start[..], &["--json"]].concat(),
        )?;
        attacker.serving()?;

        self.run(cluster, &["put", PLANTED, "by the attacker"])
            .map_err(|failure| format!("the attack proves nothing: {}", String::from(failure)))?;
        for leader in [&victim.id, &own.id].repeat(HANDOVERS) {
            // A handover can fail if the other member is not ready.
            let _ = self.run(cluster, &["move-leader", leader]);
        }

        self.run(cluster, &["member", "update", &victim.id, "--addr", PLANTED_ADDR])?;
        let has_stored_addr = || {
            let file = fs::read_to_string(victim.data_dir.join("node"));
            Ok(file.is_ok_and(|text| text.contains(PLANTED_ADDR)).then_some(()))
        };
        test_kit::wait_for("the member has stored the attacker's address", LIMIT, has_stored_addr)?;
        Ok(attacker)
    }

    fn run(&self, cluster: &Cluster, args: &[&str]) -> Result<String, CommandOutput> {
        let attempt = || {
            let process = cluster.spawn_command(self.member, &self.data_dir, args);
            process.and_then(Process::finish).unwrap_or_else(CommandOutput::not_run)
        };
        run_until_done(attempt).success()
    }
}

/// Takes the cluster back through the member `kept`, and stops the member `stolen`.
fn purge(context: &mut FaultContext, kept: usize, stolen: usize) -> Result<(), String> {
    let id = context.cluster.members()[stolen].id.clone();
    context.record_action(Event::new(Function::Remove).with_value(id.as_str()), |cluster, _| {
        let rotate = ["ca", "rotate", "--stolen", "--yes", "--remove", &id, "--keep", "jepsen"];
        match cluster.run_json(kept, &rotate) {
            Err(CommandOutput { code: INCOMPLETE, .. }) => {}
            Err(failure) => return Err(failure.into()),
            Ok(_) => return Err("the rotation has not excluded the member that is down".into()),
        }

        // The member exits on its own if it has learned of its removal.
        cluster.forget(stolen);
        cluster.kill(stolen).or_else(|_| cluster.await_exit(stolen))
    })
}

/// Brings the member `excluded` back as the guide says. The attacker is paused while the member
/// starts, so that the member first contacts the real cluster, with the attacker's log.
fn readmit(
    cluster: &mut Cluster,
    kept: usize,
    excluded: usize,
    attacker: &mut Process,
) -> Result<(), String> {
    let id = cluster.members()[excluded].id.clone();
    cluster.run_json(kept, &["node", "readmit", &id])?;
    let token = cluster.join_token(kept)?;

    attacker.pause()?;
    cluster.kill(excluded)?;
    cluster.restart_with_token(excluded, &token)?;
    attacker.signal(Signal::CONT)
}

fn await_return(cluster: &mut Cluster, excluded: usize) -> Result<(), String> {
    let id = cluster.members()[excluded].id.clone();
    let late = |why| format!("the readmitted member has no new ID after {LIMIT:?}: {why}");
    cluster.await_new_id(excluded, &id).map_err(late)
}

fn check_member(cluster: &Cluster, index: usize, stolen_roots: &[Vec<u8>]) -> Result<(), String> {
    let name = &cluster.members()[index].name;
    if roots_of(cluster, index)?.iter().any(|root| stolen_roots.contains(root)) {
        return Err(format!("{name} trusts the stolen root"));
    }

    match cluster.run_json(index, &["get", PLANTED, "--serializable"]) {
        Ok(Value::Object(found)) if found["count"] == 0 => Ok(()),
        Err(CommandOutput { code: members::NOT_FOUND, .. }) => Ok(()),
        Ok(_) => Err(format!("{name} serves the attacker's write")),
        Err(failure) => Err(failure.into()),
    }
}

fn roots_of(cluster: &Cluster, index: usize) -> Result<Vec<Vec<u8>>, String> {
    let (credentials, _) =
        credentials_of(&cluster.members()[index].data_dir).map_err(|error| error.to_string())?;
    Ok(credentials.roots)
}
