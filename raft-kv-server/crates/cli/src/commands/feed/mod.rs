//! `feed`: creates, lists and removes change feeds, and delivers their changes to standard output or to a
//! webhook. A change is acknowledged only after it was delivered.

#[cfg(feature = "webhooks")]
mod webhook;

use std::time::Duration;

use raft_kv::feeds::{Feed, FeedBatch};
use raft_kv::history::Attribution;
use raft_kv::{Client, Error, Event, Rejection, Revision};
use serde::Serialize;

#[cfg(feature = "webhooks")]
use self::webhook::Webhook;
use crate::args::{FeedArgs, FeedCommand, FeedCreateArgs};
use crate::bytes_arg::escape;
use crate::commands::history::{AuthorJson, author_json};
use crate::connect::{connect, connect_for_long};
use crate::failure::Failure;
use crate::output::json::{self, BytesField, Summary};
use crate::output::text::{table, text_or, timestamp};
use crate::output::{EventJson, Output, event_json, event_text};
use crate::signals::Signals;

/// First pause after a failure. It doubles up to [`LONGEST_PAUSE`].
const PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

pub async fn run(args: &FeedArgs, output: &mut Output) -> Result<(), Failure> {
    match &args.command {
        FeedCommand::Create(feed) => create(&connect(&args.connect).await?, feed, output).await,
        FeedCommand::Ls => list(&connect(&args.connect).await?, output).await,
        FeedCommand::Read { name, no_ack } => {
            let print = async |batch: &FeedBatch| {
                batch.events().try_for_each(|(event, by)| {
                    output.print(|| change_json(event, by), || change_text(event, by))
                })
            };
            follow(args, name, !no_ack, print).await
        }
        #[cfg(not(feature = "webhooks"))]
        FeedCommand::Send { .. } => Err(Failure::missing_feature("webhooks")),
        #[cfg(feature = "webhooks")]
        FeedCommand::Send { name, url, secret_file } => {
            let secret = crate::secret::WEBHOOK_SECRET.read(secret_file.as_deref())?;
            let webhook = Webhook::new(url, secret.as_deref().map(String::as_str))?;
            output.never_wait();
            follow(args, name, true, async |batch: &FeedBatch| send(&webhook, name, batch, output).await)
                .await
        }
        FeedCommand::Ack { name, revision } => {
            let client = connect(&args.connect).await?;
            let feed = client.feed(name).await.map_err(|error| explain(name, error))?;
            client.acknowledge(&feed, *revision).await?;
            let position = feed.position.max(*revision);
            output.print(
                || Summary::FeedAcknowledged { name, position },
                || format!("the feed {name} continues after revision {position}"),
            )
        }
        FeedCommand::Rm { name } => {
            connect(&args.connect).await?.remove_feed(name).await?;
            output.print(|| json::field("removed", name), || format!("removed the feed {name}"))
        }
    }
}

async fn create(client: &Client, args: &FeedCreateArgs, output: &mut Output) -> Result<(), Failure> {
    let prefix = args.encoding.parse_prefix(args.prefix.as_ref())?;
    let range = raft_kv::KeyRange::prefix(prefix.clone());
    let position = super::moment::given_revision(client, args.since.as_ref(), range).await?;
    if position.is_some_and(|position| position < 1) {
        return Err(Failure::usage("--since: revisions begin with 1"));
    }
    let feed = Feed::new(&args.name)
        .prefix(prefix)
        .user(args.user.clone().unwrap_or_default())
        .position(position.unwrap_or(0))
        .max_lag(args.max_lag);
    let (header, feed) = client.create_feed(feed).await?;
    output.print(
        || feed_json(&feed, header.revision, feed.position),
        || format!("created the feed {}; it begins after revision {}", feed.name, feed.position),
    )
}

async fn list(client: &Client, output: &mut Output) -> Result<(), Failure> {
    let (header, list) = client.feeds().await?;
    let revision = header.revision;
    let compacted = list.compacted;
    let row = |feed: &Feed| {
        [
            feed.name.clone(),
            text_or(&escape(&feed.prefix), "(all keys)"),
            text_or(&feed.user, "-"),
            feed.position.to_string(),
            (revision - feed.position).to_string(),
            feed.max_lag.to_string(),
            feed.state(revision, compacted).as_str().to_owned(),
        ]
    };
    output.print(
        || FeedListJson {
            revision,
            feeds: list.feeds.iter().map(|feed| feed_json(feed, revision, compacted)).collect(),
        },
        || {
            table(
                ["NAME", "PREFIX", "USER", "POSITION", "LAG", "MAX LAG", "STATUS"],
                list.feeds.iter().map(row),
            )
        },
    )
}

