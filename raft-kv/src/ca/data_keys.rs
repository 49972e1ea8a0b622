//! Manages this member's copy of the data keys, which encrypt the cluster's secrets. The member
//! stores new data keys, removes old keys, and locks its disk if autolock is enabled. The leader
//! also drives the rotation of data keys, according to the rules in the store's `trust/sealing`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::call;
use raft_kv_pki::endpoints::connect_first;
use raft_kv_pki::ext::UnlockKeyExt;
use raft_kv_pki::{DataKeyCipher, UnlockKey};
use raft_kv_remote::outgoing::{send_request, unexpected};
use raft_kv_store::DataKeyAction;
use raft_kv_types::error::{Error, NotDone, Rejection, StorageFailure};
use raft_kv_types::{
    AutolockStatus, CaRequest, CaResponse, DataKey, DataKeyId, MemberRecord, NodeId,
    PendingDataKey, ResealedSecret, SealingKeys, SealingState, SecretLocation, SecretString,
    TrustChange,
};
use zeroize::Zeroizing;

use super::issue::{CA_KEY, Ca, TOKEN_SECRET};
use crate::internal_limits::{MAX_RESEALED_SECRETS_PER_CHANGE, NEXT_ENDPOINT_DELAY};
use crate::member::clock::now_seconds;
use crate::member::disk::keystore::Keystore;
use crate::member::disk::unlock::serve_key;
use crate::member::health::background_tasks::{NextRound, RoundResult};

/// Length of the key that signs tokens, in bytes.
const TOKEN_KEY_BYTES: usize = 32;
/// The name of a data key in errors.
const DATA_KEY: &str = "data key";
/// The encryption context of the unlock key.
pub(crate) const UNLOCK_KEY: &str = "unlock key";
/// The encryption context of the key that signs authentication tokens.
pub(crate) const TOKEN_KEY: &str = "token key";
/// The encryption context of a key for secret objects.
pub(crate) const OBJECT_KEY: &str = "object key";
/// Interval between checks while a change is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks otherwise.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for fetching keys from another member.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The encryption context of a user's password hash.
pub(crate) fn password_of(user: &str) -> String {
    format!("password of {user}")
}

/// Generates a key that signs users' tokens.
pub(crate) fn new_token_key() -> Zeroizing<[u8; TOKEN_KEY_BYTES]> {
    Zeroizing::new(rand::random())
}

fn encryption_context(location: &SecretLocation) -> String {
    match location {
        SecretLocation::Authority(_) => CA_KEY.into(),
        SecretLocation::Token(_) => TOKEN_SECRET.into(),
        SecretLocation::User(name) => password_of(name),
        SecretLocation::UnlockKey => UNLOCK_KEY.into(),
        SecretLocation::ObjectKey(_) => OBJECT_KEY.into(),
    }
}

/// Whether the status of autolock contains the unlock key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UnlockKeyInStatus {
    /// The status contains the key, if autolock is on.
    Included,
    /// The status does not contain the key.
    Omitted,
}

impl Ca {
    /// Runs one round of the background task: brings this member's keys up to date with the state
    /// and, on the leader, advances a rotation of the data key.
    pub(crate) async fn update_data_keys(&self) -> RoundResult {
        let mut changes = self.member.runtime.trust_changes();
        changes.mark_unchanged();

        // A member that has just joined needs its keys as soon as it has a state.
        if let Err(Error::NotDone(NotDone::NoState)) = self.member.current_header() {
            return Ok(NextRound::on_change(changes, BUSY_INTERVAL));
        }

        let sealing = self.member.read(raft_kv_store::read::sealing)?;
        let missing = |id: DataKeyId| !self.member.keyring.holds(id);
        if missing(sealing.active) || sealing.old.is_some_and(missing) {
            self.fetch_key(sealing.active, |_| true).await?;
        }

        if self.member.keyring.active() < sealing.active {
            self.on_disk(|keystore| keystore.activate(sealing.active))?;
            tracing::info!(key = sealing.active, "activated a new data key");
        }

        // Lock the disk before storing the next key, so that the key never reaches the disk in
        // plaintext. However, a damaged unlock key must not keep a stolen data key in use, so any
        // error is returned only at the end of the round.
        let locked = self.lock_disk(&sealing);

        // This error is also deferred: if the next key is lost, the leader must still get the
        // chance to replace it.
        let stored = match &sealing.next {
            Some(next) => self.store_next(next).await,
            None => Ok(()),
        };

        let oldest = sealing.old.unwrap_or(sealing.active);
        if self.member.keyring.sealing_keys().keys.iter().any(|key| key.id < oldest) {
            self.on_disk(|keystore| keystore.forget_before(oldest))?;
        }

        if self.member.leads() {
            self.advance_key_replacement(sealing.version).await?;
        }

        locked.and(stored)?;
        let interval = if sealing.is_settled() { IDLE_INTERVAL } else { BUSY_INTERVAL };
        Ok(NextRound::on_change(changes, interval))
    }

