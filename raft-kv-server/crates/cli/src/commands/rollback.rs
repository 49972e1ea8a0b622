//! `rollback-point` and `rollback`: named revisions, and the return to one. The preview of a rollback
//! comes from the cluster, like the rollback itself.

use std::ffi::OsString;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv::unix_time::to_seconds;
use raft_kv::{
    Client, DiffCounts, KeyDifference, KeyValue, NewPoint, PointDiffRequest, PointOrigin, PointSchedule,
    RollbackPoint, ScheduleStatus,
};
use serde_json::{Map, Value, json};

use crate::args::{RollbackArgs, RollbackPointArgs, RollbackPointCommand};
use crate::bytes_arg::escape;
use crate::connect::connect;
use crate::failure::{Failure, Kind};
use crate::output::printed_commands::shell_word;
use crate::output::progress::{Measure, Progress};
use crate::output::text::{Text, exact, fields, relative_time, table, timestamp};
use crate::output::{Output, put_bytes};

/// Schedules whose names imply their interval.
const NAMED_INTERVALS: [(&str, Duration); 3] = [
    ("hourly", Duration::from_secs(3600)),
    ("daily", Duration::from_secs(24 * 3600)),
    ("weekly", Duration::from_secs(7 * 24 * 3600)),
];

pub async fn points(args: &RollbackPointArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let now = SystemTime::now();
    match &args.command {
        RollbackPointCommand::Create { name, rev, expires, comment } => {
            let expires = expires.map(time_from_now);
            let new = NewPoint::default().at(*rev).expires(expires).comment(comment);
            let (_, point) = client.point_create(name, new).await?;
            output.print(
                || point_json(&point),
                || format!("created rollback point {} at revision {}\n", point.name, point.revision),
            )
        }
        RollbackPointCommand::Ls => {
            let list = client.points().await?.1;
            output.print(
                || {
                    let points: Vec<Value> = list.points.iter().map(point_json).collect();
                    let schedules: Vec<Value> = list.schedules.iter().map(schedule_json).collect();
                    json!({ "points": points, "schedules": schedules })
                },
                || points_text(&list.points, now) + schedules_text(&list.schedules, now),
            )
        }
        RollbackPointCommand::Show { name } => {
            let point = find(&client, name).await?;
            let mut pages = DiffPages::new(&client, name, None, true);
            while pages.next().await?.is_some() {}
            let mut value = point_json(&point);
            value["changed_since"] = counts_json(&pages.counts);
            output.print(|| value, || point_text(&point, &pages.counts, now))
        }
        RollbackPointCommand::Rm { name } => {
            let (_, point) = client.point_remove(name).await?;
            output.print(
                || json!({ "name": point.name, "removed": true }),
                || format!("rollback point {} removed\n", point.name),
            )
        }
        RollbackPointCommand::Schedule { name, every, keep } => {
            let named = NAMED_INTERVALS.iter().find(|(known, _)| known == name).map(|(_, every)| *every);
            let Some(every) = every.or(named) else {
                return Err(Failure::usage(format!(
                    "the schedule {name:?} has no interval; set --every, as in `--every 6h`, or name it \
                     hourly, daily or weekly"
                )));
            };
            client.point_schedule(PointSchedule { name: name.clone(), every, keep: *keep }).await?;
            output.print(
                || json!({ "name": name, "every": every.as_secs(), "keep": keep }),
                || {
                    let every = exact(every);
                    format!("schedule {name} creates a rollback point every {every} and keeps {keep}\n")
                },
            )
        }
        RollbackPointCommand::Unschedule { name } => {
            client.point_unschedule(name).await?;
            output.print(
                || json!({ "name": name, "ended": true }),
                || format!("schedule {name} removed; its rollback points stay\n"),
            )
        }
    }
}

fn time_from_now(time: Duration) -> SystemTime {
    SystemTime::now() + time.min(Duration::from_secs(i64::MAX as u64 / 10_000))
}

pub async fn run(args: &RollbackArgs, output: &mut Output) -> Result<(), Failure> {
    let parse = |word: &OsString| args.encoding.parse("PREFIX", word).map_err(Failure::usage);
    let prefix = args.prefix.as_ref().map(parse).transpose()?.filter(|prefix| !prefix.is_empty());
    let client = connect(&args.connect).await?;
    if args.dry_run {
        return preview(&client, &args.point, prefix, output).await;
    }
    let client = args.reason.of(client);
    let rollback = client.rollback(&args.point, prefix);
    let (_, done) = Progress::new(output.json()).during("rollback", Measure::Time, rollback).await?;
    output.print(
        || {
            json!({ "point": args.point, "to": done.to, "revision": done.revision, "compared": done.compared,
                    "events": done.events, "undo": done.undo })
        },
        || match &done.undo {
            Some(undo) => format!(
                "rolled back {} keys to revision {}, as revision {}; undo with `raft-kv rollback {}`\n",
                done.events,
                done.to,
                done.revision,
                shell_word(undo)
            ),
            None => format!("no difference to revision {}; nothing was changed\n", done.to),
        },
    )
}

/// The differences to a rollback point, page by page. All pages compare with the same revision.
struct DiffPages<'a> {
    client: &'a Client,
    /// The request for the next page; `None` after the last one.
    request: Option<PointDiffRequest>,
    counts: DiffCounts,
    /// The first and the last revision of the comparison.
    revisions: (i64, i64),
}

impl<'a> DiffPages<'a> {
    fn new(client: &'a Client, point: &str, prefix: Option<Bytes>, count_only: bool) -> Self {
        let request = PointDiffRequest::new(point).prefix(prefix).count_only(count_only);
        Self { client, request: Some(request), counts: DiffCounts::default(), revisions: (0, 0) }
    }

