//! `recover`: turns one surviving member of a cluster that has lost its quorum into a single-member
//! cluster, in a new epoch. It works on a data directory, and contacts no other member. Without
//! `--yes`, it only shows what it would do. Possible data loss is reported both before and after
//! the recovery.

use std::path::Path;

use raft_kv::certificates::PurgeReport;
use raft_kv::cluster::{LogIndex, Member, MemberRole};
use raft_kv::repair::{
    RecoverOptions, RecoverStatus, Recovery, recover_from_quorum_loss, survey_recovery,
};
use raft_kv::{ClusterId, NodeId, Revision, Term};
use serde::Serialize;

use super::compromise;
use crate::args::{CompromiseArgs, RecoverArgs};
use crate::failure::Failure;
use crate::installed::reject_root_in;
use crate::output::printed_commands::data_dir_option;
use crate::output::text::closed_fences;
use crate::output::{Output, role_word};
use crate::secret::read_unlock_key;
use crate::settings::check::signer;

pub async fn run(args: RecoverArgs, output: &mut Output) -> Result<(), Failure> {
    if args.yes {
        reject_root_in(&args.data_dir)?;
    }

    let options = RecoverOptions::default()
        .unlock(read_unlock_key(args.unlock_key_file.as_deref())?)
        .external_signer(signer(&args.signer)?)
        .revisions(args.margin)
        .without_log(args.without_log)
        .purge(compromise::purge_of(&args.compromise)?);
    let data_dir = args.data_dir.as_path();
    let margin = args.margin;
    let status = if args.yes {
        recover_from_quorum_loss(data_dir, &options).await?
    } else {
        survey_recovery(data_dir, &options)?
    };

    output.print(
        || as_json(&status, data_dir),
        || as_text(&status, data_dir, margin) + &compromise_text(&status, &args.compromise),
    )?;

    match status {
        RecoverStatus::Possible(_) if !args.dry_run => {
            Err(Failure::rejected("nothing was changed; add --yes to perform the recovery"))
        }
        _ => Ok(()),
    }
}

/// Describes what `--stolen` has done, or would do.
fn compromise_text(status: &RecoverStatus, args: &CompromiseArgs) -> String {
    let report = match (status, &parts(status).1.purged) {
        (RecoverStatus::Done(_), Some(report)) => report,
        (RecoverStatus::Possible(_), plan) if args.stolen => {
            let removal_text = plan
                .as_ref()
                .map_or(String::new(), |plan| compromise::removed_text(plan, "to remove"));
            return removal_text
                + "The rules of --stolen also apply to the latest changes, which only the log \
                   has.\n";
        }
        _ => return String::new(),
    };

    let unlock_key = if report.autolock { " Then run `raft-kv autolock rotate-key`." } else { "" };
    format!(
        "When it starts, the member replaces the data key and the root; `raft-kv ca status \
         --watch` waits for that.{unlock_key}\n\
         {}{}",
        compromise::removed_text(report, "removed"),
        compromise::advice_text(report, args.since)
    )
}

fn parts(status: &RecoverStatus) -> (&'static str, &Recovery) {
    match status {
        RecoverStatus::Possible(recovery) => ("possible", recovery),
        RecoverStatus::Alone(recovery) => ("alone", recovery),
        RecoverStatus::Done(recovery) => ("done", recovery),
    }
}

#[derive(Serialize)]
struct RecoveryJson<'a> {
    status: &'a str,
    cluster: ClusterId,
    name: &'a str,
    addr: &'a str,
    role: Option<&'a str>,
    old: OldEpochJson<'a>,
    new: Option<NewEpochJson>,
    closed_fences: u64,
    purged: Option<&'a PurgeReport>,
}

#[derive(Serialize)]
struct OldEpochJson<'a> {
    epoch: u64,
    id: NodeId,
    others: Vec<OtherMemberJson<'a>>,
    without_log: bool,
    term: Term,
    last_durable: LogIndex,
    last_committed: LogIndex,
    applied: LogIndex,
    uncertain: u64,
    revision: Revision,
}

#[derive(Serialize)]
struct OtherMemberJson<'a> {
    id: NodeId,
    name: &'a str,
    addr: &'a str,
    role: &'a str,
}

