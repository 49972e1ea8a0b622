//! `rollback point` manages named revisions, and `rollback to` restores the keys to an earlier
//! state. The cluster computes both the rollback and its preview.

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv::history::{
    DiffCounts, DiffPage, DiffRequest, KeyChange, Moment, NewPoint, PointOrigin, PointSchedule,
    RollbackPoint, RollbackResult, ScheduleStatus, SecretRollback,
};
use raft_kv::monitoring::JobProgress;
use raft_kv::serving::SecretRollbackExt;
use raft_kv::unix_time::to_seconds;
use raft_kv::{Client, Error, KeyRange, KeyValue, Reply};
use serde::Serialize;

use super::moment::given_revision;
use super::rollback_target::{RevertedAuthors, Target, unknown_point};
use crate::args::{RollbackArgs, RollbackCommand, RollbackPointCommand, RollbackToArgs};
use crate::bytes_arg::escape;
use crate::connect::connect;
use crate::failure::{Failure, Kind};
use crate::output::Output;
use crate::output::json::{self, BytesField, Summary};
use crate::output::kept_keys::{kept_json, kept_summary, kept_text};
use crate::output::printed_commands::shell_word;
use crate::output::progress::Progress;
use crate::output::prompt::confirm;
use crate::output::state_keys::{hidden_note, shown_value};
use crate::output::text::{Text, both_times, count, exact, fields, relative_time, table, text_or};
use crate::signals::Signals;
use raft_kv::orchestration::is_index_key;

/// The number of keys that are listed before the confirmation prompt, and the number of characters
/// that are shown of each value.
const MAX_PROMPT_KEYS: u64 = 20;
const MAX_PROMPT_VALUE_CHARS: usize = 60;
/// How often the progress bar is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Schedules whose names imply their interval.
const NAMED_INTERVALS: [(&str, Duration); 3] = [
    ("hourly", Duration::from_secs(3600)),
    ("daily", Duration::from_secs(24 * 3600)),
    ("weekly", Duration::from_secs(7 * 24 * 3600)),
];

pub async fn run(args: &RollbackArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    match &args.command {
        RollbackCommand::To(args) => roll_back(client, args, output).await,
        RollbackCommand::Point(command) => points(client, command, output).await,
    }
}

async fn points(
    client: Client,
    command: &RollbackPointCommand,
    output: &mut Output,
) -> Result<(), Failure> {
    match command {
        RollbackPointCommand::Create { name, rev, expires, comment } => {
            let expires = expires.map(time_from_now);
            let at = given_revision(&client, rev.as_ref(), KeyRange::all()).await?;
            let new = NewPoint::default().at(at).expires(expires).comment(comment);
            create_point(&client, name, new, output).await
        }
        RollbackPointCommand::Ls => list_points(&client, output).await,
        RollbackPointCommand::Show { name } => show_point(&client, name, output).await,
        RollbackPointCommand::Rm { name } => remove_point(&client, name, output).await,
        RollbackPointCommand::Schedule { name, every, keep } => {
            schedule(&client, name, *every, *keep, output).await
        }
        RollbackPointCommand::Unschedule { name } => unschedule(&client, name, output).await,
    }
}

async fn create_point(
    client: &Client,
    name: &str,
    new: NewPoint,
    output: &mut Output,
) -> Result<(), Failure> {
    let point = client.create_point(name, new).await?.body;
    output.print(
        || point_json(&point),
        || format!("created rollback point {} at revision {}\n", point.name, point.revision),
    )
}

async fn list_points(client: &Client, output: &mut Output) -> Result<(), Failure> {
    let now = SystemTime::now();
    let list = client.points().await?.body;

    output.print(
        || PointListJson {
            points: list.points.iter().map(point_json).collect(),
            schedules: list.schedules.iter().map(schedule_json).collect(),
        },
        || points_text(&list.points, now) + schedules_text(&list.schedules, now),
    )
}

