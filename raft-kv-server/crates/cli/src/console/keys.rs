//! The *Keys* page: the key tree, a search, and the value of a single key.
//!
//! An edit carries the revision that it is based on, so it cannot overwrite a newer value.

use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use maud::{Markup, html};
use raft_kv::history::HistoryRequest;
use raft_kv::kv::{TreeEntry, TreeRequest};
use raft_kv::limits::MAX_VALUE_BYTES;
use raft_kv::{Compare, KeyRange, KeyValue, PutRequest, Reply, Txn, TxnOp};

use super::changes::revision_link;
use super::context::{Console, Fields, Shared};
use super::html::{KEYS, hidden, input, key_link, link, table, text};
use crate::bytes_arg::{escape, from_hex};
use crate::failure::Failure;
use crate::output::lease_text;
use crate::output::state_keys::shown_value;
use crate::output::text::size;
use crate::terminal_text::escape_hidden;
use raft_kv::serving::limits::ORCHESTRATION_PREFIX;

/// The maximum number of requests that the console sends for one page of search results. Each
/// request reads up to 100,000 keys.
const MAX_SEARCH_REQUESTS: usize = 10;

pub async fn tree(console: Shared, fields: Fields) -> Response {
    console.page_with_form(
        KEYS,
        search_form(&console, &fields),
        tree_content(&console, &fields).await,
    )
}

fn search_form(console: &Console, fields: &Fields) -> Markup {
    let prefix = fields.text("prefix");
    html! {
        form.bar {
            (input("Prefix", "prefix", prefix, "all keys"))
            (input("Key contains", "search", fields.text("search"), ""))
            button { "Search" }
            a href=(link("history", &[("prefix", prefix)])) { "History" }
            @if !console.read_only { a href=(link("key", &[("new", "1"), ("key", prefix)])) { "New key" } }
        }
    }
}

async fn tree_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let prefix = fields.bytes("prefix")?;
    let request = TreeRequest::default().prefix(prefix.clone()).search(fields.bytes("search")?);

    let mut page = console.client.tree(request.clone().page(fields.bytes("page")?)).await?.body;
    // A search may have to skip many keys before it finds the first match.
    for _ in 1..MAX_SEARCH_REQUESTS {
        if !page.entries.is_empty() {
            break;
        }
        let Some(next) = page.next.clone() else { break };
        page = console.client.tree(request.clone().page(next)).await?.body;
    }

    let row = |entry: &TreeEntry| {
        let more = if entry.has_more { "more than " } else { "" };
        let name = escape(if entry.path == prefix { &prefix } else { &entry.path[prefix.len()..] });
        let (target, parameter) = if entry.is_folder { ("keys", "prefix") } else { ("key", "key") };
        [
            html! { a.key.folder[entry.is_folder] href=(link(target, &[(parameter, &escape(&entry.path))])) { (name) } },
            text(if entry.is_folder { format!("{more}{}", entry.keys) } else { String::new() }),
            text(format!("{more}{}", size(entry.bytes))),
        ]
    };

    let prefix_text = fields.text("prefix");
    let search = fields.text("search");
    Ok(html! {
        h1 { (path(&prefix)) }
        (search_form(console, fields))
        (table(["Name", "Keys", "Size"], page.entries.iter().map(row), "No keys were found."))
        @if let Some(next) = &page.next {
            p { a href=(link("keys", &[("prefix", prefix_text), ("search", search), ("page", &escape(next))])) { "More keys" } }
        }
    })
}

/// Renders a key or prefix as breadcrumbs, with a link to each of its folders.
fn path(path: &[u8]) -> Markup {
    let mut end = 0;
    let parts = path.split_inclusive(|byte| *byte == b'/').map(|part| {
        end += part.len();
        (
            escape(part),
            part.ends_with(b"/").then(|| link("keys", &[("prefix", &escape(&path[..end]))])),
        )
    });

    html! {
        a href="keys" { "Keys" } " "
        span.key { @for (name, folder) in parts { @if let Some(folder) = folder { a href=(folder) { (name) } } @else { (name) } } }
    }
}

/// How a value is shown and edited.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Text,
    /// Shown indented. A valid edit is stored exactly as it was typed.
    Json,
    Hex,
}

impl Format {
    const ALL: [Self; 3] = [Self::Text, Self::Json, Self::Hex];

    fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Json => "JSON",
            Self::Hex => "hex",
        }
    }

    fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name() == name)
    }

    /// Formats the value, or returns `None` if a browser would alter or hide part of it in this
    /// format.
    fn show(self, value: &[u8]) -> Option<String> {
        let text = str::from_utf8(value)
            .ok()
            .filter(|text| escape_hidden(text) == *text && !text.contains('\r'));
        match self {
            Self::Text => text.map(str::to_owned),
            Self::Json => text.filter(|text| is_json(text)).and_then(indent_json),
            Self::Hex => {
                let line = |line: &[u8]| {
                    line.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ")
                };
                Some(value.chunks(16).map(line).collect::<Vec<_>>().join("\n"))
            }
        }
    }

    fn parse(self, edited: &str) -> Result<Bytes, Failure> {
        let invalid =
            |why: String| Failure::usage(format!("the value is not {}: {why}", self.name()));
        if self == Self::Hex {
            let digits: String = edited.split_whitespace().collect();
            return from_hex(digits.as_bytes()).map_err(invalid);
        }

        if self == Self::Json {
            serde_json::from_str::<serde::de::IgnoredAny>(edited)
                .map_err(|error| invalid(error.to_string()))?;
        }

        // Browsers submit each line break as CRLF.
        Ok(edited.replace("\r\n", "\n").into())
    }
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
        && serde_json::from_str::<serde_json::Value>(text).is_ok()
}

/// Indents valid JSON, or returns `None` if the result would be too large to save.
///
/// Unlike parsing and printing, this preserves the order of fields and every digit of a number, so
/// an edit changes nothing but what the user typed.
fn indent_json(json: &str) -> Option<String> {
    let mut out = String::new();
    let mut depth = 0;
    let mut is_quoted = false;
    let mut is_escaped = false;

    for character in json.chars() {
        if out.len() > MAX_VALUE_BYTES {
            return None;
        }

        if is_quoted {
            out.push(character);
            is_quoted = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
        } else if !character.is_whitespace() {
            let was_opened = out.ends_with(['{', '[']);
            let closes = matches!(character, '}' | ']');
            depth -= usize::from(closes);
            // A new line starts after an opening bracket and before a closing one, except in an
            // empty `{}` or `[]`.
            if was_opened != closes || out.ends_with(',') {
                out += &format!("\n{}", "  ".repeat(depth));
            } else if out.ends_with(':') {
                out.push(' ');
            }
            out.push(character);
            depth += usize::from(matches!(character, '{' | '['));
            is_quoted = character == '"';
        }
    }
    Some(out)
}

pub async fn key(console: Shared, fields: Fields) -> Response {
    console.page(KEYS, key_content(&console, &fields).await)
}

async fn key_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let key = fields.bytes("key")?;
    if !fields.text("new").is_empty() {
        return Ok(
            html! { h1 { "New key" } (editor(fields.text("key"), 0, Format::Text, "", "")) },
        );
    }

    let history = link("history", &[("key", fields.text("key"))]);
    let Some(kv) = console.client.get(&key).await? else {
        return Ok(
            html! { h1 { (path(&key)) } p { "This key does not exist. " a href=(history) { "See its history" } "." } },
        );
    };

    let last_change =
        HistoryRequest::new(KeyRange::key(key.clone())).revision(kv.mod_revision).limit(1);
    let by =
        console.client.history(last_change).await?.body.changes.pop().and_then(|change| change.by);
    let shown = shown_value(&kv);

    // Tasks and state can only be changed through their own API.
    let is_editable = !console.read_only && !key.starts_with(ORCHESTRATION_PREFIX.as_bytes());

    let show = |format: Format| format.show(if format == Format::Hex { &kv.value } else { &shown });
    let wanted = Format::named(fields.text("format")).into_iter().chain([
        Format::Json,
        Format::Text,
        Format::Hex,
    ]);
    let (format, value) = wanted
        .filter_map(|format| Some((format, show(format)?)))
        .next()
        .expect("all bytes have a hex form");

    let KeyValue { mod_revision, version, lease, .. } = kv;
    Ok(html! {
        h1 { (path(&key)) }
        p { (revision_link(mod_revision, by.as_ref(), &key)) }
        p.dim { (size(kv.value.len() as u64)) ", version " (version) @if lease != 0 { ", lease " (lease_text(lease)) } }
        nav.tabs aria-label="Format" {
            @for other in Format::ALL.into_iter().filter(|other| show(*other).is_some()) {
                a href=(link("key", &[("key", fields.text("key")), ("format", other.name())]))
                    aria-current=[(other == format).then_some("true")] { (other.name()) }
            }
            a href=(history) { "History" }
        }
        @if !is_editable { pre { "\n" (value) } } @else { (editor(fields.text("key"), mod_revision, format, &value, "")) }
    })
}

