//! `ca rotate --stolen`: regains control of the cluster from an attacker, and reports what is left
//! to do.
//!
//! After the purge, the cluster replaces its data key and its root automatically. This command is
//! needed only to supply a custom root and to replace the unlock key. Every step can safely be
//! repeated.

use std::time::{Instant, SystemTime};

use raft_kv::certificates::{
    CustomRoot, NewRotation, Purge, PurgeReport, Replacement, ReportedNode, Secret, UnlockKey,
};
use raft_kv::{Client, Error, Role};
use serde::Serialize;

use super::ca_status::{
    DATA_KEY_TIMEOUT, Follow, POLL_INTERVAL, RotationFollower, RotationKind, UnattendedNodes,
};
use crate::args::{CompromiseArgs, ConnectArgs, RotateArgs};
use crate::connect::connect_for_long;
use crate::failure::{Failure, Kind};
use crate::output::Output;
use crate::output::secret_output::{Overwrite, SecretOutput};
use crate::output::text::{count, timestamp};

const SHOWN_TASKS: usize = 50;

#[derive(Serialize)]
struct ReportJson<'a> {
    phase: &'a str,
    #[serde(flatten)]
    report: &'a PurgeReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    unattended: Option<&'a UnattendedNodes>,
}

#[derive(Serialize)]
struct UnlockKeyJson<'a> {
    phase: &'a str,
    unlock_key: &'a str,
}

/// The purge that the options describe, if any.
pub(super) fn purge_of(args: &CompromiseArgs) -> Result<Option<Purge>, Failure> {
    if args.since.is_some_and(|since| since > SystemTime::now()) {
        return Err(Failure::usage("--since is in the future; a time without a zone is UTC"));
    }

    let purge =
        Purge::default().since(args.since).remove(args.remove.clone()).keep(args.keep.clone());
    Ok(args.stolen.then(|| purge.keep_users(args.keep_user.clone())))
}

pub(super) async fn run(
    connect: &ConnectArgs,
    client: Client,
    args: &RotateArgs,
    (purge, root): (Purge, Option<CustomRoot>),
    output: &mut Output,
) -> Result<(), Failure> {
    let since = purge.since;
    // A deadline of 0 selects the default, so round an explicit deadline up to at least one second.
    let seconds = args.deadline.map_or(0, |deadline| deadline.as_secs().max(1));
    let purge = purge.has_custom_root(root.is_some()).deadline_seconds(seconds);

    let before = client.ca_status().await?;
    if root.as_ref().is_some_and(|root| before.roots.concat().contains(&root.root)) {
        return Err(root_is_known());
    }

    let plan = client.plan_purge(purge.clone(), root.clone()).await?;
    if !args.yes {
        let unattended = UnattendedNodes::find(connect, &client, &before).await?;
        let remaining = unattended.without(|id| plan.removes(id));
        print_plan(&plan, since, Some(&remaining), output)?;
        return Err(Failure::rejected("nothing was changed; add --yes to take the cluster back"));
    }

    // Fail before the purge if the new unlock key could not be delivered.
    let key_output = if plan.autolock {
        SecretOutput::open(args.out.as_deref(), Overwrite::if_forced(args.force))?
    } else {
        SecretOutput::default()
    };
    print_plan(&plan, since, None, output)?;

    let report = client.purge(purge).await.map_err(purge_failure)?;

    if root.is_some() {
        wait_for_data_key(&client).await?;
        let rotation = NewRotation::default().root(root).deadline(args.deadline).stolen(true);
        client.rotate_ca(rotation).await?;
    }

    let follower = RotationFollower::after(connect, client, &before);
    let rotated = match follower.run(Follow::UntilFinished, output).await {
        // An incomplete rotation has replaced the root, even though it excluded some nodes.
        Err(failure) if failure.kind != Kind::Incomplete => return Err(failure),
        rotated => rotated.map(drop),
    };

    if report.autolock {
        replace_unlock_key(connect, key_output, output).await?;
    }

    print_report(&report, since, output)?;
    rotated
}

fn root_is_known() -> Failure {
    let why = "rejected: the cluster knows this root already, so its key is considered stolen; \
               use a new root. If you are repeating an interrupted run, wait with `raft-kv ca \
               status --watch` instead, and then run `raft-kv autolock rotate-key` if autolock is \
               on";
    Failure::rejected(why)
}

/// Adds advice to the error of a purge that may succeed later.
fn purge_failure(error: Error) -> Failure {
    let mut failure = Failure::from(error);
    if matches!(failure.kind, Kind::NotDone | Kind::Unknown) {
        failure.message += "; run the command again. If the attacker controls the leader or the \
                            majority, use `raft-kv recover --stolen`";
    }
    failure
}

fn print_plan(
    plan: &PurgeReport,
    since: Option<SystemTime>,
    unattended: Option<&UnattendedNodes>,
    output: &mut Output,
) -> Result<(), Failure> {
    output.print(
        || ReportJson { phase: "planned", report: plan, unattended },
        || {
            plan_text(plan, since)
                + &unattended.map_or(String::new(), |nodes| nodes.text(RotationKind::StolenRoot))
        },
    )
}

fn print_report(
    report: &PurgeReport,
    since: Option<SystemTime>,
    output: &mut Output,
) -> Result<(), Failure> {
    let text = || {
        let unlock_key = if report.autolock { ", the unlock key" } else { "" };
        format!(
            "\nreplaced: the root, the certificates, the data key, the login key, the object \
             key{unlock_key}\n\
             {}{}",
            removed_text(report, "removed"),
            advice_text(report, since)
        )
    };
    output.print(|| ReportJson { phase: "done", report, unattended: None }, text)
}