async fn show_point(client: &Client, name: &str, output: &mut Output) -> Result<(), Failure> {
    let now = SystemTime::now();
    let point = find(client, name).await?;

    // The counts are complete only after the last page.
    let mut pages = DiffPages::new(client, DiffRequest::since_point(name, None).count_only(true));
    while pages.next().await?.is_some() {}

    let value = PointJson { changed_since: Some(pages.counts), ..point_json(&point) };
    output.print(|| value, || point_text(&point, &pages.counts, now))
}

async fn remove_point(client: &Client, name: &str, output: &mut Output) -> Result<(), Failure> {
    let point = client.remove_point(name).await?.body;
    output.print(
        || Summary::PointRemoved { name: &point.name, removed: true },
        || format!("rollback point {} removed\n", point.name),
    )
}

async fn schedule(
    client: &Client,
    name: &str,
    every: Option<Duration>,
    keep: u32,
    output: &mut Output,
) -> Result<(), Failure> {
    let implied = NAMED_INTERVALS.iter().find(|(known, _)| *known == name).map(|(_, every)| *every);
    let Some(every) = every.or(implied) else {
        return Err(Failure::usage(format!(
            "the schedule {name:?} has no interval; set --every, as in `--every 6h`, or name it \
             hourly, daily or weekly"
        )));
    };

    client.set_point_schedule(PointSchedule { name: name.to_owned(), every, keep }).await?;
    output.print(
        || Summary::Scheduled { name, every: every.as_secs(), keep },
        || {
            let every = exact(every);
            format!("schedule {name} creates a rollback point every {every} and keeps {keep}\n")
        },
    )
}

async fn unschedule(client: &Client, name: &str, output: &mut Output) -> Result<(), Failure> {
    client.remove_point_schedule(name).await?;
    output.print(
        || Summary::Unscheduled { name, ended: true },
        || format!("schedule {name} removed; its rollback points stay\n"),
    )
}

/// Returns the time that is `time` from now. Absurdly long durations are capped, so that the
/// addition cannot overflow.
fn time_from_now(time: Duration) -> SystemTime {
    SystemTime::now() + time.min(Duration::from_secs(i64::MAX as u64 / 10_000))
}

#[derive(Serialize)]
struct RollbackJson<'a> {
    point: Option<&'a str>,
    #[serde(flatten)]
    done: &'a RollbackResult,
}

async fn roll_back(
    client: Client,
    args: &RollbackToArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let prefix = args.encoding.parse_prefix(args.prefix.as_ref())?;
    let secrets = match args {
        RollbackToArgs { keep_secrets: true, .. } => SecretRollback::Keep,
        RollbackToArgs { revert_secrets: true, .. } => SecretRollback::Revert,
        _ => SecretRollback::Check,
    };

    // A time is resolved only here, so the rollback returns to the state that was previewed.
    let target = Target::parse(&client, &args.target, &prefix).await?;
    if prefix.is_empty() {
        check_scope(&target, args, output)?;
    }

    if args.dry_run {
        return preview(&client, &target, &prefix, secrets, Preview::DryRun, output)
            .await
            .map(drop);
    }
    if !args.yes && io::stdin().is_terminal() && io::stdout().is_terminal() {
        let keys = preview(&client, &target, &prefix, secrets, Preview::Prompt, output).await?;
        if keys == 0 {
            return Ok(());
        }
        if !confirm(&format!("roll back {}?", count(keys, "key"))) {
            return Err(Failure::rejected("the rollback was cancelled; nothing was changed"));
        }
    }

    let client = args.reason.of(client);
    let result = follow(&client, target.roll_back(&client, &prefix, secrets), output).await?;
    let scope = if args.all {
        " --all".to_owned()
    } else if prefix.is_empty() {
        String::new()
    } else {
        prefix_option(&prefix)
    };
    output.print(
        || RollbackJson { point: target.point_name(), done: &result },
        || {
            kept_summary("kept", result.kept)
                + &match &result.undo {
                    Some(undo) => format!(
                        "rolled back {} to revision {}, as revision {}; undo with `raft-kv \
                         rollback to {}{scope}`\n",
                        count(result.events, "key"),
                        result.to,
                        result.revision,
                        shell_word(undo)
                    ),
                    None => format!(
                        "nothing to roll back to revision {}; nothing was changed\n",
                        result.to
                    ),
                }
        },
    )
}

