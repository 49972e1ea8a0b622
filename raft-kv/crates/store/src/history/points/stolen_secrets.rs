//! **Property:** a rollback never restores the content of a secret from before a key compromise,
//! unless the request explicitly allows that.

use raft_kv_types::codec::{Reader, Wire};
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    FIRST_OBJECT_KEY, KeyRange, PointChange, SealedSecret, SecretRollback, wire_struct,
};

use super::compare::{VersionPair, rewritten};
use super::records::rolled_back;
use super::segments::ChangedSince;
use crate::apply::error::ApplyError;
use crate::tables::StateView;
use crate::tables::format::VersionRecord;

const SECRETS: &str = "_rk/o/secret/";
/// The number of names in a rejection.
const MAX_NAMES: usize = 20;

/// The first fields of a stored object.
struct Secret {
    key: (String, String),
    name: String,
    labels: Vec<(String, String)>,
    refs: Vec<(String, String)>,
    spec: SealedSecret,
}
wire_struct!(Secret { key, name, labels, refs, spec });

/// Rejects a rollback that would restore a secret that was encrypted with one of the first `stolen`
/// object keys.
pub fn check_stolen_secrets(
    view: &dyn StateView,
    change: &PointChange,
    stolen: u64,
) -> Result<(), ApplyError> {
    let PointChange::Rollback { point, prefix, secrets: SecretRollback::Check, .. } = change else {
        return Ok(());
    };
    let Some((pin, range)) = rolled_back(view, point, prefix.as_ref())? else { return Ok(()) };
    if stolen == 0 || !range.contains(SECRETS.as_bytes()) {
        return Ok(());
    }

    let name_if_stolen = |key: &[u8], version: Option<VersionRecord>| {
        let value = version.map(|version| version.value(view, key)).transpose()?;
        let secret = value.and_then(|value| Secret::decode(&mut Reader::new(value)).ok());
        let is_stolen =
            |secret: &Secret| secret.spec.key().is_some_and(|key| key < FIRST_OBJECT_KEY + stolen);
        Ok::<_, StorageFailure>(secret.filter(is_stolen).map(|secret| secret.name))
    };

    let mut names = Vec::new();
    for key in ChangedSince::new(view, pin, &KeyRange::prefix(SECRETS), None)? {
        let key = key?;
        if let Some(VersionPair { then, now, .. }) = rewritten(view, &key, pin, None)?
            && name_if_stolen(&key, now)?.is_none()
        {
            names.extend(name_if_stolen(&key, then)?);
        }
        if names.len() > MAX_NAMES {
            names[MAX_NAMES] = "and more".into();
            break;
        }
    }

    if names.is_empty() {
        return Ok(());
    }

    let why = format!(
        "it would restore secrets from before the compromise: {}; add --keep-secrets to leave all \
         secrets unchanged, or add --revert-secrets and replace them afterwards",
        names.join(", ")
    );
    Err(Rejection::invalid("rollback", why).into())
}