    /// Locks or unlocks this member's disk if the unlock key has changed.
    fn lock_disk(&self, sealing: &SealingState) -> Result<(), Error> {
        if self.keystore.version() < sealing.version {
            let unlock = self.unlock_key(sealing)?;
            let credentials = self.member.trust.credentials();
            self.on_disk(|keystore| {
                keystore.relock(sealing.version, unlock.as_ref(), &credentials)
            })?;
            tracing::info!(autolock = unlock.is_some(), "encrypted this member's keys again");
        }
        Ok(())
    }

    /// Changes this member's keystore. The member stops if that fails.
    pub(super) fn on_disk<T>(
        &self,
        change: impl FnOnce(&Keystore) -> Result<T, StorageFailure>,
    ) -> Result<T, Error> {
        // Blocking is acceptable here, because the file is small and rarely changes.
        change(&self.keystore).map_err(|failed| {
            let error = Error::Stopped(failed.into());
            self.member.runtime.fail(error.clone());
            error
        })
    }

    /// Stores the next data key and then reports it to the cluster.
    async fn store_next(&self, next: &PendingDataKey) -> Result<(), Error> {
        if !self.member.keyring.holds(next.id) {
            // Not even the proposer has stored the key yet, so there is no member to fetch it from.
            if next.stored.is_empty() {
                return Ok(());
            }
            self.fetch_key(next.id, |member| next.stored.contains(&member)).await?;
        }

        if !next.stored.contains(&self.member.me) {
            self.propose_trust(TrustChange::KeyStored { id: next.id, node: self.member.me })
                .await?;
        }
        Ok(())
    }

    /// Fetches the data key `id`, and any earlier keys that are still in use, from the first member
    /// that returns it.
    async fn fetch_key(
        &self,
        id: DataKeyId,
        may_have_it: impl Fn(NodeId) -> bool,
    ) -> Result<(), Error> {
        let mut members = self.member.read(raft_kv_store::read::members)?;
        members.retain(|member| {
            let id = member.record.id;
            id != self.member.me && may_have_it(id)
        });

        let missing = || Error::from(Rejection::invalid(DATA_KEY, "no other member returned it"));
        let members = &members;
        let ask = |at: usize| async move {
            let mut keys = self.ask_for_keys(&members[at].record).await?.keys;
            keys.retain(|key| key.id <= id);
            if keys.iter().any(|key| key.id == id) { Ok(keys) } else { Err(missing()) }
        };

        let keys = connect_first(members.len(), NEXT_ENDPOINT_DELAY, ask).await;
        let keys = keys.map_err(|mut errors| errors.pop().unwrap_or_else(missing))?;

        self.on_disk(|keystore| keystore.add(&keys))?;
        tracing::info!(key = id, "fetched a data key from another member");
        Ok(())
    }

    async fn ask_for_keys(&self, member: &MemberRecord) -> Result<SealingKeys, Error> {
        let others = self.member.others.upgrade().ok_or(Error::NotDone(NotDone::ShuttingDown))?;
        // The dialer checks the member's public key against the member's record.
        let connecting = others.dialer(&member.addr, member.id);
        match send_request(connecting, call::Trust(CaRequest::Keys), FETCH_TIMEOUT).await? {
            CaResponse::Keys(keys) => Ok(keys),
            other => Err(unexpected(&other)),
        }
    }