/// Checks a rollback for which no prefix was given. Programs that share the cluster must not be
/// rolled back by accident, for example because a shell variable is empty.
fn check_scope(target: &Target, args: &RollbackToArgs, output: &mut Output) -> Result<(), Failure> {
    match target {
        Target::Point(point) if !point.prefix().is_empty() => {
            let prefix = escape(&point.prefix());
            output.advise(&format!(
                "this point has only the prefix {prefix}; other keys stay as they are"
            ));
            Ok(())
        }
        _ if args.all => Ok(()),
        _ => Err(Failure::usage(
            "no keys were selected; add --prefix to roll back one program's keys, or --all to roll \
             back the keys of every program that uses the cluster",
        )),
    }
}

/// Waits for a rollback, and shows its progress on a terminal. If its outcome is unknown, the error
/// explains how to find out.
async fn follow(
    client: &Client,
    rollback: impl Future<Output = Result<RollbackResult, Error>>,
    output: &Output,
) -> Result<RollbackResult, Failure> {
    let mut signals = Signals::new()?;
    let shows_progress = !output.json() && io::stderr().is_terminal();

    let why = tokio::select! {
        result = rollback => match result {
            Err(Error::Unknown(why)) => why.to_string(),
            result => return Ok(result?),
        },
        () = signals.next() => "the command was interrupted".to_owned(),
        never = show_progress(client), if shows_progress => match never {},
    };
    Err(Failure::new(
        Kind::Unknown,
        format!(
            "{why}, but the rollback may continue. `raft-kv status` shows it while it runs, and \
             `raft-kv rollback point ls` lists its undo point once it is done"
        ),
    ))
}

/// Draws a progress bar for the running rollback, until this future is dropped.
async fn show_progress(client: &Client) -> Infallible {
    let mut bar = Progress::new(false);
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        // The rollback's own request reports any problem with the connection.
        match client.info().await.ok().and_then(|Reply { body: info, .. }| info.job) {
            Some(JobProgress { done, total: total @ Some(_), .. }) => {
                bar.count("rollback", done, total);
            }
            _ => bar.wait("preparing the rollback"),
        }
    }
}

/// Pages through the differences from an earlier state. All pages compare the same two revisions.
struct DiffPages<'a> {
    client: &'a Client,
    /// The request for the next page; `None` after the last one.
    request: Option<DiffRequest>,
    counts: DiffCounts,
    point_revision: i64,
    current_revision: i64,
}

impl<'a> DiffPages<'a> {
    fn new(client: &'a Client, request: DiffRequest) -> Self {
        Self {
            client,
            request: Some(request),
            counts: DiffCounts::default(),
            point_revision: 0,
            current_revision: 0,
        }
    }

    async fn next(&mut self) -> Result<Option<DiffPage>, Failure> {
        let Some(request) = self.request.take() else { return Ok(None) };
        let mut page = self.client.diff(request.clone()).await?.body;

        self.counts = self.counts.plus(page.counts);
        self.point_revision = page.from;
        self.current_revision = page.to;
        self.request = page.next.take().map(|next| request.page(next));
        Ok(Some(page))
    }
}

/// The purpose of a preview.
#[derive(Clone, Copy, PartialEq)]
enum Preview {
    /// List every key.
    DryRun,
    /// Show what fits on a screen, before asking for confirmation.
    Prompt,
}