#[derive(Serialize)]
struct NewEpochJson {
    epoch: u64,
    id: NodeId,
    kept_revision: Revision,
    revision: Revision,
    set_aside: String,
}

fn as_json<'a>(status: &'a RecoverStatus, data_dir: &Path) -> RecoveryJson<'a> {
    let (status, recovery) = parts(status);
    let Recovery { cluster, ref name, ref addr, role, epoch, kept_revision, .. } = *recovery;
    let other = |Member { record, role }: &'a Member| OtherMemberJson {
        id: record.id,
        name: &record.name,
        addr: &record.addr,
        role: role_word(*role),
    };

    let old = OldEpochJson {
        epoch,
        id: recovery.old_id,
        others: recovery.others.iter().map(other).collect(),
        without_log: recovery.without_log,
        term: recovery.last_term,
        last_durable: recovery.last_index,
        last_committed: recovery.committed,
        applied: recovery.applied,
        uncertain: recovery.uncertain(),
        revision: recovery.revision,
    };

    let id = recovery.new_id;
    let revision = recovery.new_revision;
    let set_aside = data_dir.join(&recovery.set_aside).display().to_string();
    let new = (id.0 != 0).then_some(NewEpochJson {
        epoch: epoch + 1,
        id,
        kept_revision,
        revision,
        set_aside,
    });

    RecoveryJson {
        status,
        cluster,
        name,
        addr,
        role: role.map(role_word),
        old,
        new,
        closed_fences: recovery.closed_fences,
        purged: recovery.purged.as_ref(),
    }
}

fn as_text(status: &RecoverStatus, data_dir: &Path, margin: Option<i64>) -> String {
    let (_, recovery) = parts(status);
    let Recovery { name, old_id, new_id, epoch, cluster, .. } = recovery;
    let option = data_dir_option(data_dir);
    let next = epoch + 1;

    let mut text = match status {
        RecoverStatus::Alone(_) => {
            return format!(
                "member {old_id} ({name}) of cluster {cluster} has a quorum on its own in epoch \
                 {epoch}: there is nothing to recover; run `raft-kv start{option}`"
            );
        }
        RecoverStatus::Possible(_) => {
            format!(
                "would start epoch {next} of cluster {cluster} with {name} ({old_id}) as its only \
                 member\n"
            )
        }
        RecoverStatus::Done(_) => {
            format!(
                "started epoch {next} of cluster {cluster} with {name} as its only member, now \
                 with the id {new_id}\n"
            )
        }
    };

    text.push_str(&known_state(recovery));
    let others: Vec<String> = recovery
        .others
        .iter()
        .map(|member| {
            format!("{} ({}, {})", member.record.name, member.record.id, member.record.addr)
        })
        .collect();
    let verb = if matches!(status, RecoverStatus::Done(_)) { "are" } else { "would be" };
    if !others.is_empty() {
        text.push_str(&format!("  {verb} permanently excluded: {}\n", others.join(", ")));
    }
    text.extend(closed_fences(recovery.closed_fences).map(|line| format!("  {line}\n")));

    match status {
        RecoverStatus::Done(_) => text.push_str(&format!(
            "  last revision kept: {}, first new revision: {}\n  previous data: {}\n\
             Run `raft-kv start{option}`, then join new members, each with an empty data \
             directory.\n",
            recovery.kept_revision,
            recovery.new_revision + 1,
            data_dir.join(&recovery.set_aside).display(),
        )),
        RecoverStatus::Possible(_) => text.push_str(&format!(
            "  the revision would increase {}\nMake sure that the other members are stopped and \
             never start again. Writes that only they have stored are lost. If a majority of them \
             is running, two diverging clusters will serve clients.\n",
            margin.map_or("to a number that is taken from the clock".into(), |margin| format!(
                "by {margin}"
            )),
        )),
        _ => {}
    }
    text
}