    /// Advances the rotation of the data key by one step. Only the leader calls this. `locked` is
    /// the version of the unlock key that the current round has already handled.
    async fn advance_key_replacement(&self, locked: u64) -> Result<(), Error> {
        let now = now_seconds();
        match self.member.read(|view| {
            raft_kv_store::read::seal_step(view, now, MAX_RESEALED_SECRETS_PER_CHANGE)
        })? {
            DataKeyAction::Settled | DataKeyAction::Wait { .. } => Ok(()),
            DataKeyAction::Activate(id) => {
                // This member may still be fetching the key.
                let Some(key) = self.member.keyring.key(id) else { return Ok(()) };
                let token_key = key.seal(TOKEN_KEY, new_token_key().as_ref());
                self.propose_trust(TrustChange::KeyActivate { id, token_key }).await
            }
            DataKeyAction::Reseal(secrets) => {
                let SealingState { active, old, .. } =
                    self.member.read(raft_kv_store::read::sealing)?;
                if self.member.keyring.active() != active
                    || old.is_some_and(|old| !self.member.keyring.holds(old))
                {
                    // This member will have both keys soon.
                    return Ok(());
                }

                let mut items = Vec::with_capacity(secrets.len());
                for (location, old) in secrets {
                    let what = encryption_context(&location);
                    // A secret that cannot be decrypted is already lost, and must not keep a stolen
                    // key in use.
                    let plain = self.member.keyring.open(&what, &old).unwrap_or_else(|error| {
                        tracing::error!(secret = location.secret().name(), %error, "a damaged secret is replaced by random bytes");
                        rand::random::<[u8; 32]>().to_vec()
                    });
                    let new = self.member.keyring.seal(&what, &Zeroizing::new(plain));
                    items.push(ResealedSecret { location, old, new });
                }
                self.propose_trust(TrustChange::Reseal { items }).await
            }
            DataKeyAction::Settle(id) => {
                self.propose_trust(TrustChange::KeySettle { id }).await?;
                tracing::info!(key = id, "all secrets are encrypted with the new data key");
                Ok(())
            }
            DataKeyAction::Create(id) => self.create_data_key(id, locked).await,
        }
    }

    /// Creates the next data key, whose number is at least `id`. The key is stored only after the
    /// log has assigned its number, so that two keys never share a number.
    async fn create_data_key(&self, id: DataKeyId, locked: u64) -> Result<(), Error> {
        let sealing = self.member.read(raft_kv_store::read::sealing)?;
        // The disk must be locked first. Also, if this member holds the pending key, that key is
        // not lost and is merely waiting for the other members.
        let is_waiting = sealing.next.is_some_and(|next| self.member.keyring.holds(next.id));
        if locked < sealing.version || is_waiting {
            return Ok(());
        }

        // After a recovery without the log, the keyring may be ahead of the state.
        let held_keys = self.member.keyring.sealing_keys().keys;
        let id = held_keys.iter().map(|key| key.id + 1).fold(id, DataKeyId::max);

        self.propose_trust(TrustChange::KeyNext { id, now: now_seconds() }).await?;
        self.on_disk(|keystore| keystore.add(&[DataKey::generate(id)]))
    }

    /// Decrypts the unlock key in the state.
    pub(crate) fn unlock_key(&self, sealing: &SealingState) -> Result<Option<UnlockKey>, Error> {
        let Some(sealed) = &sealing.unlock else { return Ok(None) };
        let bytes = Zeroizing::new(self.member.keyring.open(UNLOCK_KEY, sealed)?);
        let damaged = || Rejection::invalid(UNLOCK_KEY, "the stored key is damaged; rotate it");
        Ok(Some(UnlockKey::from_bytes(&bytes).ok_or_else(damaged)?))
    }

    /// Waits until autolock is enabled, and then serves the unlock key on a local socket to the
    /// owner of the data directory `dir`.
    pub(crate) async fn serve_unlock_key(self: Arc<Self>, dir: PathBuf) {
        let current =
            || self.unlock_key(&self.member.read(raft_kv_store::read::sealing).ok()?).ok()?;

        let mut changes = self.member.runtime.trust_changes();
        while current().is_none() {
            // Poll as well, because the data key that decrypts the unlock key may arrive without
            // another change to the state.
            if let Ok(Err(_)) = tokio::time::timeout(IDLE_INTERVAL, changes.changed()).await {
                return;
            }
        }

        if let Err(error) = serve_key(&dir, current).await {
            tracing::warn!(%error, "`raft-kv autolock show-key` needs a certificate, because the \
                                    local socket has failed");
        }
    }

