//! `raft-kv state`: lists, shows, changes and rolls back state objects, such as services.

use std::collections::BTreeMap;
use std::io::Read as _;

use bytes::Bytes;
use raft_kv::history::Moment;
use raft_kv::limits::MAX_REQUEST_BYTES;
use raft_kv::orchestration::{
    Clock as _, Object, ObjectBy, ObjectKey, Page, SystemClock, Unreadable,
};
use raft_kv::serving::{OperatorChange, orchestrate};
use raft_kv::unix_time::to_millis;
use raft_kv::{KeyRange, Revision};
use serde::Serialize;

use super::{Cluster, ClusterOrchestrator, labels_json};
use crate::args::{ContentArgs, StateArgs, StateCommand};
use crate::bytes_arg::escape;
use crate::commands::moment::given_revision;
use crate::failure::{Failure, Kind};
use crate::output::Output;
use crate::output::json::{self, BytesField, Summary};
use crate::output::text::{Text, labels_text, table};
use crate::standard_stream::is_standard_stream;

pub async fn state(args: &StateArgs, output: &mut Output) -> Result<(), Failure> {
    let cluster = Cluster::connect(&args.connect).await?;

    match &args.command {
        StateCommand::Ls { kind, label } => {
            list_objects(&cluster, kind, label.as_ref(), output).await
        }
        StateCommand::Show { kind, name } => {
            let object = find_object(&cluster.orchestrator, kind, name).await?;
            output.print(|| object_json(&object), || object_text(&object))
        }
        StateCommand::Create { kind, name, content, id } => {
            let id = id.clone().unwrap_or_else(|| format!("{:016x}", SystemClock.random()));
            create_object(&cluster, ObjectKey::new(kind, id), name, content, output).await
        }
        StateCommand::Update { kind, name, content, rename, version } => {
            let mut object = find_object(&cluster.orchestrator, kind, name).await?;
            object.version = version.unwrap_or(object.version);
            object.name = rename.clone().unwrap_or(object.name);
            update_content(&cluster, object, content, output).await
        }
        StateCommand::Rollback { kind, name, to } => {
            let current = find_object(&cluster.orchestrator, kind, name).await?;
            roll_back_object(&cluster, current, to.as_ref(), output).await
        }
        StateCommand::ResetFence { name } => {
            cluster.client.reset_fence(name).await?;
            output.print(
                || Summary::FenceReset { name, reset: true },
                || format!("any term can now acquire the fence {name}\n"),
            )
        }
        StateCommand::Rm { kind, name, version } => {
            let object = find_object(&cluster.orchestrator, kind, name).await?;
            remove_object(&cluster, &object, version.unwrap_or(object.version), output).await
        }
    }
}

async fn list_objects(
    cluster: &Cluster,
    kind: &str,
    label: Option<&(String, String)>,
    output: &mut Output,
) -> Result<(), Failure> {
    let by = match label.cloned() {
        Some((name, value)) => ObjectBy::Label(name, value),
        None => ObjectBy::All,
    };
    let objects = cluster.orchestrator.objects(kind, by, Page::all()).await?.items;

    if objects.is_empty() && label.is_none() {
        output.advise(&format!(
            "# no object has the kind {kind:?}; `raft-kv status --verbose` lists the kinds"
        ));
    }
    output
        .print(|| json::list("objects", objects.iter().map(object_json)), || objects_text(&objects))
}

async fn create_object(
    cluster: &Cluster,
    key: ObjectKey,
    name: &str,
    content: &ContentArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let spec = spec_of(content)?.unwrap_or_default();
    let mut object = Object::new(key, name, spec);
    object.labels.clone_from(&content.label);

    let created = cluster.change_object(OperatorChange::CreateObject(object.into())).await?;
    print_object(&created, "created", output)
}

/// Writes `object` with the parts of `content` that were given.
async fn update_content(
    cluster: &Cluster,
    mut object: Object,
    content: &ContentArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    object.spec = spec_of(content)?.unwrap_or(object.spec);
    if !content.label.is_empty() {
        object.labels.clone_from(&content.label);
    }

    let updated = cluster.change_object(OperatorChange::UpdateObject(object.into())).await?;
    print_object(&updated, "updated", output)
}

/// Restores an object as it was at the moment `to`, or else just before its last change.
async fn roll_back_object(
    cluster: &Cluster,
    current: Object,
    to: Option<&Moment>,
    output: &mut Output,
) -> Result<(), Failure> {
    let key = KeyRange::key(current.key.stored_key());
    let revision = given_revision(&cluster.client, to, key).await?.unwrap_or(current.version - 1);
    let earlier = rolled_back(&cluster.orchestrator, current, revision).await?;

    let updated = cluster.change_object(OperatorChange::UpdateObject(earlier.into())).await?;
    print_object(&updated, "rolled back", output)
}

