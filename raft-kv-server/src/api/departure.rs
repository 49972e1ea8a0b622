//! Decides when a stream or a long wait leaves this member, so that its client continues on another
//! member.
//!
//! etcd's Go client gives up a watch or a lease after the exact error [`NO_LEADER`]. After any
//! other `Unavailable`, it continues at its next endpoint without the application noticing.

use std::future::pending;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select};
use raft_kv::{Error, Leadership};
use tokio::sync::watch::Receiver;
use tonic::{Code, Status};

use super::status::status;
use super::status::text::NO_LEADER;
use super::{CallerIdentity, EtcdApi};

/// A future that completes with the status that ends a stream or a wait, if that ever happens.
pub type Departure = BoxFuture<'static, Status>;

impl EtcdApi {
    /// The shortest time without a leader before an election.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.client.election_timeout()
    }

    /// Completes when this member lags, or has had no leader for three election timeouts, as in
    /// etcd.
    pub(crate) fn departure(&self) -> Departure {
        let leaderless = self.leaderless(3 * self.election_timeout());
        let lagging = self.client.lagging();
        Box::pin(async move {
            tokio::select! {
                () = leaderless => Status::unavailable(NO_LEADER),
                error = lagging => status(error),
            }
        })
    }

    /// The [`departure`](Self::departure) for a call of etcd's API. As in etcd, a client that does
    /// not require a leader stays, unless the operator has limited the lag of this member.
    pub(crate) fn departure_if(&self, needs_leader: bool) -> Departure {
        match self.client.max_lag() {
            _ if needs_leader => self.departure(),
            Some(_) => self.client.lagging().map(status).boxed(),
            None => pending().boxed(),
        }
    }

    /// Completes when the caller has needed a login, but has had none, for the duration `time`. Its
    /// stream is then useless, but takes up room that other streams need.
    ///
    /// The status is not `Unauthenticated`, because etcd's Go client would then give up. Instead,
    /// the client reopens the stream with its current token.
    pub(crate) fn without_login(&self, identity: CallerIdentity, time: Duration) -> Departure {
        let etcd = self.clone();
        let mut changes = self.client.auth_changes();

        Box::pin(async move {
            loop {
                if etcd.lacks_login(&identity) {
                    tokio::time::sleep(time).await;
                    if etcd.lacks_login(&identity) {
                        return Status::unavailable("the stream has no valid login; log in first");
                    }
                }
                if changes.changed().await.is_err() {
                    // The member has stopped, which the stream reports on its own.
                    pending::<()>().await;
                }
            }
        })
    }

    /// Whether the caller needs a login and has none. A token that this member cannot verify yet
    /// does not count as missing.
    fn lacks_login(&self, identity: &CallerIdentity) -> bool {
        match self.client_for(identity) {
            Ok(client) => matches!(client.check_login(), Err(Error::Rejected(_))),
            Err(status) => status.code() == Code::Unauthenticated,
        }
    }

    /// Completes when this member has had no leader for `time`.
    pub(crate) fn leaderless(&self, time: Duration) -> impl Future<Output = ()> + Send + use<> {
        leaderless(self.leadership.clone(), time)
    }
}

/// Completes with the first of two departures.
pub(crate) fn first_of(one: Departure, other: Departure) -> Departure {
    Box::pin(async { select(one, other).await.factor_first().0 })
}

async fn leaderless(mut leadership: Receiver<Leadership>, time: Duration) {
    while leadership.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let found = leadership.wait_for(|now| now.leader.is_some()).map(drop);
        if tokio::time::timeout(time, found).await.is_err() {
            return;
        }
        if leadership.has_changed().is_err() {
            break;
        }
    }
    // The member has stopped, which the stream reports on its own.
    pending().await
}
