//! Changes of keys as HTML: their authors and the differences of their values.

use maud::{Markup, html};
use raft_kv::Revision;
use raft_kv::history::{Attribution, KeyChange};
use raft_kv::orchestration::{is_index_key, object_name};

use super::html::{key_link, link, text, time};
use crate::bytes_arg::escape;
use crate::output::value_diff::{ChangeKind, MAX_PARTS, Part, parts_of};

/// The maximum number of changes on a page.
pub const MAX_CHANGES: usize = 100;

pub fn author(by: Option<&Attribution>) -> Markup {
    html! {
        @if let Some(Attribution { author, time: at }) = by {
            (time(*at)) " by " strong { (text(author)) }
            @if !author.reason.is_empty() { ": " q { (text(&author.reason)) } }
        } @else {
            span.dim { "author unknown" }
        }
    }
}

/// A link to a revision, with its author. The link shows the revision's change to `key`, or all of
/// its changes if `key` is empty.
pub fn revision_link(revision: Revision, by: Option<&Attribution>, key: &[u8]) -> Markup {
    let address = link("change", &[("revision", &revision.to_string()), ("key", &escape(key))]);
    html! { a href=(address) { "Revision " (revision) } ", " (author(by)) }
}

/// Renders the kind of change, followed by the key's name. An object is named by its kind and its
/// own name.
pub fn summary(change: &KeyChange) -> Markup {
    let kind = ChangeKind::of(change).name();
    let object = change.new.as_ref().or(change.old.as_ref()).and_then(object_name);
    let name = match object {
        Some(name) => {
            html! { a href=(link("key", &[("key", &escape(&change.key))])) { (text(name)) } }
        }
        None => key_link(&change.key),
    };
    html! { span class={ "status " (kind) } { (kind) } " " (name) }
}

/// Whether a difference says who has last changed its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Authors {
    Shown,
    Omitted,
}

/// The differences for the first changes. `all` is the total number of changes, including any that
/// are not in the list.
pub fn differences(changes: &[KeyChange], all: u64, authors: Authors) -> Markup {
    let visible = &changes[..changes.len().min(MAX_CHANGES)];
    let has_only_index = visible.iter().all(|change| is_index_key(&change.key));
    html! {
        @for change in visible.iter().filter(|change| has_only_index || !is_index_key(&change.key)) {
            section.change {
                p { (summary(change)) }
                @if authors == Authors::Shown && change.revision > 0 { p { span.dim { "Last change: " } (revision_link(change.revision, change.by.as_ref(), &change.key)) } }
                (parts(change))
            }
        }
        @if all > visible.len() as u64 { p.dim { "and " (all - visible.len() as u64) " more" } }
    }
}

/// The differences within one value.
pub fn parts(change: &KeyChange) -> Markup {
    let parts = parts_of(change);
    html! {
        @for Part { location, old, new, .. } in parts.iter().take(MAX_PARTS) {
            .part {
                @if !location.is_empty() { code { (text(location)) } }
                @if let Some(old) = old { del { (text(old)) } }
                @if let Some(new) = new { ins { (text(new)) } }
            }
        }
        @if parts.len() > MAX_PARTS { p.dim { "and more" } }
        @if parts.is_empty() { p.dim { "The value is the same." } }
        @if change.compacted { p.dim { "Earlier changes were compacted." } }
    }
}
