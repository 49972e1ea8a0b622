//! `rollback point` and `rollback`: named revisions, and the return to one. The preview of a
//! rollback comes from the cluster, like the rollback itself.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv::history::{
    DiffCounts, DiffPage, DiffRequest, KeyChange, NewPoint, PointOrigin, PointSchedule,
    RollbackPoint, RollbackResult, ScheduleStatus, SecretRollback,
};
use raft_kv::unix_time::to_seconds;
use raft_kv::{Client, KeyRange, KeyValue};
use serde::Serialize;

use super::moment::given_revision;
use crate::args::{RollbackArgs, RollbackCommand, RollbackPointCommand, RollbackToArgs};
use crate::bytes_arg::escape;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::{self, BytesField, Summary};
use crate::output::kept_keys::{kept_json, kept_summary, kept_text};
use crate::output::printed_commands::shell_word;
use crate::output::progress::{Measure, Progress};
use crate::output::state_keys::{hidden_note, shown_value};
use crate::output::text::{Text, both_times, count, exact, fields, relative_time, table, text_or};
use raft_kv::orchestration::is_index_key;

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
    let (_, point) = client.point_create(name, new).await?;
    output.print(
        || point_json(&point),
        || format!("created rollback point {} at revision {}\n", point.name, point.revision),
    )
}

async fn list_points(client: &Client, output: &mut Output) -> Result<(), Failure> {
    let now = SystemTime::now();
    let (_, list) = client.points().await?;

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
    let count_only = true;
    let mut pages = DiffPages::new(client, name, None, count_only);
    while pages.next().await?.is_some() {}

    let value = PointJson { changed_since: Some(pages.counts), ..point_json(&point) };
    output.print(|| value, || point_text(&point, &pages.counts, now))
}

async fn remove_point(client: &Client, name: &str, output: &mut Output) -> Result<(), Failure> {
    let (_, point) = client.point_remove(name).await?;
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

    client.point_schedule(PointSchedule { name: name.to_owned(), every, keep }).await?;
    output.print(
        || Summary::Scheduled { name, every: every.as_secs(), keep },
        || {
            let every = exact(every);
            format!("schedule {name} creates a rollback point every {every} and keeps {keep}\n")
        },
    )
}

async fn unschedule(client: &Client, name: &str, output: &mut Output) -> Result<(), Failure> {
    client.point_unschedule(name).await?;
    output.print(
        || Summary::Unscheduled { name, ended: true },
        || format!("schedule {name} removed; its rollback points stay\n"),
    )
}

fn time_from_now(time: Duration) -> SystemTime {
    SystemTime::now() + time.min(Duration::from_secs(i64::MAX as u64 / 10_000))
}

#[derive(Serialize)]
struct RollbackJson<'a> {
    point: &'a str,
    #[serde(flatten)]
    done: &'a RollbackResult,
}

async fn roll_back(
    client: Client,
    args: &RollbackToArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let prefix =
        Some(args.encoding.parse_prefix(args.prefix.as_ref())?).filter(|prefix| !prefix.is_empty());
    let secrets = match args {
        RollbackToArgs { keep_secrets: true, .. } => SecretRollback::Keep,
        RollbackToArgs { revert_secrets: true, .. } => SecretRollback::Revert,
        _ => SecretRollback::Check,
    };
    if prefix.is_none()
        && let Some(point) =
            client.points().await?.1.points.iter().find(|point| point.name == args.point)
        && !point.prefix().is_empty()
    {
        output.advise(&format!(
            "this point has only the prefix {}; other keys stay as they are",
            escape(&point.prefix())
        ));
    }
    if args.dry_run {
        client.rollback_check(&args.point, prefix.clone(), secrets).await?;
        return preview(&client, &args.point, prefix, secrets, output).await;
    }
    let scope = prefix.as_deref().map_or(String::new(), prefix_option);
    let client = args.reason.of(client);
    let rollback = client.rollback_with(&args.point, prefix, secrets);
    let (_, done) =
        Progress::new(output.json()).during("rollback", Measure::Time, rollback).await?;
    output.print(
        || RollbackJson { point: &args.point, done: &done },
        || {
            kept_summary("kept", done.kept)
                + &match &done.undo {
                    Some(undo) => format!(
                        "rolled back {} to revision {}, as revision {}; undo with `raft-kv \
                         rollback to {}{scope}`\n",
                        count(done.events, "key"),
                        done.to,
                        done.revision,
                        shell_word(undo)
                    ),
                    None => format!(
                        "nothing to roll back to revision {}; nothing was changed\n",
                        done.to
                    ),
                }
        },
    )
}