/// Renders the form for editing a value. `revision` is the revision that the edit is based on, or 0
/// for a new key.
fn editor(key: &str, revision: i64, format: Format, value: &str, reason: &str) -> Markup {
    html! {
        form method="post" action="key" {
            @if revision == 0 { (input("Key", "key", key, "")) } @else { (hidden("key", key)) }
            (hidden("revision", revision)) (hidden("format", format.name()))
            // Browsers drop a line break at the start of a text area, so this one protects a value
            // that starts with its own.
            textarea name="value" aria-label="Value" rows=(value.lines().count().clamp(5, 24) + 1) spellcheck="false" { "\n" (value) }
            .bar {
                (input("Reason", "reason", reason, "optional"))
                button.primary { "Save" }
                @if revision != 0 { button.danger formaction="delete" { "Delete" } }
            }
        }
    }
}

/// Executes `operation` if the key is still at the revision given in the form, and returns the new
/// revision.
async fn change(console: &Console, form: &Fields, operation: TxnOp) -> Result<i64, Failure> {
    let key = form.bytes("key")?;
    let revision = form.revision("revision")?;

    let request = Txn::new().when([Compare::mod_revision(key).equals(revision)]).then([operation]);
    let Reply { header, body: response } =
        console.client.clone().with_reason(form.text("reason")).txn(request).await?;

    let why = match revision {
        0 => "the key already exists, so nothing was changed",
        _ => "the key has changed since you opened it, so nothing was changed; open it again",
    };
    if response.succeeded { Ok(header.revision) } else { Err(Failure::rejected(why)) }
}

pub async fn save(console: Shared, body: Bytes) -> Response {
    let form = Fields::parse(&body);
    let key = form.bytes("key");
    let revision = form.revision("revision").unwrap_or_default();
    let format = Format::named(form.text("format")).unwrap_or(Format::Text);

    let saved = async {
        let put = PutRequest::new(key.clone()?, format.parse(form.text("value"))?);
        change(&console, &form, TxnOp::Put(PutRequest { ignore_lease: revision != 0, ..put })).await
    };

    let Err(failure) = saved.await else {
        return Redirect::to(&link("key", &[("key", form.text("key")), ("format", format.name())]))
            .into_response();
    };

    // Show the edit again so that the user does not lose it.
    let key = key.unwrap_or_default();
    let edit = editor(form.text("key"), revision, format, form.text("value"), form.text("reason"));
    console.error_page(KEYS, &failure, html! { h1 { "Your edit of " (key_link(&key)) } (edit) })
}

/// Deletes a key and redirects to that change, where the user can undo it.
pub async fn delete(console: Shared, body: Bytes) -> Response {
    let form = Fields::parse(&body);
    let deleted = async {
        let revision = change(&console, &form, TxnOp::delete(form.bytes("key")?)).await?;
        Ok(link("change", &[("revision", &revision.to_string()), ("key", form.text("key"))]))
    };
    console.next_page(KEYS, deleted.await)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn indenting_changes_only_spaces() {
        let json = r#"{"z":[1.10, {}],"a":"x\\","b":"\",{ ","n":123456789012345678901234567890}"#;
        let expect = "{\n  \"z\": [\n    1.10,\n    {}\n  ],\n  \"a\": \"x\\\\\",\n  \"b\": \"\\\",{ \",\n  \"n\": 123456789012345678901234567890\n}";
        assert_eq!(Format::Json.show(json.as_bytes()).unwrap(), expect);
        let deep = format!("{}{}0{}", "[".repeat(100), "0,".repeat(10_000), "]".repeat(100));
        assert_eq!(Format::Json.show(deep.as_bytes()), None);
    }

    proptest! {
        #[test]
        fn a_value_that_is_saved_as_it_was_shown_stays_the_same(value in prop_oneof![any::<Vec<u8>>(), "[a\r\n\t\0 é]*".prop_map(String::into_bytes)]) {
            for format in [Format::Text, Format::Hex] {
                if let Some(shown) = format.show(&value) {
                    prop_assert_eq!(format.parse(&shown.replace('\n', "\r\n")).unwrap(), &value);
                }
            }
        }
    }
}
