//! Limits logins. A password check takes tens of milliseconds of CPU time, so checks run on
//! separate threads, and only a few run at a time.
//!
//! Each client's logins are queued behind each other, so a client can delay other clients by at
//! most one check. After too many wrong passwords for a user, that client must wait, but the user
//! can still log in from elsewhere.
//!
//! Repeating a wrong password is not a new guess, so it is rejected without a check. This keeps a
//! program with an outdated password from locking out others that share its certificate and
//! address.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use parking_lot::Mutex;
use raft_kv_net::{FailureLimit, FailureLimiter, FairQueue};
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, NotDone};

use crate::internal_limits::MAX_AUTH_NAME_BYTES;
use crate::threads::request_permit::RequestPermit;

/// Maximum number of concurrent password checks; further logins wait. No matter how many logins one
/// caller sends, another caller waits for only one of them.
const MAX_PASSWORD_CHECKS: usize = 2;
/// Maximum number of recent wrong passwords for one user from one client; further attempts of this
/// client must wait. A client is a certificate at an address (for IPv6, in one /64 network).
const MAX_WRONG_PASSWORDS_PER_CLIENT: u32 = 10;
/// After each such interval, one wrong password of a client is forgotten.
const WRONG_PASSWORD_DECAY_PER_CLIENT: Duration = Duration::from_secs(3);
/// Maximum number of recent wrong passwords from all clients. Beyond it, clients with recent wrong
/// passwords must wait.
const MAX_WRONG_PASSWORDS: u32 = 200;
/// After each such interval, one of the wrong passwords from all clients is forgotten.
const WRONG_PASSWORD_DECAY: Duration = Duration::from_millis(100);

/// A client, identified by its certificate and its address. Many users can share one client.
type LoginClient = (Option<NodeId>, Option<IpAddr>);

/// The number of wrong passwords that are remembered.
const MAX_REMEMBERED_GUESSES: usize = 1024;

/// The logins at this member.
pub(crate) struct LoginLimiter {
    checks: FairQueue<LoginClient>,
    /// Wrong passwords by client and user name.
    wrong: Arc<FailureLimiter<(LoginClient, String)>>,
    /// The most recent wrong guesses. They are kept as HMACs, whose key is never stored.
    known_wrong: Arc<Mutex<VecDeque<hmac::Tag>>>,
    digest_key: hmac::Key,
}

impl LoginLimiter {
    /// Creates a limiter that has seen no logins.
    pub(crate) fn new() -> Self {
        let per_client = FailureLimit {
            max: MAX_WRONG_PASSWORDS_PER_CLIENT,
            decay: WRONG_PASSWORD_DECAY_PER_CLIENT,
        };
        let in_all = FailureLimit { max: MAX_WRONG_PASSWORDS, decay: WRONG_PASSWORD_DECAY };
        Self {
            checks: FairQueue::new(MAX_PASSWORD_CHECKS, MAX_PASSWORD_CHECKS),
            wrong: Arc::new(FailureLimiter::new(per_client, in_all)),
            known_wrong: Arc::default(),
            digest_key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
        }
    }