    /// Returns the keys that a new member needs.
    pub(crate) fn keys_for_new_member(&self) -> Result<SealingKeys, Error> {
        let sealing = self.member.read(raft_kv_store::read::sealing)?;
        let unlock = self.unlock_key(&sealing)?;

        let key = |unlock: UnlockKey| {
            let bytes = unlock.as_bytes().try_into().expect("an unlock key has 32 bytes");
            (sealing.version, DataKey { id: sealing.version, key: Zeroizing::new(bytes) })
        };
        Ok(SealingKeys { unlock: unlock.map(key), ..self.member.keyring.sealing_keys() })
    }

    /// Enables or disables autolock. Does nothing if autolock is already in the requested state.
    pub(crate) async fn autolock(&self, on: bool, timeout: Duration) -> Result<CaResponse, Error> {
        let sealing = self.member.read(raft_kv_store::read::sealing)?;
        let is_on = sealing.unlock.is_some();

        match (on, is_on) {
            (true, true) => self.lock_status(UnlockKeyInStatus::Included),
            (true, false) => self.lock_with(UnlockKey::generate(), &sealing, timeout).await,
            (false, true) => {
                self.propose_trust(TrustChange::Unlock { key: None, version: sealing.version })
                    .await?;
                self.lock_status(UnlockKeyInStatus::Omitted)
            }
            (false, false) => self.lock_status(UnlockKeyInStatus::Omitted),
        }
    }

    /// Replaces the cluster's unlock key.
    pub(crate) async fn rotate_unlock_key(
        &self,
        key: Option<SecretString>,
        timeout: Duration,
    ) -> Result<CaResponse, Error> {
        let sealing = self.member.read(raft_kv_store::read::sealing)?;
        if sealing.unlock.is_none() {
            let why = "there is none, because autolock is off; `raft-kv autolock on` creates one";
            return Err(Rejection::invalid(UNLOCK_KEY, why).into());
        }

        let key = key.map_or_else(|| Ok(UnlockKey::generate()), |key| key.0.parse())?;
        self.lock_with(key, &sealing, timeout).await
    }

    /// Makes `key` the unlock key, and waits for most of `timeout` until the data key has been
    /// replaced.
    async fn lock_with(
        &self,
        key: UnlockKey,
        sealing: &SealingState,
        timeout: Duration,
    ) -> Result<CaResponse, Error> {
        let sealed = self.member.keyring.seal(UNLOCK_KEY, key.as_bytes());
        let change = TrustChange::Unlock { key: Some(sealed), version: sealing.version };

        let mut changes = self.member.runtime.trust_changes();
        // This change also requests a new data key. The leader completes that rotation even if this
        // member fails.
        self.propose_trust(change).await?;

        let settled = async {
            while !self.member.read(raft_kv_store::read::sealing)?.is_settled() {
                if changes.changed().await.is_err() {
                    break;
                }
            }
            Ok::<_, Error>(())
        };

        // If this takes too long, respond with the new key and an unsettled status.
        if let Ok(ended) = tokio::time::timeout(timeout.mul_f64(0.8), settled).await {
            ended?;
        }
        self.lock_status(UnlockKeyInStatus::Included)
    }

    /// Returns the status of autolock, including the unlock key if requested.
    pub(crate) fn lock_status(&self, unlock_key: UnlockKeyInStatus) -> Result<CaResponse, Error> {
        let (sealing, step) = self.member.read(|view| {
            Ok((
                raft_kv_store::read::sealing(view)?,
                raft_kv_store::read::seal_step(view, now_seconds(), 1)?,
            ))
        })?;

        let key = match unlock_key {
            UnlockKeyInStatus::Included => self.unlock_key(&sealing)?,
            UnlockKeyInStatus::Omitted => None,
        };
        let pending = if let DataKeyAction::Wait { pending } = step { pending } else { Vec::new() };
        let status = AutolockStatus {
            locked: sealing.unlock.is_some(),
            version: sealing.version,
            active: sealing.active,
            settled: sealing.is_settled(),
            pending,
            key: key.map(|key| key.to_text().into()),
        };
        Ok(CaResponse::Lock(status))
    }
}
