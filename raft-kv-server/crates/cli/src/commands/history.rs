//! `history`, `diff` and `undo`: list changes with their authors, compare states, revert a change.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::SystemTime;

use raft_kv::history::KeptCounts;
use raft_kv::history::{
    Attribution, Author, AuthorKind, DiffCounts, DiffRequest, HistoryRequest, KeyChange,
    UndoPreview, UndoRequest,
};
use raft_kv::unix_time::to_seconds;
use raft_kv::{Client, KeyRange, KeyValue, NodeId, Reply, Revision};
use serde::Serialize;

use super::moment::given_revision;
use crate::args::{DiffArgs, HistoryArgs, UndoArgs};
use crate::bytes_arg::{escape, from_hex, to_hex};
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::json::{self, BytesField, Summary};
use crate::output::kept_keys::{KeptJson, kept_json, kept_summary, kept_text};
use crate::output::prompt::confirm;
use crate::output::state_keys::{hidden_note, is_hidden};
use crate::output::text::{count, relative_time, timestamp};
use crate::output::value_diff::{ChangeKind, MAX_PARTS, Part, parts_of};
use crate::output::{Output, lease_json};
use crate::terminal_text::escape_hidden;
use raft_kv::history::Moment;

/// Differences are sorted by key in groups of this size, in bytes.
const SORT_BYTES: usize = 64 << 20;

/// The number of changes that `history` has printed, and the reason why the list ends there.
struct ListedChanges {
    count: u64,
    /// The compacted revision that the list has reached; 0 if the list ended before that.
    compacted: Revision,
    /// The value of `--page` that continues the list.
    next_page: Option<String>,
}

pub async fn history(args: &HistoryArgs, output: &mut Output) -> Result<(), Failure> {
    let range = match &args.key {
        Some(key) if !args.prefix => KeyRange::key(args.encoding.parse("KEY", key)?),
        prefix => KeyRange::prefix(args.encoding.parse_prefix(prefix.as_ref())?),
    };
    let page = args.page.as_ref().map(|page| from_hex(page.as_bytes())).transpose();
    let page = page.map_err(|why| Failure::usage(format!("--page: {why}")))?;

    let client = connect(&args.connect).await?;
    // Pass a time on as it is, because it may be earlier than the remaining history.
    let (since, after) = match &args.since {
        Some(Moment::Time { at }) => (Some(*at), None),
        other => (None, given_revision(&client, other.as_ref(), range.clone()).await?),
    };
    let newest = given_revision(&client, args.rev.as_ref(), range.clone()).await?;
    let request = HistoryRequest::new(range)
        .revision(newest.unwrap_or(0))
        .since(since)
        .by(args.by.clone().unwrap_or_default())
        .page(page);

    let listed = print_changes(&client, request, after, args.limit, output).await?;
    output.print(
        || Summary::History {
            changes: listed.count,
            compacted: listed.compacted,
            next_page: listed.next_page.as_deref(),
        },
        String::new,
    )?;
    explain_end_of_list(args, &listed, output);
    Ok(())
}

/// Prints the changes after the revision `after`, newest first. A `limit` of 0 prints all of them.
async fn print_changes(
    client: &Client,
    mut request: HistoryRequest,
    after: Option<Revision>,
    limit: u64,
    output: &mut Output,
) -> Result<ListedChanges, Failure> {
    let is_wanted = |change: &KeyChange| after.is_none_or(|after| change.revision > after);
    let mut count = 0;
    let mut last_revision = 0;

    loop {
        request.limit = limit.saturating_sub(count);
        let mut page = client.history(request.clone()).await?.body;
        if !page.changes.iter().all(is_wanted) {
            // Later pages have only older changes, so the list is complete.
            page.changes.retain(is_wanted);
            page.next = None;
            page.compacted = 0;
        }

        for change in &page.changes {
            if !output.json() && is_hidden(&change.key, &request.range) {
                continue;
            }
            let begins_revision = change.revision != last_revision;
            print_change(change, begins_revision, output)?;
            last_revision = change.revision;
            count += 1;
        }

        request.page = page.next;
        let has_reached_limit = limit > 0 && count >= limit;
        if request.page.is_none() || has_reached_limit {
            let next_page = request.page.map(|page| to_hex(&page));
            return Ok(ListedChanges { count, compacted: page.compacted, next_page });
        }
    }
}