/// Replaces the unlock key. The new key is delivered to the operator before it is sent to the
/// cluster, because a crash in between could otherwise lock everyone out.
async fn replace_unlock_key(
    connect: &ConnectArgs,
    to: SecretOutput,
    output: &mut Output,
) -> Result<(), Failure> {
    let client = connect_for_long(connect).await?;
    let key = UnlockKey::generate();
    let text = key.to_text();

    if !to.write(&text)? {
        output.print(
            || UnlockKeyJson { phase: "unlock_key", unlock_key: &text },
            || {
                format!(
                    "\nThe new unlock key follows. Store it outside the cluster:\n\n    {text}\n"
                )
            },
        )?;
    }

    client.set_unlock_key(&key).await.map_err(|error| {
        let mut failure = Failure::from(error);
        failure.message +=
            "; keep both unlock keys, and run `raft-kv autolock rotate-key` with whichever key \
             works";
        failure
    })?;
    wait_for_data_key(&client).await
}

async fn wait_for_data_key(client: &Client) -> Result<(), Failure> {
    let until = Instant::now() + DATA_KEY_TIMEOUT;
    while !client.lock_status().await?.settled {
        if Instant::now() >= until {
            let why = "the data key has not been replaced yet; `raft-kv autolock status` shows \
                       which members it waits for. Start or remove them, and run the command again";
            return Err(Failure::new(Kind::NotDone, why));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn node_lines(nodes: &[ReportedNode]) -> String {
    let line = |ReportedNode { id, name, role, reason, .. }: &ReportedNode| {
        format!("  {} ({role} {id}): {reason}\n", name.escape_debug())
    };
    nodes.iter().map(line).collect()
}

/// Formats a line that lists `names`, or nothing if there are none. The names are escaped, because
/// the attacker may have chosen them.
fn names_line(what: &str, names: &[String]) -> String {
    let names: Vec<_> = names.iter().map(|name| name.escape_debug().to_string()).collect();
    if names.is_empty() { String::new() } else { format!("  {what}: {}\n", names.join(", ")) }
}

/// Lists what a purge removes, under `heading`.
pub(super) fn removed_text(report: &PurgeReport, heading: &str) -> String {
    let lines = [
        node_lines(&report.removed),
        names_line("tokens", &report.tokens),
        names_line("users", &report.deleted_users),
        names_line("passwords of", &report.disabled_passwords),
    ];
    match lines.concat() {
        lines if lines.is_empty() => format!("{heading}: no node, token or user\n"),
        lines => format!("{heading}:\n{lines}"),
    }
}

fn plan_text(plan: &PurgeReport, since: Option<SystemTime>) -> String {
    let mut text =
        format!("{}to keep:\n{}", removed_text(plan, "to remove"), node_lines(&plan.kept));
    if plan.other_nodes > 0 {
        text += &format!("  {}\n", count(plan.other_nodes, "other node"));
    }

    text += &suspects_text(plan);
    text += match plan.kept.iter().filter(|node| node.role == Role::Manager).count() {
        1 => {
            "The kept member gets the new secrets. If its disk was copied, only `raft-kv recover \
             --stolen` is safe.\n"
        }
        _ => {
            "Every kept member gets the new secrets. If its disk was copied, name it with --remove.\n"
        }
    };

    if since.is_none() {
        text += "Without --since, any members, clients and users that the attacker has added are \
                 also kept.\n";
    }
    text
}

/// Lists what remains even though it may belong to the attacker.
fn suspects_text(report: &PurgeReport) -> String {
    let mut tasks = Vec::from_iter(report.tasks.iter().take(SHOWN_TASKS).cloned());
    if report.task_count > tasks.len() as u64 {
        tasks.push(format!("and {} more, see --json", report.task_count - tasks.len() as u64));
    }
    names_line("orchestrators, which read all secrets (`raft-kv node rm`)", &report.orchestrators)
        + &names_line(
            "tasks since the compromise, which would receive the new secrets (`raft-kv task rm`)",
            &tasks,
        )
        + &names_line("fences since the compromise (`raft-kv state reset-fence`)", &report.fences)
}

/// Lists the steps that only the operator can take.
pub(super) fn advice_text(report: &PurgeReport, since: Option<SystemTime>) -> String {
    let mut text = "only you can replace:\n".to_owned();
    for secret in Secret::ALL {
        let Replacement::ByOwner(how) = secret.replacement() else { continue };
        text += &match secret {
            Secret::Password => {
                let users = [&report.disabled_passwords[..], &report.remaining_passwords].concat();
                names_line(&format!("password: {how}, for"), &users)
            }
            _ => format!("  {}: {how}\n", secret.name()),
        };
    }

    text += "  cluster token, if you use one: `raft-kv token rotate cluster --out FILE`, and copy \
             the file to all members\n";

    let switch = |is_on| if is_on { "on" } else { "off" };
    let since = since.map_or("TIME".into(), timestamp);
    format!(
        "first check what the attacker may have changed:\n\
         {}{}{}  authentication is {}, autolock is {}\n  \
         keys: raft-kv history --since {since} --limit 0\n\
         {text}",
        suspects_text(report),
        names_line("users", &report.changed_users),
        names_line("roles", &report.changed_roles),
        switch(report.authentication),
        switch(report.autolock),
    )
}
