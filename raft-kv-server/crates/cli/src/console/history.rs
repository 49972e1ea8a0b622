//! The *History* page: the timeline of changes, the details of one revision, and the forms that
//! revert either that revision or everything since. Both forms show a preview first.

use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as PAGE_ENCODING;
use bytes::Bytes;
use maud::{Markup, html};
use raft_kv::history::KeptCounts;
use raft_kv::history::{
    DiffRequest, HistoryPage, HistoryRequest, Moment, SecretRollback, UndoRequest,
};
use raft_kv::serving::limits::ORCHESTRATION_PREFIX;
use raft_kv::{KeyRange, Reply, Revision};

use super::changes::{Authors, MAX_CHANGES, author, differences, summary};
use super::context::{Console, Fields, Shared};
use super::html::{HISTORY, hidden, input, link, text, time};
use crate::args::parse_past;
use crate::commands::rollback_target::{RevertedAuthors, Target};
use crate::failure::Failure;
use crate::output::state_keys::is_hidden;
use crate::output::text::count;

/// The maximum number of requests that the console sends to build one page. Each request examines
/// up to 10,000 changes.
const MAX_REQUESTS: usize = 30;
/// The maximum number of keys that the timeline lists for one revision.
const KEYS_PER_REVISION: usize = 5;

/// The keys that a page covers: a single key, the keys with a prefix, or all keys.
struct Scope<'a> {
    key: &'a str,
    prefix: &'a str,
    range: KeyRange,
}

impl<'a> Scope<'a> {
    fn of(fields: &'a Fields) -> Result<Self, Failure> {
        let range = match fields.bytes("key")? {
            key if key.is_empty() => KeyRange::prefix(fields.bytes("prefix")?),
            key => KeyRange::key(key),
        };
        Ok(Self { key: fields.text("key"), prefix: fields.text("prefix"), range })
    }

    /// Returns the URL of `page` for `revision`, limited to the same keys.
    fn link(&self, page: &str, revision: Revision) -> String {
        link(
            page,
            &[("revision", &revision.to_string()), ("key", self.key), ("prefix", self.prefix)],
        )
    }

    fn name(&self) -> Markup {
        html! {
            @if !self.key.is_empty() { "the key " span.key { (self.key) } }
            @else if !self.prefix.is_empty() { "keys that start with " span.key { (self.prefix) } }
            @else { "all keys" }
        }
    }
}

/// Reads the history until it has `MAX_CHANGES` changes or `is_complete` returns true, and merges
/// the responses into one page.
async fn read(
    console: &Console,
    request: HistoryRequest,
    is_complete: impl Fn(&HistoryPage) -> bool,
) -> Result<HistoryPage, Failure> {
    let mut all = console.client.history(request.clone().limit(MAX_CHANGES as u64)).await?.body;

    for _ in 1..MAX_REQUESTS {
        let is_enough = all.changes.len() >= MAX_CHANGES || is_complete(&all);
        if is_enough {
            break;
        }
        let Some(next) = all.next.clone() else { break };

        let limit = (MAX_CHANGES - all.changes.len()) as u64;
        let page = console.client.history(request.clone().limit(limit).page(next)).await?.body;
        all.changes.extend(page.changes);
        all.next = page.next;
    }

    Ok(all)
}

pub async fn timeline(console: Shared, fields: Fields) -> Response {
    console.page_with_form(HISTORY, filter_form(&fields), timeline_content(&console, &fields).await)
}

fn filter_form(fields: &Fields) -> Markup {
    let field = |label, name, placeholder| input(label, name, fields.text(name), placeholder);
    html! {
        form.bar {
            @if fields.text("key").is_empty() { (field("Prefix", "prefix", "all keys")) } @else { (field("Key", "key", "")) }
            (field("Author", "by", "anyone"))
            (field("Since", "since", "2h, 2026-11-22T10:00Z"))
            button { "Filter" }
        }
    }
}