/// Shows what a rollback would change and keep, and returns the number of keys that it would
/// change. All changes are shown in the rollback's direction, from the current state to the target.
async fn preview(
    client: &Client,
    target: &Target,
    prefix: &Bytes,
    secrets: SecretRollback,
    purpose: Preview,
    output: &mut Output,
) -> Result<u64, Failure> {
    let is_dry_run = purpose == Preview::DryRun;
    if is_dry_run && let Some(point) = target.point_name() {
        let prefix = Some(prefix.clone()).filter(|prefix| !prefix.is_empty());
        client.check_rollback(point, prefix, secrets).await?;
    } else if is_dry_run {
        output.advise("without a rollback point, a dry run does not check limits or permissions");
    }

    let range = KeyRange::prefix(prefix.clone());
    let request = DiffRequest::new(target.moment(), Moment::Now).range(range).for_rollback(true);
    let mut pages = DiffPages::new(client, request);
    let max_listed = if is_dry_run { u64::MAX } else { MAX_PROMPT_KEYS };
    let mut listed = 0;
    let mut hidden = 0;
    let mut authors = RevertedAuthors::default();

    while let Some(page) = pages.next().await? {
        for difference in &page.changes {
            // The rollback leaves this secret unchanged, but the cluster has counted it.
            if secrets.keeps(&difference.key) {
                subtract_from_counts(&mut pages.counts, difference);
                continue;
            }

            authors.add(difference);
            if !output.json() && is_index_key(&difference.key) {
                hidden += 1;
                continue;
            }

            listed += 1;
            if listed <= max_listed {
                output.print(
                    || difference_json(difference),
                    || difference_text(difference, purpose),
                )?;
            }
        }

        if is_dry_run {
            for kept in &page.kept {
                output.print(|| kept_json(kept), || kept_text(kept))?;
            }
        }
    }

    let omitted = if listed > max_listed {
        "… and more; --dry-run lists all keys\n".to_owned()
    } else {
        hidden_note(hidden)
    };
    let by_author: String =
        authors.lines().iter().map(|line| format!("would revert {line}\n")).collect();
    let ending = if is_dry_run { "; nothing was changed" } else { "" };
    let from = pages.current_revision;
    let to = pages.point_revision;

    // The diff goes from the target to now, so a rollback deletes what was created, and vice versa.
    let DiffCounts { created, changed, deleted, kept, .. } = pages.counts;
    let mut counts = pages.counts;
    counts.created = deleted;
    counts.deleted = created;

    output.print(
        || PreviewJson { counts, from, to },
        || {
            omitted
                + &by_author
                + &kept_summary("would keep", kept)
                + &format!(
                    "would create {deleted}, change {changed} and delete {created} to return to \
                     revision {to}{ending}\n"
                )
        },
    )?;
    Ok(created + changed + deleted)
}

/// Removes one difference from the counts that the cluster has reported.
fn subtract_from_counts(counts: &mut DiffCounts, difference: &KeyChange) {
    match (&difference.old, &difference.new) {
        (None, _) => counts.created -= 1,
        (_, None) => counts.deleted -= 1,
        _ => counts.changed -= 1,
    }
}

#[derive(Serialize)]
struct PreviewJson {
    #[serde(flatten)]
    counts: DiffCounts,
    from: i64,
    to: i64,
}

/// Describes how a rollback would change the key.
fn change(difference: &KeyChange) -> &'static str {
    match (&difference.new, &difference.old) {
        (None, _) => "created",
        (_, None) => "deleted",
        _ => "changed",
    }
}

#[derive(Serialize)]
struct DifferenceJson {
    change: &'static str,
    #[serde(flatten)]
    key: BytesField,
    #[serde(flatten)]
    old: Option<BytesField>,
    #[serde(skip_serializing_if = "Option::is_none")]
    old_revision: Option<i64>,
    #[serde(flatten)]
    new: Option<BytesField>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_revision: Option<i64>,
}