    /// Waits for the client's turn, and then checks a password for `user` with `is_correct`.
    /// `guess` must contain everything that the result depends on: the password and the stored
    /// hash.
    ///
    /// # Errors
    /// Returns [`NotDone::Busy`] if the client's turn does not come in time, and
    /// [`NotDone::TooManyWrongPasswords`] if the client must wait.
    pub(crate) async fn check(
        &self,
        client: LoginClient,
        user: &str,
        guess: &[u8],
        timeout: Duration,
        is_correct: impl FnOnce() -> bool + Send + 'static,
    ) -> Result<bool, Error> {
        let digest = hmac::sign(
            &self.digest_key,
            &[format!("{client:?} {user:?} ").as_bytes(), guess].concat(),
        );

        let is_known =
            || self.known_wrong.lock().iter().any(|wrong| wrong.as_ref() == digest.as_ref());
        if is_known() {
            return Ok(false);
        }

        let turn = tokio::time::timeout(timeout, self.checks.turn(client, 1)).await;
        let turn = turn.map_err(|_| Error::NotDone(NotDone::Busy))?;
        // The same attempt may have been checked in the meantime.
        if is_known() {
            return Ok(false);
        }

        // Truncate the name to bound the limiter's memory. No real user has a longer name.
        let attempt = (client, user.chars().take(MAX_AUTH_NAME_BYTES).collect::<String>());
        if let Some(retry_after) = self.wrong.wait(&attempt, Instant::now()) {
            return Err(Error::NotDone(NotDone::TooManyWrongPasswords { retry_after }));
        }

        let wrong = self.wrong.clone();
        let known_wrong = self.known_wrong.clone();
        let check = move || {
            let correct = is_correct();
            if !correct {
                wrong.failed(attempt, Instant::now());
                let mut known_wrong = known_wrong.lock();
                known_wrong.truncate(MAX_REMEMBERED_GUESSES - 1);
                known_wrong.push_front(digest);
            }
            correct
        };

        // The check continues if the client disconnects, so it must keep the turn.
        let permit = RequestPermit::current().and(turn);
        Ok(permit.spawn_blocking(check).await.expect("checking a password does not panic"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::task::{Context, Waker};

    use super::*;

    fn from(node: u64, last: u8) -> LoginClient {
        (Some(NodeId(node)), Some(IpAddr::from([10, 0, 0, last])))
    }

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// 400 logins of one client wait. The first login of another one begins as soon as one of the
    /// running checks ends.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn flood_of_logins_delays_others_by_one_check() {
        let limiter = Arc::new(LoginLimiter::new());
        let (begun, checks) = mpsc::channel();

        // A check reports that it has begun, and ends when the test drops `end`.
        let login = |node: u64| {
            let (limiter, begun) = (limiter.clone(), begun.clone());
            Box::pin(async move {
                let (end, ended) = mpsc::channel::<()>();
                let check = move || {
                    let _ = begun.send((node, end));
                    let _ = ended.recv();
                    true
                };
                limiter.check(from(node, 1), "alice", b"", TIMEOUT, check).await
            })
        };

        let next = || checks.recv_timeout(TIMEOUT).expect("a check begins");
        let flood: Vec<_> = (0..400).map(|_| tokio::spawn(login(1))).collect();
        let mut running: Vec<_> = (0..MAX_PASSWORD_CHECKS).map(|_| next()).collect();

        let mut other = login(2);
        assert!(other.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

        running.pop();
        let other = tokio::spawn(other);
        assert_eq!(next().0, 2, "it does not wait for the flood");
        assert_eq!(other.await.unwrap(), Ok(true));

        flood.iter().for_each(tokio::task::JoinHandle::abort);
    }

    #[tokio::test]
    async fn a_repeated_wrong_password_locks_out_nobody() {
        let limiter = LoginLimiter::new();
        for _ in 0..10 * MAX_WRONG_PASSWORDS_PER_CLIENT {
            assert_eq!(
                limiter.check(from(1, 1), "alice", b"old", TIMEOUT, || false).await,
                Ok(false)
            );
        }
        assert_eq!(limiter.check(from(1, 1), "alice", b"new", TIMEOUT, || true).await, Ok(true));
    }

    #[tokio::test]
    async fn wrong_passwords_lock_out_only_their_client() {
        let limiter = LoginLimiter::new();
        let login = async |client: LoginClient, user: &str, correct: bool| {
            limiter.check(client, user, &rand::random::<[u8; 16]>(), TIMEOUT, move || correct).await
        };
        for _ in 0..MAX_WRONG_PASSWORDS_PER_CLIENT {
            assert_eq!(login(from(1, 1), "alice", false).await, Ok(false));
        }
        let limited = login(from(1, 1), "alice", true).await;
        assert!(
            matches!(limited, Err(Error::NotDone(NotDone::TooManyWrongPasswords { .. }))),
            "{limited:?}"
        );
        for (client, user) in [(from(1, 2), "alice"), (from(2, 1), "alice"), (from(1, 1), "bob")] {
            assert_eq!(login(client, user, true).await, Ok(true));
        }
    }
}