async fn timeline_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let scope = Scope::of(fields)?;
    let by = fields.text("by");
    let since = fields.text("since");
    let after = Some(since)
        .filter(|since| !since.is_empty())
        .map(parse_past)
        .transpose()
        .map_err(Failure::usage)?;
    let start =
        PAGE_ENCODING.decode(fields.text("page")).map_err(|_| Failure::usage("invalid page"))?;
    let start = Some(Bytes::from(start)).filter(|start| !start.is_empty());

    let without_tasks = scope.key.is_empty() && scope.prefix.is_empty();
    let request = HistoryRequest::new(scope.range.clone())
        .by(by)
        .since(after)
        .page(start)
        .without_tasks(without_tasks);
    let range = request.range.clone();
    let page = read(console, request, |page| page.changes.len() >= MAX_CHANGES / 5).await?;

    let older = page.next.map(|next| {
        let next = PAGE_ENCODING.encode(next);
        link(
            "history",
            &[
                ("key", scope.key),
                ("prefix", scope.prefix),
                ("by", by),
                ("since", since),
                ("page", &next),
            ],
        )
    });

    Ok(html! {
        h1 { "History of " (scope.name()) }
        (filter_form(fields))
        @if without_tasks {
            p.dim { "Without the changes of " a href=(link("history", &[("prefix", ORCHESTRATION_PREFIX)])) { "tasks and workers" } "." }
        }
        ol.timeline {
            @for changes in page.changes.chunk_by(|one, next| one.revision == next.revision) {
                li {
                    p { a href=(scope.link("change", changes[0].revision)) { "Revision " (changes[0].revision) } ", " (author(changes[0].by.as_ref())) }
                    @let visible: Vec<_> = changes.iter().filter(|change| !is_hidden(&change.key, &range)).collect();
                    @for change in visible.iter().take(KEYS_PER_REVISION) { p { (summary(change)) } }
                    @if visible.len() > KEYS_PER_REVISION { p.dim { "and more keys" } }
                }
            }
        }
        @if let Some(older) = older {
            p { a href=(older) { "Older changes" } }
        } @else if page.compacted > 0 {
            p.dim { "The history up to revision " (page.compacted) " was compacted." }
        } @else if page.changes.is_empty() {
            p.dim { "No changes." }
        }
    })
}

pub async fn change(console: Shared, fields: Fields) -> Response {
    console.page(HISTORY, change_content(&console, &fields).await)
}

async fn change_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let scope = Scope::of(fields)?;
    let revision = fields.revision("revision")?;

    let has_ended =
        |page: &HistoryPage| page.changes.last().is_some_and(|last| last.revision != revision);
    let mut page =
        read(console, HistoryRequest::new(scope.range.clone()).revision(revision), has_ended)
            .await?;
    page.changes.retain(|change| change.revision == revision);

    let Some(first) = page.changes.first() else {
        let why =
            if revision <= page.compacted { "was compacted" } else { "did not change these keys" };
        return Err(Failure::not_found(format!("revision {revision} {why}")));
    };

    Ok(html! {
        h1 { "Revision " (revision) }
        p { (author(first.by.as_ref())) }
        @if !console.read_only && !first.compacted {
            p.bar {
                @if !first.key.starts_with(ORCHESTRATION_PREFIX.as_bytes()) {
                    a.button href=(scope.link("undo", revision)) { "Undo this change" }
                }
                a.button href=(scope.link("rollback", revision)) { "Roll back from here" }
            }
        }
        h2 { "Changes of " (scope.name()) }
        (differences(&page.changes, 0, Authors::Omitted))
        @if page.changes.len() == MAX_CHANGES && page.next.is_some() { p.dim { "Only the first " (MAX_CHANGES) " keys are shown." } }
    })
}

pub async fn preview_undo(console: Shared, fields: Fields) -> Response {
    console.page(HISTORY, undo_content(&console, &fields).await)
}

async fn undo_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let scope = Scope::of(fields)?;
    let revision = fields.revision("revision")?;
    let preview = console
        .client
        .preview_undo(UndoRequest::new(revision).range(scope.range.clone()))
        .await?
        .body;

    let has_conflicts = preview.conflicting_keys > 0;
    Ok(html! {
        h1 { "Undo revision " (revision) }
        @if has_conflicts {
            p.notice.unsettled { (count(preview.conflicting_keys, "key")) " changed again. The undo overwrites these changes:" }
            (differences(&preview.conflicts, preview.conflicting_keys, Authors::Shown))
        }
        (kept_notice(preview.kept_keys))
        @if preview.keys == 0 {
            p { "The keys are already as before this revision." }
        } @else {
            h2 { "This changes " (count(preview.keys, "key")) }
            form.bar method="post" action="undo" {
                (hidden("revision", revision)) (hidden("key", scope.key)) (hidden("prefix", scope.prefix))
                (hidden("seen", preview.revision))
                (input("Reason", "reason", &format!("undo of revision {revision}"), ""))
                button.danger[has_conflicts].primary[!has_conflicts] { @if has_conflicts { "Overwrite and undo" } @else { "Undo" } }
            }
            (differences(&preview.changes, preview.keys, Authors::Omitted))
        }
    })
}

fn kept_notice(kept: KeptCounts) -> Markup {
    html! { @if kept.total() > 0 { p.notice { "These stay as they are: " (kept) "." } } }
}

pub async fn undo(console: Shared, body: Bytes) -> Response {
    let form = Fields::parse(&body);
    let undone = async {
        let scope = Scope::of(&form)?;
        let request = UndoRequest::new(form.revision("revision")?).range(scope.range.clone());

        let client = console.client.clone().with_reason(form.text("reason"));
        let Reply { header, body: keys } =
            client.undo(request.clone().overwrite_until(form.revision("seen")?)).await?;
        Ok(if keys > 0 {
            scope.link("change", header.revision)
        } else {
            scope.link("undo", request.revision)
        })
    };
    console.next_page(HISTORY, undone.await)
}