async fn remove_object(
    cluster: &Cluster,
    object: &Object,
    version: Revision,
    output: &mut Output,
) -> Result<(), Failure> {
    let change = OperatorChange::DeleteObject { key: object.key.clone(), version };
    orchestrate(&cluster.client, change).await?;

    output.print(
        || Summary::ObjectRemoved { kind: &object.key.kind, id: &object.key.id, removed: true },
        || format!("{} {} removed\n", object.key.kind, object.name),
    )
}

/// An object with the spec, labels and references that it had at `revision`.
pub async fn rolled_back(
    orchestrator: &ClusterOrchestrator,
    current: Object,
    revision: Revision,
) -> Result<Object, Failure> {
    let what = format!("{} {}", current.key.kind, current.name);

    // The store interprets revision 0 as the newest revision.
    let earlier =
        if revision > 0 { orchestrator.object_at(&current.key, revision).await? } else { None };
    let Some(Object { spec, labels, refs, .. }) = earlier else {
        return Err(Failure::not_found(format!("{what} did not exist at revision {revision}")));
    };

    // An update without content keeps the current secret.
    if current.key.is_secret() && spec.is_empty() {
        return Err(Failure::not_found(format!(
            "the content of {what} at revision {revision} can't be read; set it with `raft-kv \
             state update`"
        )));
    }

    if current.key.is_secret() && orchestrator.has_newer_key(&current.key, revision).await? {
        let why = "is from before a key compromise or a restore; if it is safe, set it with \
                   `raft-kv state update`";
        return Err(Failure::new(
            Kind::Rejected,
            format!("the content of {what} at revision {revision} {why}"),
        ));
    }

    Ok(Object { spec, labels, refs, ..current })
}

pub(super) async fn find_object(
    orchestrator: &ClusterOrchestrator,
    kind: &str,
    name: &str,
) -> Result<Object, Failure> {
    let object = match orchestrator.object_named(kind, name).await? {
        None => {
            orchestrator.object(&ObjectKey { kind: kind.to_owned(), id: name.to_owned() }).await?
        }
        found => found,
    };

    let what =
        || format!("no {kind} has the name or ID {name:?}; `raft-kv state ls {kind}` lists them");
    object.ok_or_else(|| Failure::not_found(what()))
}

fn spec_of(content: &ContentArgs) -> Result<Option<Bytes>, Failure> {
    let Some(path) = &content.spec else { return Ok(None) };
    let mut bytes = Vec::new();
    let max_bytes = MAX_REQUEST_BYTES as u64 + 1;
    let read = if is_standard_stream(path) {
        std::io::stdin().take(max_bytes).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(max_bytes).read_to_end(&mut bytes))
    };
    read.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    Ok(Some(bytes.into()))
}

fn print_object(object: &Object, what: &str, output: &mut Output) -> Result<(), Failure> {
    output.print(
        || object_json(object),
        || format!("{} {} {what}, version {}\n", object.key.kind, object.name, object.version),
    )
}

#[derive(Serialize)]
struct ObjectJson<'a> {
    #[serde(flatten)]
    key: &'a ObjectKey,
    name: &'a str,
    version: Revision,
    labels: BTreeMap<&'a str, &'a str>,
    refs: &'a [ObjectKey],
    #[serde(flatten)]
    spec: BytesField,
    #[serde(flatten)]
    status: BytesField,
    created: i64,
    updated: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable: Option<Unreadable>,
}

/// Returns the spec to display. Commands never show the content of a secret.
fn shown_spec(object: &Object) -> &[u8] {
    if object.key.is_secret() { &[] } else { &object.spec }
}

fn object_json(object: &Object) -> ObjectJson<'_> {
    let Object { ref key, ref name, version, ref labels, ref refs, .. } = *object;
    let spec = json::bytes("spec", shown_spec(object));
    let status = json::bytes("status", &object.status);
    let created = to_millis(object.created);
    let updated = to_millis(object.updated);
    ObjectJson {
        key,
        name,
        version,
        labels: labels_json(labels),
        refs,
        spec,
        status,
        created,
        updated,
        unreadable: object.unreadable,
    }
}

fn objects_text(objects: &[Object]) -> Text {
    let row = |object: &Object| {
        [
            object.name.clone(),
            object.key.id.clone(),
            object.version.to_string(),
            labels_text(object.labels.clone()),
        ]
    };
    table(["NAME", "ID", "VERSION", "LABELS"], objects.iter().map(row))
}

fn object_text(object: &Object) -> String {
    let Object { key: ObjectKey { kind, id }, name, version, .. } = object;
    let labels = labels_text(object.labels.clone());
    let status = escape(&object.status);
    let spec = escape(shown_spec(object));
    let spec = match object.unreadable {
        Some(Unreadable::Lost) => "(lost in a restore; set it with `raft-kv state update`)".into(),
        _ if object.key.is_secret() => "(hidden)".into(),
        _ => spec,
    };

    format!(
        "{kind} {name} ({id}), version {version}\nlabels  {labels}\nstatus  {status}\nspec    {spec}\n"
    )
}
