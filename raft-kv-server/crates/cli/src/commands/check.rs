//! `check`: shows the damage in the data directory of a stopped member, and what to do about it.

use raft_kv::cluster::LogIndex;
use raft_kv::repair::{CheckReport, LogSummary, Problem, Severity, check_data_dir};
use raft_kv::{ClusterId, NodeId, Revision, Term};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::args::CheckArgs;
use crate::failure::{Failure, Kind};
use crate::output::Output;
use crate::output::progress::{Measure, Progress};
use crate::secret::read_unlock_key;

pub async fn run(args: &CheckArgs, output: &mut Output) -> Result<(), Failure> {
    let unlock = read_unlock_key(args.unlock_key_file.as_deref())?;
    let progress = Progress::new(output.json());
    let data_dir = args.data_dir.clone();
    let check = spawn_blocking(move || check_data_dir(&data_dir, unlock.as_ref()));
    let checked = progress.during("check", Measure::reading(&args.data_dir), check).await;
    let report = checked.expect("the check does not panic")?;
    output.print(|| as_json(&report), || as_text(&report))?;

    let damaged =
        report.problems.iter().filter(|problem| problem.severity > Severity::Note).count();
    if damaged == 0 {
        return Ok(());
    }

    let action = match report.problems.iter().map(|problem| problem.severity).max() {
        Some(Severity::Damage) => {
            "start the member to fetch its data from the other members; if there are none, restore \
             a backup"
        }
        Some(Severity::Unseen) => {
            "some files could not be read: run the check again as their owner"
        }
        _ => "start the member to repair the files that have a second copy",
    };
    Err(Failure::new(
        Kind::Stopped,
        format!("found damage, or files that could not be checked, in {damaged} places; {action}"),
    ))
}

fn severity(harm: Severity) -> &'static str {
    match harm {
        Severity::Damage => "damage",
        Severity::Unseen => "unseen",
        Severity::Spare => "spare",
        Severity::Note => "note",
    }
}

#[derive(Serialize)]
struct ProblemJson<'a> {
    file: &'a str,
    offset: Option<u64>,
    problem: &'a str,
    severity: &'a str,
    action: &'a str,
}

fn problem_json(problem: &Problem) -> ProblemJson<'_> {
    let Problem { ref file, offset, ref description, severity: harm, .. } = *problem;
    ProblemJson {
        file,
        offset,
        problem: description,
        severity: severity(harm),
        action: action(harm),
    }
}

/// The recommended action.
fn action(harm: Severity) -> &'static str {
    match harm {
        Severity::Damage => "the next start fetches the data from the other members",
        Severity::Unseen => "run the check again as its owner",
        Severity::Spare => "the next start repairs it from another copy on this disk",
        Severity::Note => "no action needed",
    }
}

#[derive(Serialize)]
struct ReportJson<'a> {
    damaged: bool,
    problems: Vec<ProblemJson<'a>>,
    unseen: &'a [String],
    log: Option<LogJson>,
    state: Option<StateJson>,
}

#[derive(Serialize)]
struct LogJson {
    cluster: ClusterId,
    member: NodeId,
    boundary: LogIndex,
    last_term: Term,
    last_index: LogIndex,
    term: Term,
    whole: bool,
}

#[derive(Serialize)]
struct StateJson {
    cluster: ClusterId,
    applied: LogIndex,
    applied_term: Term,
    revision: Revision,
    checksum: String,
    members: usize,
}

fn as_json(report: &CheckReport) -> ReportJson<'_> {
    let log = report.log.map(|LogSummary { identity, boundary, end, term, whole, .. }| {
        let cluster = identity.cluster;
        let member = identity.node;
        LogJson {
            cluster,
            member,
            boundary,
            last_term: end.term,
            last_index: end.index,
            term,
            whole,
        }
    });
    let state = report.state.as_ref().map(|state| StateJson {
        cluster: state.cluster,
        applied: state.applied.index,
        applied_term: state.applied.term,
        revision: state.revision,
        checksum: format!("{:016x}", state.hash),
        members: state.members.len(),
    });
    let problems = report.problems.iter().map(problem_json).collect();
    ReportJson { damaged: report.is_damaged(), problems, unseen: &report.unseen, log, state }
}

fn as_text(report: &CheckReport) -> String {
    let mut text = String::new();
    for problem in &report.problems {
        text.push_str(&format!(
            "{:<7} {problem}; {}\n",
            severity(problem.severity),
            action(problem.severity)
        ));
    }
    for unseen in &report.unseen {
        text.push_str(&format!("unseen  {unseen}\n"));
    }
    if let Some(log) = &report.log {
        let end = log.end.index;
        let boundary = log.boundary;
        text.push_str(&format!("log     entries {} to {end}, term {}\n", boundary + 1, log.term));
    }
    if let Some(state) = &report.state {
        text.push_str(&format!(
            "state   applied {}, revision {}, checksum {:016x}\n",
            state.applied.index, state.revision, state.hash
        ));
    }
    if !report.is_damaged() {
        text.push_str("no damage found\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use raft_kv::serving::ProblemExt;
    use serde_json::{Value, json};

    use super::*;
    use crate::output::json::value as to_json;

    #[test]
    fn report_in_text_and_json() {
        let clean = CheckReport::default();
        assert_eq!(as_text(&clean), "no damage found\n");

        let file = Path::new("log/segment");
        let mut report = CheckReport::default();
        report.problems.push(Problem::damage(file, 64, "the record that begins here is damaged"));
        report.problems.push(Problem::note(Path::new("x"), "left over"));
        report.unseen.push("keyring: it is locked".into());
        assert_eq!(
            as_text(&report),
            "\
             damage  log/segment: at offset 64: the record that begins here is damaged; the next start \
             fetches the data from the other members\n\
             note    x: left over; no action needed\n\
             unseen  keyring: it is locked\n"
        );

        let json = to_json(as_json(&report));
        assert_eq!(json["damaged"], json!(true));
        assert_eq!(json["problems"][0]["offset"], json!(64));
        assert_eq!(json["problems"][1]["severity"], "note");
        assert_eq!(json["problems"][1]["offset"], Value::Null);
    }
}