fn print_change(
    change: &KeyChange,
    with_heading: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let text = || {
        let heading =
            if with_heading { heading(change.revision, change.by.as_ref()) } else { String::new() };
        heading + &change_text(change, "  ")
    };
    output.print(|| change_json(change), text)
}

/// Says how to see more changes, or why there are none.
fn explain_end_of_list(args: &HistoryArgs, listed: &ListedChanges, output: &Output) {
    if let Some(next) = &listed.next_page {
        output.advise(&format!("# for older changes, add --page {next}, or --limit 0 for all"));
        return;
    }

    if listed.count == 0 {
        let advice = if args.by.is_some() {
            "# no changes; --by takes a name such as `deploy`, or a complete node ID"
        } else if args.key.is_some() && !args.prefix {
            "# no changes of this key; add --prefix for keys that start with it"
        } else {
            "# no changes"
        };
        output.advise(advice);
    }

    let compacted = listed.compacted;
    if compacted > 0 {
        output.advise(&format!(
            "# the history up to revision {compacted} was compacted; `raft-kv diff POINT` still \
             shows the changes since a rollback point"
        ));
    }
}

pub async fn diff(args: &DiffArgs, output: &mut Output) -> Result<(), Failure> {
    let range = KeyRange::prefix(args.encoding.parse_prefix(args.prefix.as_ref())?);
    let mut request = DiffRequest::new(args.from.clone(), args.to.clone()).range(range);
    let client = connect(&args.connect).await?;

    let mut unsorted = Vec::new();
    let mut bytes = 0;
    let mut counts = DiffCounts::default();
    let mut hidden = 0;
    let (from, to) = loop {
        let page = client.diff(request.clone()).await?.body;

        let size =
            |kv: &Option<KeyValue>| kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
        bytes += page
            .changes
            .iter()
            .map(|change| size_of_val(change) + size(&change.old) + size(&change.new))
            .sum::<usize>();

        unsorted.extend(page.changes);
        counts = counts.plus(page.counts);
        request.page = page.next;

        if request.page.is_none() || bytes > SORT_BYTES {
            unsorted.sort_by(|one, other| one.key.cmp(&other.key));
            for change in unsorted.drain(..) {
                if !output.json() && is_hidden(&change.key, &request.range) {
                    hidden += 1;
                    continue;
                }
                output.print(
                    || change_json(&change),
                    || change_text(&change, "") + &last_change(&change),
                )?;
            }
            bytes = 0;
        }
        if request.page.is_none() {
            break (page.from, page.to);
        }
    };

    let DiffCounts { created, changed, deleted, .. } = counts;
    output.print(
        || Summary::Diff { created, changed, deleted, from, to },
        || {
            hidden_note(hidden)
                + &format!(
                    "{created} created, {changed} changed, {deleted} deleted from revision {from} \
                     to {to}\n"
                )
        },
    )
}

fn undo_request(args: &UndoArgs) -> Result<UndoRequest, Failure> {
    let word = args.change.as_bytes();
    let at = word.iter().rposition(|byte| *byte == b'@');
    let number = &word[at.map_or(0, |at| at + 1)..];
    let revision =
        str::from_utf8(number).ok().and_then(|number| number.parse().ok()).ok_or_else(|| {
            Failure::usage(
                "expected a revision such as 1207, or KEY@1207; `raft-kv history KEY` lists the \
             revisions",
            )
        })?;

    let range = match (at, &args.prefix) {
        (Some(_), Some(_)) => return Err(Failure::usage("use either KEY@REVISION or --prefix")),
        (Some(at), None) => {
            KeyRange::key(args.encoding.parse("KEY", OsStr::from_bytes(&word[..at]))?)
        }
        (None, prefix) => KeyRange::prefix(args.encoding.parse_prefix(prefix.as_ref())?),
    };

    Ok(UndoRequest::new(revision).range(range))
}