/// The differences to a rollback point, page by page. All pages compare with the same revision.
struct DiffPages<'a> {
    client: &'a Client,
    /// The request for the next page; `None` after the last one.
    request: Option<DiffRequest>,
    counts: DiffCounts,
    point_revision: i64,
    current_revision: i64,
}

impl<'a> DiffPages<'a> {
    fn new(client: &'a Client, point: &str, prefix: Option<Bytes>, count_only: bool) -> Self {
        let request = DiffRequest::since_point(point, prefix).count_only(count_only);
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
        let (_, mut page) = self.client.diff(request.clone()).await?;
        self.counts = self.counts.plus(page.counts);
        self.point_revision = page.from;
        self.current_revision = page.to;
        self.request = page.next.take().map(|next| request.page(next));
        Ok(Some(page))
    }
}

/// Shows what a rollback would change and keep. All changes have its direction, from now to the
/// rollback point.
async fn preview(
    client: &Client,
    point: &str,
    prefix: Option<Bytes>,
    secrets: SecretRollback,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut pages = DiffPages::new(client, point, prefix, false);
    let mut hidden = 0;
    while let Some(page) = pages.next().await? {
        for difference in &page.changes {
            if secrets.keeps(&difference.key) {
                match (&difference.old, &difference.new) {
                    (None, _) => pages.counts.created -= 1,
                    (_, None) => pages.counts.deleted -= 1,
                    _ => pages.counts.changed -= 1,
                }
                continue;
            }
            if !output.json() && is_index_key(&difference.key) {
                hidden += 1;
                continue;
            }
            output.print(|| difference_json(difference), || difference_text(difference))?;
        }
        for kept in &page.kept {
            output.print(|| kept_json(kept), || kept_text(kept))?;
        }
    }
    let from = pages.current_revision;
    let to = pages.point_revision;
    let DiffCounts { created, changed, deleted, kept, .. } = pages.counts;
    let mut counts = pages.counts;
    counts.created = deleted;
    counts.deleted = created;
    output.print(
        || PreviewJson { counts, from, to },
        || {
            hidden_note(hidden)
                + &kept_summary("would keep", kept)
                + &pause_warning(created + changed + deleted)
                + &format!(
                    "would create {deleted}, change {changed} and delete {created} to return to \
                 revision {to}; nothing was changed\n"
                )
        },
    )
}

/// The line that warns of a rollback of so many keys, if other clients would notice it.
fn pause_warning(keys: u64) -> String {
    if keys <= raft_kv::limits::MAX_CLIENT_CHANGED_KEYS {
        return String::new();
    }
    format!(
        "would pause all writes and linearizable reads until {keys} keys are written; leases are \
         renewed as usual. Smaller rollbacks with --prefix cause shorter pauses\n"
    )
}

#[derive(Serialize)]
struct PreviewJson {
    #[serde(flatten)]
    counts: DiffCounts,
    from: i64,
    to: i64,
}

/// What a rollback would do with the key.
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

fn difference_text(difference: &KeyChange) -> String {
    let value =
        |kv: &Option<KeyValue>| kv.as_ref().map(|kv| escape(&shown_value(kv))).unwrap_or_default();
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
    let list = client.points().await?.1;
    list.points.into_iter().find(|point| point.name == name).ok_or_else(|| {
        let why = format!(
            "no rollback point has the name {name:?}; `raft-kv rollback point ls` lists them, and \
             `raft-kv rollback point create NAME --rev REVISION` names an earlier revision"
        );
        Failure::not_found(why)
    })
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
            assert_eq!(
                (difference_text(&difference).as_str(), to_json(difference_json(&difference))),
                (text, json)
            );
        }
    }

    #[test]
    fn preview_warns_of_a_long_pause() {
        assert_eq!(pause_warning(3), "");
        assert!(pause_warning(400_000).starts_with("would pause all writes"));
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
