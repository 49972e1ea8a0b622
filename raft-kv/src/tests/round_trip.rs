//! A random history is saved in each way, and restored to a random moment with each option.
//! Everything that the cluster had then can be used again, unless its loss was announced and
//! accepted.
//!
//! Each case runs real members. `PROPTEST_CASES=100` tries more and other ones.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::archive::{Archiver, plan};
use super::backup::all;
use super::support::{block_on, cluster, config, end, open, retried, until};
use crate::auth::{AuthChange, hash_password};
use crate::backups::{
    BackupKey, Encryption, RestorePlan, RestoreTo, RestoredCluster, restore_backup,
};
use crate::certificates::Purge;
use crate::orchestration::{Object, ObjectBy, ObjectKey, Page, Task, Unreadable};
use crate::{KeyValue, Node, PutRequest, Revision};

const USERS: [&str; 2] = ["root", "app"];
const LEASE_TTL: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    PutWithLease(u8),
    Password(&'static str),
    Object(&'static str, u8),
    Task,
    /// Replaces the data key.
    Autolock,
    /// Also replaces the root and the key of secret objects. Later backups use a new key.
    Purge,
    Restart,
    ToggleArchiver,
}

fn step() -> impl Strategy<Value = Step> {
    use Step::{Autolock, Restart, ToggleArchiver};
    prop_oneof![
        1 => (0..3_u8).prop_map(Step::Put),
        1 => (0..3_u8).prop_map(Step::Delete),
        1 => (0..3_u8).prop_map(Step::PutWithLease),
        2 => prop::sample::select(&USERS[..]).prop_map(Step::Password),
        1 => (0..3_u8).prop_map(|id| Step::Object("service", id)),
        3 => (0..3_u8).prop_map(|id| Step::Object("secret", id)),
        7 => prop::sample::select(&[Step::Task, Autolock, Step::Purge, Restart, ToggleArchiver][..]),
    ]
}

/// The content of the cluster at one revision.
#[derive(Clone, Default)]
struct Moment {
    revision: Revision,
    keys: BTreeMap<Bytes, KeyValue>,
    secrets: BTreeMap<String, Result<Bytes, Unreadable>>,
    passwords: BTreeMap<&'static str, String>,
}

struct History {
    dir: PathBuf,
    key: Option<BackupKey>,
    node: Node,
    archiver: Option<Archiver>,
    now: Moment,
    moments: Vec<Moment>,
}

impl History {
    async fn begin(dir: &Path, key: Option<BackupKey>) -> Self {
        let node = cluster(dir, &["old"]).await.remove(0);
        let client = node.client();

        let mut now = Moment::default();
        for name in USERS {
            let password = Some(hash_password(name).unwrap().into());
            client.change_auth(AuthChange::UserAdd { name: name.into(), password }).await.unwrap();
            now.passwords.insert(name, name.into());
        }

        client
            .change_auth(AuthChange::UserGrant { name: "root".into(), role: "root".into() })
            .await
            .unwrap();
        client.change_auth(AuthChange::enable()).await.unwrap();

        let first = dir.join("first");
        let error = client.backup(&first, None, false).await.unwrap_err().to_string();
        assert!(error.contains("2 passwords"), "{error}");

        let mut history = Self { dir: dir.into(), key, node, archiver: None, now, moments: vec![] };
        history.toggle_archiver().await;
        history
    }

    async fn toggle_archiver(&mut self) {
        if let Some(archiver) = self.archiver.take() {
            return archiver.stop().await;
        }
        let client = self.node.client();
        let mut archiver = Archiver::start(
            &client,
            &self.dir.join("archive"),
            plan(self.key.as_ref()).allow_loss(true),
        );
        archiver.archived(self.now.revision).await;
        self.archiver = Some(archiver);
    }

    async fn take(mut self, step: Step) -> Self {
        let (client, objects) = (self.node.client(), self.node.orchestrator());
        let value = format!("value {}", self.now.revision);

        let is_settled = async || {
            let status = client.ca_status().await.unwrap();
            client.lock_status().await.unwrap().settled
                && status.rotation.is_none()
                && !status.rotation_requested
        };

        match step {
            Step::Put(key) => drop(client.put(key.to_string(), value).await.unwrap()),
            Step::Delete(key) => drop(client.delete(key.to_string()).await.unwrap()),
            Step::PutWithLease(key) => {
                let lease = client.grant_lease(LEASE_TTL).await.unwrap();
                client
                    .put_with(PutRequest::new(key.to_string(), value).with_lease(lease))
                    .await
                    .unwrap();
            }
            Step::Password(name) => {
                let password = Some(hash_password(&value).unwrap().into());
                client
                    .change_auth(AuthChange::UserPassword { name: name.into(), password })
                    .await
                    .unwrap();
                self.now.passwords.insert(name, value);
            }
            Step::Object(kind, id) => {
                let new = Object::new(
                    ObjectKey::new(kind, id.to_string()),
                    id.to_string(),
                    value.clone(),
                );
                match objects.object(&new.key).await.unwrap() {
                    Some(old) => {
                        objects.update(Object { version: old.version, ..new }).await.unwrap()
                    }
                    None => objects.create(new).await.unwrap(),
                };
                self.now
                    .secrets
                    .extend((kind == "secret").then(|| (id.to_string(), Ok(value.into()))));
            }
            Step::Task => drop(objects.create_task(Task::new("web", 1, value)).await.unwrap()),
            Step::Autolock => {
                for on in [true, false] {
                    client.autolock(on).await.unwrap();
                    until("the data key is replaced", &is_settled).await;
                }
                until("the disk is open", async || !client.lock_status().await.unwrap().locked)
                    .await;
            }
            Step::Purge => {
                if self.archiver.is_some() && self.key.is_some() {
                    self.toggle_archiver().await;
                }
                client.purge(Purge::default().keep_users(vec!["root".into()])).await.unwrap();
                until("the root is replaced", &is_settled).await;
                if self.key.is_some() {
                    self.key = Some(BackupKey::generate());
                    self.moments.clear();
                    std::fs::remove_dir_all(self.dir.join("archive")).unwrap();
                    self.toggle_archiver().await;
                }
            }
            Step::Restart => {
                if self.archiver.is_some() {
                    self.toggle_archiver().await;
                }
                end([self.node]).await;
                self.node = open(&self.dir.join("old")).await;
            }
            Step::ToggleArchiver => self.toggle_archiver().await,
        }

        // Users and leases change without a revision, so a moment lies between two writes.
        let client = self.node.client();
        self.now.revision = retried(async || client.put("mark", "begin").await).await;
        self.now.keys = all(&client).await;
        self.moments.push(self.now.clone());
        self.now.revision = client.put("mark", "end").await.unwrap();
        self.now.keys = all(&client).await;

        self
    }
}

/// Restores, and follows the advice of each rejection. Each must have a reason.
async fn restore(to: &Path, file: &Path, mut plan: RestorePlan) -> (RestoredCluster, RestorePlan) {
    loop {
        let why = match restore_backup(config(to, "new"), file, &plan).await {
            Ok(restored) => return (restored, plan),
            Err(error) => error.to_string(),
        };
        let is_early = plan.to != RestoreTo::End;
        let option = match () {
            () if why.contains("undo_revocations") && is_early => &mut plan.undo_revocations,
            () if why.contains("new_secrets") && is_early => &mut plan.new_secrets,
            () if why.contains("allow_loss") && plan.key.is_none() => &mut plan.allow_loss,
            () => panic!("{why}"),
        };
        assert!(!std::mem::replace(option, true), "{why}");
    }
}

async fn restore_and_use(file: &Path, plan: RestorePlan, then: &Moment) {
    let dir = tempfile::tempdir().unwrap();
    let (restored, plan) = restore(dir.path(), file, plan).await;
    let node = open(&dir.path().join("new")).await;
    let (client, objects) = (node.client(), node.orchestrator());
    retried(async || client.get("mark").await).await;
    let context = format!("{file:?} {restored:?}");
    // The restore warns if it knows only earlier leases and users.
    let is_exact = restored.records_time.is_none();

    let lasting = |keys: &BTreeMap<Bytes, KeyValue>| {
        // The restore adds the store's own fence.
        let restored = keys.values().filter(|kv| kv.key != "_rk/f");
        Vec::from_iter(restored.filter(|kv| is_exact || kv.lease == 0).cloned())
    };
    assert_eq!(lasting(&all(&client).await), lasting(&then.keys), "{context}");
    for kv in lasting(&then.keys).iter().filter(|kv| kv.lease != 0) {
        assert_eq!(
            client.keep_lease_alive(kv.lease).await.unwrap().body.granted,
            LEASE_TTL,
            "{context}"
        );
    }

    let mut secrets = then.secrets.clone();
    assert_eq!(plan.allow_loss, !restored.lost_secrets.is_empty(), "{context}");
    secrets.extend(restored.lost_secrets.iter().map(|name| (name.clone(), Err(Unreadable::Lost))));
    retried(async || {
        objects.create(Object::new(ObjectKey::new("secret", "new"), "new", "new")).await
    })
    .await;
    secrets.insert("new".into(), Ok("new".into()));
    let found = objects.objects("secret", ObjectBy::All, Page::all()).await.unwrap().items;
    let content = |object: Object| (object.name, object.unreadable.map_or(Ok(object.spec), Err));
    assert_eq!(BTreeMap::from_iter(found.into_iter().map(content)), secrets, "{context}");

    assert_eq!(
        restored.lost_passwords.is_empty(),
        plan.key.is_some() && !plan.new_secrets,
        "{context}"
    );
    for (name, password) in then.passwords.iter().filter(|_| is_exact) {
        let is_revoked =
            restored.kept_revocations.iter().any(|what| what.contains(&format!("user {name:?}")));
        let is_kept = !is_revoked && !restored.lost_passwords.iter().any(|lost| lost == name);
        assert_eq!(
            client.authenticate(name, password).await.is_ok(),
            is_kept,
            "{name} of {context}"
        );
    }
    end([node]).await;
}

async fn check(steps: &[Step], has_key: bool, moment: usize) {
    let dir = tempfile::tempdir().unwrap();
    let mut history = History::begin(dir.path(), has_key.then(BackupKey::generate)).await;
    for step in steps {
        history = history.take(*step).await;
    }
    if history.archiver.is_none() {
        history.toggle_archiver().await;
    }
    history.toggle_archiver().await;
    let History { key, node, now, moments, .. } = history;
    let (last, archive) = (dir.path().join("last"), dir.path().join("archive"));
    node.client().backup(&last, Encryption::new(key.as_ref(), true), false).await.unwrap();
    end([node]).await;

    let moment = moment % moments.len();
    let plain = RestorePlan::default().key(key);
    restore_and_use(&last, plain.clone(), &now).await;
    restore_and_use(&archive, plain.clone(), &now).await;
    let early = plain.to(RestoreTo::Revision(moments[moment].revision));
    restore_and_use(&archive, early.clone(), &moments[moment]).await;
    restore_and_use(&archive, early.new_secrets(true), &moments[moment]).await;
}

fn settings() -> ProptestConfig {
    let usual = ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::default() };
    let few = ProptestConfig { cases: 2, rng_seed: RngSeed::Fixed(1), ..usual.clone() };
    if std::env::var_os("PROPTEST_CASES").is_some() { usual } else { few }
}

proptest! {
    #![proptest_config(settings())]

    #[test]
    #[ignore = "slow"]
    fn everything_can_be_used_after_a_restore(
        steps in prop::collection::vec(step(), 8..16),
        has_key in prop::bool::weighted(0.8),
        moment: Index,
    ) {
        block_on(check(&steps, has_key, moment.index(steps.len())));
    }
}

#[test]
#[ignore = "slow"]
fn secrets_survive_a_data_key_that_is_in_no_file() {
    let steps = [Step::ToggleArchiver, Step::Autolock, Step::Object("secret", 0), Step::Autolock];
    block_on(check(&steps, true, 2));
}

#[test]
#[ignore = "slow"]
fn without_a_key_each_loss_is_named() {
    block_on(check(&[Step::Object("secret", 0)], false, 0));
}