pub async fn undo(args: &UndoArgs, output: &mut Output) -> Result<(), Failure> {
    let mut request = undo_request(args)?;
    let revision = request.revision;
    let given = args.reason.text.as_ref().map_or(String::new(), |text| format!(": {text}"));
    let reason = format!("undo of revision {revision}{given}");
    let client = connect(&args.connect).await?.with_reason(reason);
    let preview = client.preview_undo(request.clone()).await?.body;

    if args.dry_run {
        let force = if preview.conflicting_keys > 0 && !args.force {
            " if you confirm or add --force"
        } else {
            ""
        };
        let end =
            format!("would change {}{force}; nothing was changed\n", count(preview.keys, "key"));
        return output.print(
            || preview_json(revision, &preview),
            || preview_text(revision, &preview) + &end,
        );
    }

    if preview.conflicting_keys > 0 {
        output.advise(escape_hidden(&preview_text(revision, &preview)).trim_end());
        if !args.force && (output.json() || !confirm("overwrite the later changes?")) {
            let keys = count(preview.conflicting_keys, "key");
            let why = format!(
                "{keys} of revision {revision} changed again, so nothing was changed; undo the \
                 later changes first, or overwrite them with --force"
            );
            return Err(Failure::rejected(why));
        }
        // Overwrite only the conflicts in the preview. Any later change is still a conflict.
        request.overwrite_until = preview.revision;
    }

    let Reply { header, body: keys } = client.undo(request).await?;
    let made = header.revision;
    output.print(
        || Summary::Undone { undone: revision, keys, revision: made, kept_keys: preview.kept_keys },
        || {
            kept_summary("kept", preview.kept_keys)
                + &match keys {
                    0 => format!(
                        "the keys are already as before revision {revision}; nothing was changed\n"
                    ),
                    _ => format!(
                        "revision {made} has restored {}; undo with `raft-kv undo {made}`\n",
                        count(keys, "key")
                    ),
                }
        },
    )
}

#[derive(Serialize)]
struct PreviewJson<'a> {
    undone: Revision,
    author: Option<AuthorJson<'a>>,
    keys: u64,
    changes: Vec<ChangeJson<'a>>,
    conflicting_keys: u64,
    conflicts: Vec<ChangeJson<'a>>,
    kept_keys: KeptCounts,
    kept: Vec<KeptJson>,
}

fn preview_json(undone: Revision, preview: &UndoPreview) -> PreviewJson<'_> {
    let UndoPreview { keys, conflicting_keys, kept_keys, .. } = *preview;
    let [changes, conflicts] =
        [&preview.changes, &preview.conflicts].map(|list| list.iter().map(change_json).collect());
    let author = preview.by.as_ref().map(author_json);
    let kept = preview.kept.iter().map(kept_json).collect();
    PreviewJson { undone, author, keys, changes, conflicting_keys, conflicts, kept_keys, kept }
}

fn preview_text(revision: Revision, preview: &UndoPreview) -> String {
    let mut text = format!("undo of {}", heading(revision, preview.by.as_ref()));
    text.extend(preview.changes.iter().map(|change| change_text(change, "  ")));
    text += &rest(preview.keys, &preview.changes);
    text.extend(preview.kept.iter().map(|kept| format!("  {}", kept_text(kept))));
    text + &kept_summary("would keep", preview.kept_keys) + &conflicts_text(preview)
}

fn conflicts_text(preview: &UndoPreview) -> String {
    if preview.conflicting_keys == 0 {
        return String::new();
    }
    let mut text = "conflicts with later changes:\n".to_owned();
    text.extend(
        preview
            .conflicts
            .iter()
            .map(|change| change_text(change, "  ") + "  " + &last_change(change)),
    );
    text + &rest(preview.conflicting_keys, &preview.conflicts)
}

/// The line that counts the keys omitted from a truncated list.
fn rest(all: u64, listed: &[KeyChange]) -> String {
    match all - listed.len() as u64 {
        0 => String::new(),
        rest => format!("  and {rest} more\n"),
    }
}