pub async fn rollback_preview(console: Shared, fields: Fields) -> Response {
    console.page(HISTORY, rollback_content(&console, &fields).await)
}

async fn rollback_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    // A rollback always applies to a prefix, so a single key is widened to all keys that start with
    // it.
    let prefix = if fields.text("key").is_empty() { "prefix" } else { "key" };
    let scope = Scope {
        key: "",
        prefix: fields.text(prefix),
        range: KeyRange::prefix(fields.bytes(prefix)?),
    };
    let revision = fields.revision("revision")?;
    let request = DiffRequest::new(Moment::Now, Moment::Revision(revision.saturating_sub(1)))
        .range(scope.range.clone())
        .for_rollback(true);

    let mut changes = Vec::new();
    let mut keys = 0;
    let mut next = None;
    let mut seen = 0;
    let mut kept = KeptCounts::default();
    let mut authors = RevertedAuthors::default();
    for _ in 0..MAX_REQUESTS {
        let page = console.client.diff(request.clone().page(next)).await?.body;
        keys += page.changes.len() as u64;
        kept = kept.plus(page.counts.kept);
        page.changes.iter().for_each(|change| authors.add(change));
        changes.extend(page.changes.into_iter().take(MAX_CHANGES - changes.len()));
        next = page.next;
        seen = page.from;
        if next.is_none() {
            break;
        }
    }
    changes.sort_by(|one, other| one.key.cmp(&other.key));

    let mut points = console.client.points().await?.body.points;
    points.retain(|point| point.revision == revision.saturating_sub(1));

    let is_changing = !fields.text("changing").is_empty();
    Ok(html! {
        h1 { "Roll back " (scope.name()) }
        @for point in &points {
            p { "The target is the rollback point " strong { (text(&point.name)) } ", created " (time(point.created)) "." }
        }
        p { "This reverts revision " (revision) " and all later changes to these keys." }
        (kept_notice(kept))
        @if is_changing {
            p.notice.unsettled {
                "These keys changed after the last preview, so nothing was rolled back. If you \
                 confirm again, changes after this preview are reverted, too."
            }
        }
        // Both buttons share one form, so that the confirmation can detect a prefix that was edited
        // but not previewed.
        form action="rollback" {
            (hidden("revision", revision)) (hidden("previewed", scope.prefix))
            @if !is_changing { (hidden("seen", seen)) }
            .bar { (input("Prefix", "prefix", scope.prefix, "all keys")) button { "Preview" } }
            @if keys == 0 && next.is_none() {
                p { "There is nothing to roll back." }
            } @else {
                h2 { "This changes " @if next.is_some() { "at least " } (count(keys, "key")) }
                ul { @for line in authors.lines() { li { (line) } } }
                @if next.is_some() {
                    p { "The remaining keys may have other authors. To see all of them, run " code { "raft-kv rollback to" } " with " code { "--dry-run" } "." }
                }
                .bar {
                    (input("Reason", "reason", &format!("rollback from revision {revision}"), ""))
                    button.danger formmethod="post" { "Roll back " (scope.name()) }
                }
            }
        }
        (differences(&changes, keys, Authors::Shown))
    })
}

/// Returns whether the keys may have changed since revision `seen`. A `seen` of 0 skips the check.
async fn has_changed(
    console: &Console,
    scope: &Scope<'_>,
    seen: Revision,
) -> Result<bool, Failure> {
    if seen == 0 {
        return Ok(false);
    }

    let request = DiffRequest::new(Moment::Revision(seen), Moment::Now).range(scope.range.clone());
    let request = request.for_rollback(true).limit(1);
    let page = console.client.diff(request).await?.body;
    Ok(!page.changes.is_empty() || page.next.is_some())
}

pub async fn rollback(console: Shared, body: Bytes) -> Response {
    let form = Fields::parse(&body);
    let rolled_back = async {
        let scope = Scope::of(&form)?;
        let revision = form.revision("revision")?;
        // Show a new preview instead of rolling back something that the user has not seen.
        if scope.prefix != form.text("previewed") {
            return Ok(scope.link("rollback", revision));
        }
        if has_changed(&console, &scope, form.revision("seen")?).await? {
            return Ok(scope.link("rollback", revision) + "&changing=1");
        }

        let prefix = form.bytes("prefix")?;
        let client = console.client.clone().with_reason(form.text("reason"));

        let points = client.points().await?.body.points;
        let target = Target::at(points, revision.saturating_sub(1), &prefix);
        let result = target.roll_back(&client, &prefix, SecretRollback::Check).await?;
        Ok(if result.events > 0 {
            scope.link("change", result.revision)
        } else {
            scope.link("rollback", revision)
        })
    };
    console.next_page(HISTORY, rolled_back.await)
}
