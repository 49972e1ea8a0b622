//! Tracks which of the clients' earlier certificates are still in use on this member, so that an
//! alert can be raised before they expire.
//!
//! A use is noted whenever such a certificate is admitted. This covers open connections too, because
//! both listeners check them again at short intervals.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_types::KeyDigest;
use tokio::time::Instant;

/// The longest time between two checks of an open connection that uses an earlier certificate.
pub(crate) const EARLIER_KEY_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// How long a certificate counts as in use after it was last admitted.
const IN_USE_FOR: Duration = EARLIER_KEY_CHECK_INTERVAL.saturating_mul(3);

/// When each key was last admitted.
#[derive(Default)]
pub(crate) struct EarlierKeys(Mutex<BTreeMap<KeyDigest, Instant>>);

impl EarlierKeys {
    pub(crate) fn note_use(&self, key: KeyDigest, now: Instant) {
        let mut last_uses = self.0.lock();
        let is_new = last_uses.insert(key, now).is_none();
        if is_new {
            last_uses.retain(|_, last_use| now - *last_use < IN_USE_FOR);
        }
    }

    pub(crate) fn in_use(&self, now: Instant) -> Vec<KeyDigest> {
        let last_uses = self.0.lock();
        let recent = last_uses.iter().filter(|(_, last_use)| now - **last_use < IN_USE_FOR);
        recent.map(|(key, _)| *key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_in_use_until_it_has_not_been_admitted_for_a_while() {
        let (keys, start) = (EarlierKeys::default(), Instant::now());
        let [stopped, running] = [1, 2].map(|byte| KeyDigest([byte; 32]));
        keys.note_use(stopped, start);
        keys.note_use(running, start);
        keys.note_use(running, start + EARLIER_KEY_CHECK_INTERVAL);

        assert_eq!(keys.in_use(start + EARLIER_KEY_CHECK_INTERVAL), [stopped, running]);
        assert_eq!(keys.in_use(start + IN_USE_FOR), [running]);
    }
}