fn difference_json(difference: &KeyChange) -> DifferenceJson {
    let side = |name, kv: &Option<KeyValue>| {
        kv.as_ref().map(|kv| (json::bytes(name, &kv.value), kv.mod_revision)).unzip()
    };
    let (old, old_revision) = side("old", &difference.new);
    let (new, new_revision) = side("new", &difference.old);
    let key = json::bytes("key", &difference.key);
    DifferenceJson { change: change(difference), key, old, old_revision, new, new_revision }
}

fn difference_text(difference: &KeyChange, purpose: Preview) -> String {
    let value = |kv: &Option<KeyValue>| {
        let text = kv.as_ref().map(|kv| escape(&shown_value(kv))).unwrap_or_default();
        match text.char_indices().nth(MAX_PROMPT_VALUE_CHARS) {
            Some((end, _)) if purpose == Preview::Prompt => format!("{}…", &text[..end]),
            _ => text,
        }
    };

    let old = value(&difference.new);
    let new = value(&difference.old);
    let key = escape(&difference.key);
    match change(difference) {
        "created" => format!("+ {key}\t{new}\n"),
        "deleted" => format!("- {key}\t{old}\n"),
        _ => format!("~ {key}\t{old} -> {new}\n"),
    }
}

/// The rollback point with this name.
async fn find(client: &Client, name: &str) -> Result<RollbackPoint, Failure> {
    let list = client.points().await?.body;
    list.points.into_iter().find(|point| point.name == name).ok_or_else(|| unknown_point(name))
}

/// The options that select `prefix` in a command for the user to copy, with a space before them.
fn prefix_option(prefix: &[u8]) -> String {
    // Without `=`, a prefix that begins with a dash would be read as an option.
    let separator = if prefix.starts_with(b"-") { '=' } else { ' ' };
    match std::str::from_utf8(prefix) {
        Ok(text) if !text.contains(char::is_control) => {
            format!(" --prefix{separator}{}", shell_word(text))
        }
        _ => format!(" --escaped --prefix{separator}{}", shell_word(&escape(prefix))),
    }
}

fn origin(point: &RollbackPoint) -> String {
    match &point.origin {
        PointOrigin::Request => point.author.clone(),
        PointOrigin::Schedule { name } => format!("schedule {name}"),
        PointOrigin::Rollback { to, prefix, .. } if !prefix.is_empty() => {
            format!(
                "{}, before a rollback to {to}; has only the prefix {}",
                point.author,
                escape(prefix)
            )
        }
        PointOrigin::Rollback { to, .. } => format!("{}, before a rollback to {to}", point.author),
    }
}

#[derive(Serialize)]
struct PointListJson<'a> {
    points: Vec<PointJson<'a>>,
    schedules: Vec<ScheduleJson<'a>>,
}

#[derive(Serialize)]
struct PointJson<'a> {
    name: &'a str,
    revision: i64,
    created: i64,
    expires: Option<i64>,
    author: &'a str,
    comment: &'a str,
    schedule: Option<&'a String>,
    rollback_to: Option<&'a String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    changed_since: Option<DiffCounts>,
}

fn point_json(point: &RollbackPoint) -> PointJson<'_> {
    let (schedule, rollback_to) = match &point.origin {
        PointOrigin::Request => (None, None),
        PointOrigin::Schedule { name } => (Some(name), None),
        PointOrigin::Rollback { to, .. } => (None, Some(to)),
    };
    let RollbackPoint { ref name, revision, ref author, ref comment, .. } = *point;
    let created = to_seconds(point.created);
    let expires = point.expires.map(to_seconds);
    PointJson {
        name,
        revision,
        created,
        expires,
        author,
        comment,
        schedule,
        rollback_to,
        changed_since: None,
    }
}

#[derive(Serialize)]
struct ScheduleJson<'a> {
    name: &'a str,
    every: u64,
    keep: u32,
    last: Option<i64>,
}