/// Describes the state of this member, and the losses that cannot be determined from it.
fn known_state(recovery: &Recovery) -> String {
    let mut text = format!(
        "  last durable entry: {} (term {})\n  \
         last known committed: {}\n  \
         last applied: {} (revision {})\n",
        recovery.last_index,
        recovery.last_term,
        recovery.committed,
        recovery.applied,
        recovery.revision,
    );

    match recovery.uncertain() {
        0 if recovery.without_log => text.push_str(
            "  the log cannot be read: entries that only the log contains are LOST, including \
             acknowledged writes\n",
        ),
        0 => text.push_str("  every entry here is known to be committed\n"),
        1 => text.push_str(
            "  1 entry is not known to be committed; it is kept, because it may \
                            have been acknowledged\n",
        ),
        entries => text.push_str(&format!(
            "  {entries} entries are not known to be committed; they are kept, because they may \
             have been acknowledged\n",
        )),
    }

    match recovery.role {
        Some(MemberRole::Voter) => text.push_str(
            "  lost: writes that the other members acknowledged while this member was behind, if \
             there are any\n",
        ),
        Some(MemberRole::Learner | MemberRole::Replica) => text.push_str(
            "  lost: everything that this learner had not received; writes are acknowledged \
             without waiting for learners. Recover another member instead if it has a later \
             entry\n",
        ),
        None => text.push_str(
            "  this member had been REMOVED from the cluster: everything since then is lost. \
             Recover another member instead if one survives\n",
        ),
    }

    text
}

#[cfg(test)]
mod tests {
    use raft_kv::cluster::MemberRecord;
    use raft_kv::{ClusterId, NodeId};
    use serde_json::{Value, json};

    use super::*;
    use crate::output::json::value as to_json;

    fn sample() -> Recovery {
        let record = MemberRecord {
            id: NodeId(2),
            name: "b".into(),
            addr: "b:1".into(),
            ..MemberRecord::default()
        };
        Recovery {
            purged: None,
            cluster: ClusterId(7),
            name: "a".into(),
            addr: "a:1".into(),
            old_id: NodeId(1),
            new_id: NodeId(0),
            role: Some(MemberRole::Voter),
            epoch: 1,
            others: vec![Member { record, role: MemberRole::Voter }],
            without_log: false,
            last_index: 20,
            last_term: 3,
            committed: 18,
            applied: 15,
            revision: 9,
            kept_revision: 0,
            new_revision: 0,
            closed_fences: 2,
            set_aside: String::new(),
        }
    }

    #[test]
    fn report_in_text_and_json() {
        let status = RecoverStatus::Possible(sample());
        let text = as_text(&status, Path::new("/d"), Some(5));
        for part in [
            "would start epoch 2",
            "last durable entry: 20 (term 3)",
            "last known committed: 18",
            "last applied: 15 (revision 9)",
            "2 entries are not known",
            "b (0000000000000002, b:1)",
            "increase by 5",
            "closes 2 fences",
        ] {
            assert!(text.contains(part), "no {part:?} in {text}");
        }

        let json = to_json(as_json(&status, Path::new("/d")));
        assert_eq!(json["new"], Value::Null);
        assert_eq!(json["old"]["uncertain"], json!(2));
        assert_eq!(json["status"], json!("possible"));

        let recovery = Recovery {
            new_id: NodeId(3),
            kept_revision: 12,
            new_revision: 112,
            set_aside: "epoch-1".into(),
            ..sample()
        };
        let status = RecoverStatus::Done(recovery);
        let text = as_text(&status, Path::new("/d"), None);
        for part in
            ["started epoch 2", "last revision kept: 12, first new revision: 113", "/d/epoch-1"]
        {
            assert!(text.contains(part), "no {part:?} in {text}");
        }
        let new = &to_json(as_json(&status, Path::new("/d")))["new"];
        assert_eq!(new["epoch"], json!(2));
        assert_eq!(new["revision"], json!(112));

        let learner =
            RecoverStatus::Possible(Recovery { role: Some(MemberRole::Learner), ..sample() });
        assert!(as_text(&learner, Path::new("/d"), None).contains("this learner"));
        let damaged = Recovery { without_log: true, committed: 20, applied: 20, ..sample() };
        assert!(
            as_text(&RecoverStatus::Possible(damaged), Path::new("/d"), None)
                .contains("log cannot be read")
        );
        let gone = RecoverStatus::Possible(Recovery { role: None, ..sample() });
        assert!(as_text(&gone, Path::new("/d"), None).contains("REMOVED"));
    }
}
