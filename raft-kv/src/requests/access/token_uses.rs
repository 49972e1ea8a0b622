//! Tracks the use of login tokens in order to expire them. As with etcd's default tokens, a token
//! expires on a member when it has not been used there for its time to live. Its creation counts as
//! a use on all members, and an open stream counts as a continuous use.
//!
//! Uses are tracked only in memory. If a member forgets a token, the client logs in again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::auth_token::Claims;
use crate::member::clock::now_millis;

/// Maximum number of tokens per user whose last use a member remembers, in addition to the tokens
/// of open streams. For any other token, the TTL counts from the login.
const MAX_TOKENS_PER_USER: usize = 10_000;

/// The time of a token's last use, in milliseconds since 1970. Each [`TokenInUse`] has a clone.
type LastUse = Arc<AtomicI64>;

/// Keeps a token from expiring at this member until it is dropped; see
/// [`LocalMember::keep_token`](crate::LocalMember::keep_token).
#[derive(Debug)]
pub struct TokenInUse(LastUse);

impl Drop for TokenInUse {
    fn drop(&mut self) {
        self.0.fetch_max(now_millis(), Ordering::Relaxed);
    }
}

/// The tokens that were used at this member.
pub(crate) struct TokenUses {
    /// The time to live, in milliseconds.
    ttl: i64,
    /// Tokens by user and creation time. Each user has a separate limit, so one user cannot evict
    /// other users' tokens.
    users: Mutex<HashMap<String, HashMap<i64, LastUse>>>,
}

impl TokenUses {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { ttl: i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX), users: Mutex::default() }
    }

    /// Begins a use of a token whose signature has been checked. Returns `None` if the token has
    /// expired by `now`.
    pub(crate) fn begin(&self, claims: &Claims, now: i64) -> Option<TokenInUse> {
        let is_recent = |time: i64| now.saturating_sub(time) < self.ttl;
        let is_valid =
            |last: &LastUse| Arc::strong_count(last) > 1 || is_recent(last.load(Ordering::Relaxed));

        let mut users = self.users.lock();
        let tokens = users.entry(claims.user.clone()).or_default();
        if let Some(last) = tokens.get(&claims.created) {
            return is_valid(last).then(|| TokenInUse(last.clone()));
        }
        if !is_recent(claims.created) {
            return None;
        }

        tokens.retain(|_, last| is_valid(last));
        if tokens.len() >= MAX_TOKENS_PER_USER {
            let unused = tokens.iter().filter(|(_, last)| Arc::strong_count(last) == 1);
            if let Some((&oldest, _)) = unused.min_by_key(|(_, last)| last.load(Ordering::Relaxed))
            {
                tokens.remove(&oldest);
            }
        }

        let last = LastUse::new(AtomicI64::new(claims.created));
        tokens.insert(claims.created, last.clone());
        Some(TokenInUse(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn claims(user: &str, created: i64) -> Claims {
        Claims { user: user.into(), password_revision: 1, revision: 1, key: 1, created }
    }

    /// Whether a token with a time to live of 12 hours is accepted at each of these hours after its
    /// creation.
    fn accepted<const N: usize>(hours: [i64; N]) -> [bool; N] {
        let (uses, token) =
            (TokenUses::new(Duration::from_secs(12 * 3600)), claims("u", now_millis()));
        hours.map(|hour| {
            let now = token.created + hour * HOUR;
            uses.begin(&token, now).map(|used| used.0.store(now, Ordering::Relaxed)).is_some()
        })
    }

    #[test]
    fn a_token_expires_only_when_it_is_not_used() {
        assert_eq!(accepted([11, 22, 33, 45, 46]), [true, true, true, false, false]);
        assert_eq!(accepted([12]), [false]);
    }

    #[test]
    fn many_logins_displace_only_idle_tokens_of_their_user() {
        let (uses, now) = (TokenUses::new(Duration::from_secs(3600)), now_millis());
        let stream = uses.begin(&claims("u", now), now);
        uses.begin(&claims("other", now), now);
        let idle = (1..MAX_TOKENS_PER_USER as i64).map(|age| (now - age, LastUse::new(now.into())));
        uses.users.lock().get_mut("u").unwrap().extend(idle);
        uses.begin(&claims("u", now + 1), now).unwrap();
        assert_eq!(
            ["u", "other"].map(|user| uses.users.lock()[user].len()),
            [MAX_TOKENS_PER_USER, 1]
        );
        assert!(uses.begin(&claims("u", now), now + 100 * HOUR).is_some(), "{stream:?} is open");
    }
}
