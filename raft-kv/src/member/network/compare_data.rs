//! The leader compares the keys of all members at a common revision. Checksums find a damaged disk,
//! but not a member that has computed or stored something else, because of a bug or of faulty
//! memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv_formats::messages::call;
use raft_kv_store::read;
use raft_kv_types::error::Error;
use raft_kv_types::{AlertKind, MemberRole, NodeId, Revision, StateHash, Term};

use crate::member::context::MemberContext;
use crate::member::health::alert_list::Finding;
use crate::member::health::background_tasks::{NextRound, RoundResult};

/// A member may take this long to read all its keys.
pub(crate) const HASH_TIMEOUT: Duration = Duration::from_secs(3600);
/// A comparison that did not include all members is repeated after this part of the interval.
const RETRY_DIVISOR: u32 = 4;

pub(crate) struct CompareTask {
    member: Arc<MemberContext>,
    interval: Duration,
    /// The term in which this member, as the leader, last compared the keys, and when the next
    /// comparison in that term is due.
    next: Option<(Term, Instant)>,
}

impl CompareTask {
    pub(crate) fn new(member: Arc<MemberContext>, interval: Duration) -> Self {
        Self { member, interval, next: None }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let pause = self.interval.min(Duration::from_secs(1));
        if !self.member.leads() {
            return Ok(NextRound::after(pause));
        }

        // A new leader compares at once, because the alert is lost if all members restart.
        let term = self.member.runtime.current_leadership().term;
        let is_due = self.next.is_none_or(|(last, due)| last != term || Instant::now() >= due);
        if is_due {
            let is_complete = self.compare().await?;
            let wait = if is_complete { self.interval } else { self.interval / RETRY_DIVISOR };
            self.next = Some((term, Instant::now() + wait));
        }

        self.end_alerts_of_removed_members()?;
        Ok(NextRound::after(pause))
    }

    fn end_alerts_of_removed_members(&self) -> Result<(), Error> {
        let members = self.member.read(read::members)?;
        let mut differing = self.member.alerts.findings(AlertKind::DataDiffers);
        differing.retain(|finding| {
            members.iter().any(|member| member.record.id.to_string() == finding.subject)
        });
        self.member.alerts.report(AlertKind::DataDiffers, differing, Instant::now());
        Ok(())
    }

    /// Compares the hashes, and returns whether all of them were comparable. A member may be down,
    /// or may compact in between.
    async fn compare(&self) -> Result<bool, Error> {
        let (mut members, revision) =
            self.member.read(|view| Ok((read::members(view)?, read::current_revision(view)?)))?;
        members.retain(|member| member.role != MemberRole::Learner);
        if members.len() < 2 {
            return Ok(true);
        }

        let hashes =
            join_all(members.iter().map(|member| self.hash_of(member.record.id, revision))).await;

        // Hashes are only comparable between members that have compacted to the same revision.
        let mut by_compaction: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (member, hash) in members.iter().zip(hashes) {
            match hash {
                Ok(StateHash { hash, compacted, .. }) => {
                    by_compaction.entry(compacted).or_default().push((member, hash))
                }
                Err(error) => {
                    tracing::warn!(member = member.record.name, %error, "the keys of a member were not compared")
                }
            }
        }

        let is_complete = by_compaction.values().any(|hashes| hashes.len() == members.len());

        // A member that could not be compared keeps its alert.
        let mut differing = self.member.alerts.findings(AlertKind::DataDiffers);
        for hashes in by_compaction.values().filter(|hashes| hashes.len() > 1) {
            let votes = |hash: u32| hashes.iter().filter(|(_, other)| *other == hash).count();
            let has_majority = hashes.iter().any(|(_, hash)| 2 * votes(*hash) > hashes.len());
            for (member, hash) in hashes {
                differing.retain(|finding| finding.subject != member.record.id.to_string());
                if 2 * votes(*hash) <= hashes.len() {
                    let text = describe(&member.record.name, revision, has_majority);
                    tracing::error!("{text}");
                    differing.push(Finding::new(member.record.id, text));
                }
            }
        }
        self.member.alerts.report(AlertKind::DataDiffers, differing, Instant::now());
        Ok(is_complete)
    }

    async fn hash_of(&self, id: NodeId, revision: Revision) -> Result<StateHash, Error> {
        if id != self.member.me {
            return self.member.ask_member(id, call::HashKv(revision), HASH_TIMEOUT).await;
        }
        let runtime = self.member.runtime.clone();
        let own =
            tokio::task::spawn_blocking(move || runtime.read(|view| read::hash_kv(view, revision)));
        Ok(own.await.expect("reading does not panic")??)
    }
}

fn describe(name: &str, revision: Revision, has_majority: bool) -> String {
    let repair = format!("`raft-kv member rm {name}`, and start it with an empty data directory");
    let which = if has_majority {
        "Stop it"
    } else {
        "No majority agrees, so compare it with a backup. If it is wrong, stop it"
    };
    format!(
        "member {name} has data that differs from the other members' data at revision {revision}. \
         {which}, run {repair}"
    )
}
