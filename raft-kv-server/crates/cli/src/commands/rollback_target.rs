//! The state that a rollback returns to, and the authors whom it affects, for the command line and
//! the console.
//!
//! The cluster can roll back only to a rollback point. To return to any other revision, this module
//! creates a temporary point for it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv::history::{
    KeyChange, Moment, NewPoint, RollbackPoint, RollbackResult, SecretRollback,
};
use raft_kv::serving::limits::ROLLBACK_TIMEOUT;
use raft_kv::{Client, Error, KeyRange, Revision};

use super::moment::revision_of;
use crate::args::parse_moment;
use crate::bytes_arg::escape;
use crate::failure::Failure;
use crate::output::text::count;

/// Maximum number of authors that a preview names.
const MAX_NAMED_AUTHORS: usize = 20;

/// A state that can be rolled back to.
pub enum Target {
    Point(RollbackPoint),
    /// A revision for which there is no rollback point.
    Revision(Revision),
}

impl Target {
    /// Resolves what the user has typed, for a rollback of the keys below `prefix`. The name of an
    /// existing point takes precedence, even if it looks like a time or a revision.
    pub async fn parse(client: &Client, text: &str, prefix: &Bytes) -> Result<Self, Failure> {
        let points = client.points().await?.body.points;
        let named = |name: &str| points.iter().find(|point| point.name == name).cloned();
        if let Some(point) = named(text) {
            return Ok(Self::Point(point));
        }

        let revision = match parse_moment(text).map_err(Failure::usage)? {
            Moment::Point(name) => {
                return named(&name).map(Self::Point).ok_or_else(|| unknown_point(&name));
            }
            Moment::Time { at } if at > SystemTime::now() => {
                let why = format!("{text} is in the future; check the date and the time zone");
                return Err(Failure::usage(why));
            }
            moment => revision_of(client, &moment, KeyRange::prefix(prefix.clone())).await?,
        };

        if revision < 1 {
            return Err(Failure::usage(format!("invalid revision {revision}; use 1 or higher")));
        }
        Ok(Self::at(points, revision, prefix))
    }

    /// The state at `revision`. Uses one of the `points` if it keeps the keys below `prefix` at
    /// that revision, because the revision itself may have been compacted.
    pub fn at(points: Vec<RollbackPoint>, revision: Revision, prefix: &Bytes) -> Self {
        let fits = |point: &RollbackPoint| {
            point.revision == revision && prefix.starts_with(&point.prefix())
        };
        points.into_iter().find(fits).map_or(Self::Revision(revision), Self::Point)
    }

    /// The name of the rollback point, if there is one.
    pub fn point_name(&self) -> Option<&str> {
        if let Self::Point(point) = self { Some(&point.name) } else { None }
    }

    /// The same state in the form that a diff takes.
    pub fn moment(&self) -> Moment {
        match self {
            Self::Point(point) => Moment::Point(point.name.clone()),
            Self::Revision(revision) => Moment::Revision(*revision),
        }
    }

    /// Rolls the keys below `prefix` back to this state.
    pub async fn roll_back(
        &self,
        client: &Client,
        prefix: &Bytes,
        secrets: SecretRollback,
    ) -> Result<RollbackResult, Error> {
        let prefix = Some(prefix.clone()).filter(|prefix| !prefix.is_empty());
        let revision = match self {
            Self::Point(point) => {
                return Ok(client.rollback_with(&point.name, prefix, secrets).await?.body);
            }
            Self::Revision(revision) => *revision,
        };

        let name = format!("revision-{revision}-{:04x}", rand::random::<u16>());
        let point = NewPoint::default()
            .at(revision)
            .expires(SystemTime::now() + ROLLBACK_TIMEOUT)
            .comment("temporary point for a rollback");
        client.create_point(&name, point).await?;

        let result = client.rollback_with(&name, prefix, secrets).await;
        // Only administrators can remove points. If this fails, the point expires.
        let _ = client.remove_point(&name).await;
        Ok(result?.body)
    }
}

/// Counts the keys of a rollback by the author of their last change. This shows an operator which
/// programs the rollback affects, even if there are too many keys to list.
#[derive(Default)]
pub struct RevertedAuthors(BTreeMap<String, u64>);

impl RevertedAuthors {
    pub fn add(&mut self, change: &KeyChange) {
        let author = match &change.by {
            Some(by) => escape(by.author.to_string().as_bytes()),
            None => "an unknown author".to_owned(),
        };
        *self.0.entry(author).or_default() += 1;
    }

    /// Describes the authors, starting with the author of the most keys. An example of a line is "3
    /// keys last changed by member n1".
    pub fn lines(&self) -> Vec<String> {
        let line = |author: &str, keys| format!("{} last changed by {author}", count(keys, "key"));

        let mut authors = Vec::from_iter(&self.0);
        authors.sort_by_key(|(_, keys)| Reverse(**keys));
        let (named, others) = authors.split_at(authors.len().min(MAX_NAMED_AUTHORS));

        let mut lines: Vec<_> = named.iter().map(|(author, keys)| line(author, **keys)).collect();
        if !others.is_empty() {
            let keys = others.iter().map(|(_, keys)| **keys).sum();
            lines.push(line(&count(others.len() as u64, "other author"), keys));
        }
        lines
    }
}

/// The error for a rollback point that does not exist.
pub fn unknown_point(name: &str) -> Failure {
    Failure::not_found(format!(
        "there is no rollback point {name:?}; `raft-kv rollback point ls` lists all points. You can \
         also roll back to a time such as 10m, or to a revision"
    ))
}