#[derive(Serialize)]
struct FeedListJson<'a> {
    revision: Revision,
    feeds: Vec<FeedJson<'a>>,
}

#[derive(Serialize)]
struct FeedJson<'a> {
    name: &'a str,
    #[serde(flatten)]
    prefix: BytesField,
    user: Option<&'a str>,
    position: Revision,
    lag: Revision,
    max_lag: Revision,
    status: &'a str,
}

fn feed_json(feed: &Feed, revision: Revision, compacted: Revision) -> FeedJson<'_> {
    let Feed { ref name, position, max_lag, .. } = *feed;
    let prefix = json::bytes("prefix", &feed.prefix);
    let user = json::unless_empty(&feed.user);
    let status = feed.state(revision, compacted).as_str();
    FeedJson { name, prefix, user, position, lag: revision - position, max_lag, status }
}

/// Delivers the changes of a feed until a signal arrives, or the cluster rejects a request.
async fn follow(
    args: &FeedArgs,
    name: &str,
    acknowledges: bool,
    mut deliver: impl AsyncFnMut(&FeedBatch) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let follow = async {
        let client = connect_for_long(&args.connect).await?;
        let mut reader = client.read_feed(name).await.map_err(|error| explain(name, error))?;
        let feed = reader.feed().clone();
        loop {
            let batch = persist(async || reader.next().await).await.map_err(|error| explain(name, error))?;
            deliver(&batch).await?;
            if acknowledges {
                let acknowledged = persist(async || client.acknowledge(&feed, batch.position).await).await;
                acknowledged.map_err(|error| explain(name, error))?;
            }
        }
    };
    signals.until_signal(follow).await.unwrap_or(Ok(()))
}

fn explain(name: &str, error: Error) -> Failure {
    let Error::Rejected(Rejection::Compacted { requested, compacted }) = error else { return error.into() };
    let why = format!(
        "rejected: the feed {name} has expired: it needs revision {requested}, but the history begins at \
         revision {compacted}; remove the feed, create it again, and copy the keys at its new position"
    );
    Failure::rejected(why)
}

/// Repeats a request until it succeeds or is rejected.
async fn persist<T>(mut request: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    let mut pause = PAUSE;
    loop {
        match request().await {
            Err(error) if !matches!(error, Error::Rejected(_)) => {
                tracing::warn!(%error, "the cluster is not available; retrying");
                back_off(&mut pause).await;
            }
            result => return result,
        }
    }
}

async fn back_off(pause: &mut Duration) {
    tokio::time::sleep(*pause).await;
    *pause = LONGEST_PAUSE.min(*pause * 2);
}

#[derive(Serialize)]
struct ChangeJson<'a> {
    #[serde(flatten)]
    event: EventJson,
    author: Option<AuthorJson<'a>>,
}

fn change_json<'a>(event: &Event, by: Option<&'a Attribution>) -> ChangeJson<'a> {
    ChangeJson { event: event_json(event.kv.mod_revision, event), author: by.map(author_json) }
}

/// The line of `watch`, with the author as a further column.
fn change_text(event: &Event, by: Option<&Attribution>) -> String {
    let line = event_text(event.kv.mod_revision, event);
    let Some(Attribution { author, time }) = by else { return line };
    let reason = if author.reason.is_empty() { String::new() } else { format!(": {}", author.reason) };
    let by = escape(format!("{author}{reason}").as_bytes());
    format!("{}\t# {} by {by}\n", line.trim_end_matches('\n'), timestamp(*time))
}

#[cfg(feature = "webhooks")]
#[derive(Serialize)]
struct WebhookBody<'a> {
    feed: &'a str,
    position: Revision,
    events: &'a [ChangeJson<'a>],
}

/// Posts the events of a batch until the webhook accepts them.
#[cfg(feature = "webhooks")]
async fn send(webhook: &Webhook, name: &str, batch: &FeedBatch, output: &mut Output) -> Result<(), Failure> {
    let (Some(first), Some(last)) = (batch.changes.first(), batch.changes.last()) else { return Ok(()) };
    let from = first.revision;
    let to = last.revision;
    let events: Vec<_> = batch.events().map(|(event, by)| change_json(event, by)).collect();
    let body = bytes::Bytes::from(
        json::value(WebhookBody { feed: name, position: batch.position, events: &events }).to_string(),
    );
    let mut pause = PAUSE;
    while let Err(why) = webhook.post(body.clone()).await {
        tracing::warn!(why, "the webhook has not accepted the changes; retrying");
        back_off(&mut pause).await;
    }
    output.print(
        || Summary::FeedSent { from_revision: from, revision: to, events: events.len() },
        || {
            format!(
                "revisions {from} to {to}: sent {}",
                crate::output::text::count(events.len() as u64, "change")
            )
        },
    )
}
