//! One call of the manager's function. Whatever the call does, it must affect only its own key.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::time::Duration;

use tokio::sync::watch;

use super::leader::Leader;
use super::retry_queue::Next;
use crate::leadership::catch_panic;

/// Why a call has not succeeded.
pub(super) enum Failure {
    /// The call has returned an error or panicked.
    Error(String),
    /// The call was dropped after this time.
    TimedOut(Duration),
    /// The call was not made, because the key's previous call could not be dropped yet.
    Blocked,
}

impl Failure {
    pub fn is_stall(&self) -> bool {
        !matches!(self, Self::Error(_))
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error(error) => f.write_str(error),
            Self::TimedOut(timeout) => write!(f, "the call has not returned within {timeout:?}"),
            Self::Blocked => f.write_str(
                "a call is blocking its thread, and can't be cancelled; if it never returns, \
                 restart the manager that is the leader",
            ),
        }
    }
}

/// The keys for which the manager's code is running. A call that blocks its thread stays in this set
/// after the controller has given up on it, even beyond the end of the term.
#[derive(Clone, Debug, Default)]
pub(super) struct KeysInUse(watch::Sender<BTreeSet<String>>);

impl KeysInUse {
    pub fn current(&self) -> BTreeSet<String> {
        self.0.borrow().clone()
    }

    pub async fn wait_until_empty(&self) {
        let _ = self.0.subscribe().wait_for(BTreeSet::is_empty).await;
    }
}

/// A call that has not ended. Its key is in use until the call is dropped.
pub(super) struct Call<S, C> {
    leader: Leader<S, C>,
    pub key: String,
    in_use: KeysInUse,
}

impl<S: Clone, C: Clone> Call<S, C> {
    pub fn new(leader: Leader<S, C>, key: String, in_use: &KeysInUse) -> Self {
        in_use.0.send_modify(|keys| keys.extend([key.clone()]));
        Self { leader, key, in_use: in_use.clone() }
    }

    /// Calls the manager's function, and turns its error or panic into a text.
    pub async fn run<F, Fut, E>(self, reconcile: &F) -> Result<Next, String>
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        let call = async {
            let result = reconcile(self.leader.clone(), self.key.clone()).await;
            result.map_err(|error| error.to_string())
        };
        catch_panic(call).await.unwrap_or_else(|panic| Err(format!("panic: {panic}")))
    }
}

impl<S, C> Drop for Call<S, C> {
    fn drop(&mut self) {
        self.in_use.0.send_modify(|keys| _ = keys.remove(&self.key));
    }
}