fn schedule_json(status: &ScheduleStatus) -> ScheduleJson<'_> {
    let PointSchedule { ref name, every, keep } = status.schedule;
    ScheduleJson { name, every: every.as_secs(), keep, last: status.last.map(to_seconds) }
}

fn points_text(points: &[RollbackPoint], now: SystemTime) -> Text {
    let row = |point: &RollbackPoint| {
        [
            point.name.clone(),
            point.revision.to_string(),
            relative_time(point.created, now),
            relative_time(point.expires, now),
            origin(point),
            point.comment.clone(),
        ]
    };
    table(["NAME", "REVISION", "CREATED", "EXPIRES", "BY", "COMMENT"], points.iter().map(row))
}

fn schedules_text(schedules: &[ScheduleStatus], now: SystemTime) -> Text {
    if schedules.is_empty() {
        return Text::default();
    }
    let row = |status: &ScheduleStatus| {
        [
            status.schedule.name.clone(),
            exact(status.schedule.every),
            status.schedule.keep.to_string(),
            status.last.map_or("-".to_owned(), |last| relative_time(last, now)),
        ]
    };
    Text::from("\n".to_owned())
        + table(["SCHEDULE", "EVERY", "KEEP", "LAST"], schedules.iter().map(row))
}

fn point_text(point: &RollbackPoint, counts: &DiffCounts, now: SystemTime) -> Text {
    let DiffCounts { created, changed, deleted, .. } = counts;
    fields([
        ("name", point.name.clone()),
        ("revision", point.revision.to_string()),
        ("created", both_times(point.created, now)),
        ("expires", both_times(point.expires, now)),
        ("by", text_or(&origin(point), "-")),
        ("comment", text_or(&point.comment, "-")),
        ("since", format!("{created} created, {changed} changed, {deleted} deleted")),
        ("a rollback keeps", text_or(&counts.kept.to_string(), "-")),
    ])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::json::value as to_json;

    #[test]
    fn preview_has_the_direction_of_the_rollback() {
        let kv = |value: &'static str, mod_revision| {
            Some(KeyValue { value: value.into(), mod_revision, ..KeyValue::default() })
        };
        let difference = |old, new| KeyChange { key: "k".into(), old, new, ..Default::default() };

        for (difference, text, json) in [
            (
                difference(kv("old", 2), kv("new", 5)),
                "~ k\tnew -> old\n",
                json!({ "change": "changed", "key": "k", "old": "new", "old_revision": 5, "new": "old", "new_revision": 2 }),
            ),
            (
                difference(kv("old", 2), None),
                "+ k\told\n",
                json!({ "change": "created", "key": "k", "new": "old", "new_revision": 2 }),
            ),
            (
                difference(None, kv("new", 5)),
                "- k\tnew\n",
                json!({ "change": "deleted", "key": "k", "old": "new", "old_revision": 5 }),
            ),
        ] {
            assert_eq!(difference_text(&difference, Preview::DryRun).as_str(), text);
            assert_eq!(to_json(difference_json(&difference)), json);
        }
    }

    #[test]
    fn schedules_have_readable_times() {
        let now = SystemTime::now();
        assert_eq!(schedules_text(&[], now), Text::default());
        let schedule =
            PointSchedule { name: "hourly".into(), every: Duration::from_secs(3600), keep: 24 };
        let status = ScheduleStatus { schedule, last: Some(now - Duration::from_secs(120)) };
        assert_eq!(
            schedules_text(&[status], now).render(false),
            "\nSCHEDULE  EVERY  KEEP  LAST\nhourly    1h     24    2 minutes ago\n"
        );
    }

    #[test]
    fn a_printed_prefix_can_be_pasted_into_a_shell() {
        assert_eq!(prefix_option(b"app/"), " --prefix app/");
        assert_eq!(prefix_option(b"-a\xfe"), r" --escaped --prefix='-a\xfe'");
    }
}