fn heading(revision: Revision, by: Option<&Attribution>) -> String {
    let Some(Attribution { author, time }) = by else {
        return format!("revision {revision}, author unknown\n");
    };

    let reason =
        if author.reason.is_empty() { String::new() } else { format!(": {}", author.reason) };
    let at = timestamp(*time);
    let ago = relative_time(*time, SystemTime::now());
    format!(
        "revision {revision}, {at} ({ago}), by {}{reason}\n",
        escape(author.to_string().as_bytes())
    )
}

fn last_change(change: &KeyChange) -> String {
    if change.revision == 0 {
        String::new()
    } else {
        format!("    # {}", heading(change.revision, change.by.as_ref()))
    }
}

fn change_text(change: &KeyChange, indent: &str) -> String {
    let sign = match ChangeKind::of(change) {
        ChangeKind::Created => '+',
        ChangeKind::Changed => '~',
        ChangeKind::Deleted => '-',
    };
    let mut text = format!("{indent}{sign} {}", escape(&change.key));

    let parts = parts_of(change);
    for Part { location, is_line, old, new } in parts.iter().take(MAX_PARTS) {
        text += &match (location.as_str(), old, new) {
            ("", Some(old), Some(new)) => format!("\t{old} -> {new}"),
            ("", Some(only), None) | ("", None, Some(only)) => format!("\t{only}"),
            _ if *is_line => {
                let line = |(sign, line): (char, &Option<String>)| {
                    Some(format!("\n{indent}    {location:9} {sign} {}", line.as_ref()?))
                };
                [('-', old), ('+', new)].into_iter().filter_map(line).collect()
            }
            (_, old, new) => {
                let [old, new] = [old, new].map(|side| side.as_deref().unwrap_or("(none)"));
                format!("\n{indent}    {location}: {old} -> {new}")
            }
        };
    }

    if parts.len() > MAX_PARTS {
        text += &format!("\n{indent}    and more");
    } else if change.compacted {
        text += "\t(earlier changes were compacted)";
    } else if parts.is_empty() {
        text += "\t(same value)";
    }
    text + "\n"
}

#[derive(Serialize)]
pub(super) struct AuthorJson<'a> {
    kind: AuthorKind,
    user: Option<&'a str>,
    name: Option<&'a str>,
    node: Option<NodeId>,
    member: NodeId,
    time: i64,
    reason: Option<&'a str>,
    on_behalf_of: Option<&'a str>,
}

pub(super) fn author_json(Attribution { author, time }: &Attribution) -> AuthorJson<'_> {
    let [user, name, reason, on_behalf_of] =
        [&author.user, &author.name, &author.reason, &author.on_behalf_of]
            .map(|text| json::unless_empty(text));
    let Author { kind, node, member, .. } = *author;
    AuthorJson { kind, user, name, node, member, time: to_seconds(*time), reason, on_behalf_of }
}

#[derive(Serialize)]
struct ChangeJson<'a> {
    change: &'a str,
    #[serde(flatten)]
    key: BytesField,
    #[serde(flatten)]
    old: Option<BytesField>,
    #[serde(skip_serializing_if = "Option::is_none")]
    old_lease: Option<Option<String>>,
    #[serde(flatten)]
    new: Option<BytesField>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_lease: Option<Option<String>>,
    revision: Option<Revision>,
    author: Option<AuthorJson<'a>>,
    compacted: bool,
}

fn change_json(change: &KeyChange) -> ChangeJson<'_> {
    let side = |name, kv: &Option<KeyValue>| {
        kv.as_ref().map(|kv| (json::bytes(name, &kv.value), lease_json(kv.lease))).unzip()
    };
    let (old, old_lease) = side("old", &change.old);
    let (new, new_lease) = side("new", &change.new);
    let key = json::bytes("key", &change.key);
    let author = change.by.as_ref().map(author_json);
    let revision = Some(change.revision).filter(|revision| *revision > 0);
    let compacted = change.compacted;
    let change = ChangeKind::of(change).name();
    ChangeJson { change, key, old, old_lease, new, new_lease, revision, author, compacted }
}