    async fn next(&mut self) -> Result<Option<Vec<KeyDifference>>, Failure> {
        let Some(request) = self.request.take() else { return Ok(None) };
        let (_, page) = self.client.point_diff(request.clone()).await?;
        self.counts = self.counts.plus(page.counts);
        self.revisions = (page.from, page.to);
        self.request = page.next.map(|after| request.after(after).revision(page.to));
        Ok(Some(page.differences))
    }
}

/// Shows what a rollback would change. All changes have its direction, from now to the rollback point.
async fn preview(
    client: &Client,
    point: &str,
    prefix: Option<Bytes>,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut pages = DiffPages::new(client, point, prefix, false);
    while let Some(differences) = pages.next().await? {
        for difference in &differences {
            output.print(|| difference_json(difference), || difference_text(difference))?;
        }
    }
    let (to, from) = pages.revisions;
    let DiffCounts { created, changed, deleted, compared } = pages.counts;
    output.print(
        || {
            json!({ "created": deleted, "changed": changed, "deleted": created, "compared": compared,
                    "from": from, "to": to })
        },
        || {
            format!(
                "would create {deleted}, change {changed} and delete {created} to return to revision {to}; \
                 nothing was changed\n"
            )
        },
    )
}

fn counts_json(counts: &DiffCounts) -> Value {
    json!({ "created": counts.created, "changed": counts.changed, "deleted": counts.deleted,
            "compared": counts.compared })
}

/// What a rollback would do with the key.
fn change(difference: &KeyDifference) -> &'static str {
    match (&difference.now, &difference.then) {
        (None, _) => "created",
        (_, None) => "deleted",
        _ => "changed",
    }
}

fn difference_json(difference: &KeyDifference) -> Value {
    let mut object = Map::new();
    object.insert("change".into(), change(difference).into());
    put_bytes(&mut object, "key", &difference.key);
    for (name, kv) in [("old", &difference.now), ("new", &difference.then)] {
        if let Some(kv) = kv {
            put_bytes(&mut object, name, &kv.value);
            object.insert(format!("{name}_revision"), kv.mod_revision.into());
        }
    }
    object.into()
}

fn difference_text(difference: &KeyDifference) -> String {
    let value = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| escape(&kv.value)).unwrap_or_default();
    let (old, new) = (value(&difference.now), value(&difference.then));
    let key = escape(&difference.key);
    match change(difference) {
        "created" => format!("+ {key}\t{new}\n"),
        "deleted" => format!("- {key}\t{old}\n"),
        _ => format!("~ {key}\t{old} -> {new}\n"),
    }
}

/// The rollback point with this name.
pub async fn find(client: &Client, name: &str) -> Result<RollbackPoint, Failure> {
    let list = client.points().await?.1;
    list.points.into_iter().find(|point| point.name == name).ok_or_else(|| {
        let why = format!("no rollback point has the name {name:?}; `raft-kv rollback-point ls` lists them");
        Failure::new(Kind::NotFound, why)
    })
}

fn origin(point: &RollbackPoint) -> String {
    match &point.origin {
        PointOrigin::Request => point.author.clone(),
        PointOrigin::Schedule { name } => format!("schedule {name}"),
        PointOrigin::Rollback { to, .. } => format!("{}, before a rollback to {to}", point.author),
    }
}

fn point_json(point: &RollbackPoint) -> Value {
    let (schedule, rollback_to) = match &point.origin {
        PointOrigin::Request => (None, None),
        PointOrigin::Schedule { name } => (Some(name), None),
        PointOrigin::Rollback { to, .. } => (None, Some(to)),
    };
    json!({
        "name": point.name, "revision": point.revision, "created": to_seconds(point.created),
        "expires": point.expires.map(to_seconds), "author": point.author, "comment": point.comment,
        "schedule": schedule, "rollback_to": rollback_to,
    })
}

fn schedule_json(status: &ScheduleStatus) -> Value {
    json!({
        "name": status.schedule.name, "every": status.schedule.every.as_secs(), "keep": status.schedule.keep,
        "last": status.last.map(to_seconds),
    })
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
    Text::from("\n".to_owned()) + table(["SCHEDULE", "EVERY", "KEEP", "LAST"], schedules.iter().map(row))
}

fn point_text(point: &RollbackPoint, counts: &DiffCounts, now: SystemTime) -> Text {
    let or = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
    let both = |at: SystemTime| format!("{} ({})", timestamp(at), relative_time(at, now));
    fields([
        ("name", point.name.clone()),
        ("revision", point.revision.to_string()),
        ("created", both(point.created)),
        ("expires", point.expires.map_or("never".to_owned(), both)),
        ("by", or(&origin(point))),
        ("comment", or(&point.comment)),
        (
            "since",
            format!("{} created, {} changed, {} deleted", counts.created, counts.changed, counts.deleted),
        ),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_has_the_direction_of_the_rollback() {
        let kv = |value: &'static str, mod_revision| {
            Some(KeyValue { value: value.into(), mod_revision, ..KeyValue::default() })
        };
        let difference = |then, now| KeyDifference { key: "k".into(), then, now };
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
            assert_eq!((difference_text(&difference).as_str(), difference_json(&difference)), (text, json));
        }
    }

    #[test]
    fn schedules_have_readable_times() {
        let now = SystemTime::now();
        assert_eq!(schedules_text(&[], now), Text::default());
        let mut status = ScheduleStatus::default();
        status.schedule = PointSchedule { name: "hourly".into(), every: Duration::from_secs(3600), keep: 24 };
        status.last = Some(now - Duration::from_secs(120));
        assert_eq!(
            schedules_text(&[status], now).render(false),
            "\nSCHEDULE  EVERY  KEEP  LAST\nhourly    1h     24    2 minutes ago\n"
        );
    }
}
