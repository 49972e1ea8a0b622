//! Stored responses for retried requests: a request with a client-chosen ID is executed at most
//! once, even if the client retries it or the leader changes.
//!
//! Rejections are stored like other responses. Otherwise a delayed duplicate could execute a
//! request that its client believes to have failed. Only the newest response of each client is
//! kept. If there are too many clients, the least recently used one is removed, which is the same
//! one on every member.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{AuthRejection, Rejection, StorageFailure};
use raft_kv_types::{IdempotencyKey, Revision, wire_struct};

use super::apply_batch::ApplyBatch;
use super::apply_error::ApplyError;
use crate::command::CommandResponse;
use crate::limits::{MAX_RETRY_CLIENTS, MAX_RETRY_RESPONSE_BYTES};
use crate::mutation;
use crate::store::format::{load, meta, tagged};
use crate::store::{StateView, Table};

/// The revision right after a request, and the response.
pub type StoredResult = (Revision, Result<CommandResponse, Rejection>);

/// The newest response of a client.
struct StoredResponse {
    seq: u64,
    /// The user who sent the request. Other users do not receive the response.
    owner: String,
    /// The position in the order of use.
    used: u64,
    revision: Revision,
    result: Result<CommandResponse, Rejection>,
}
wire_struct!(StoredResponse { seq, owner, used, revision, result });

/// The number of clients, and the counter that orders them by use.
#[derive(Default)]
struct UseCounter {
    clients: u64,
    used: u64,
}
wire_struct!(UseCounter { clients, used });

fn client_key(client: u64) -> Bytes {
    tagged(0, client)
}

fn used_key(used: u64) -> Bytes {
    tagged(1, used)
}

/// Returns the result for a request that was already executed, or that is older than the newest one
/// of its client. Returns `None` if the request must be executed.
pub fn repeated(
    draft: &ApplyBatch,
    once: IdempotencyKey,
    owner: &str,
) -> Result<Option<StoredResult>, StorageFailure> {
    let kept: Option<StoredResponse> = load(draft.view(), Table::Once, &client_key(once.client))?;
    Ok(match kept {
        Some(kept) if kept.owner != owner => {
            Some((draft.revision, Err(Rejection::Auth(AuthRejection::Denied))))
        }
        Some(kept) if kept.seq == once.seq && !mutation!(ExecuteRetries) => {
            Some((kept.revision, kept.result))
        }
        Some(kept) if kept.seq > once.seq => {
            let overtaken = Rejection::RequestSuperseded { seq: once.seq, newest: kept.seq };
            Some((draft.revision, Err(overtaken)))
        }
        _ => None,
    })
}

/// Whether a request was already executed, or is older than the newest one of its client.
pub fn is_repeated(view: &dyn StateView, once: IdempotencyKey) -> Result<bool, StorageFailure> {
    let kept: Option<StoredResponse> = load(view, Table::Once, &client_key(once.client))?;
    Ok(kept.is_some_and(|kept| kept.seq >= once.seq))
}

/// Rejects a response that is too large to be stored.
pub fn check_answer(answer: &CommandResponse) -> Result<(), ApplyError> {
    if answer.to_bytes().len() > MAX_RETRY_RESPONSE_BYTES {
        let why = format!(
            "the response has more than {MAX_RETRY_RESPONSE_BYTES} bytes and can't be stored for retries; \
            request less data, or send the request without a retry ID"
        );
        return Err(Rejection::invalid("retry ID", why).into());
    }
    Ok(())
}

/// Stores the result of an executed request, and removes the least recently used client if there
/// are too many.
pub fn keep(
    draft: &mut ApplyBatch,
    once: IdempotencyKey,
    owner: &str,
    revision: Revision,
    result: &Result<CommandResponse, Rejection>,
) -> Result<(), StorageFailure> {
    let mut clock: UseCounter = load(draft.view(), Table::Meta, meta::ONCE)?.unwrap_or_default();
    let before: Option<StoredResponse> = load(draft.view(), Table::Once, &client_key(once.client))?;
    match before {
        Some(before) => draft.overlay.remove(Table::Once, used_key(before.used)),
        None if clock.clients >= MAX_RETRY_CLIENTS => forget_oldest(draft)?,
        None => clock.clients += 1,
    }
    clock.used += 1;
    let owner = owner.to_owned();
    let kept = StoredResponse { seq: once.seq, owner, used: clock.used, revision, result: result.clone() };
    draft.overlay.put(Table::Once, client_key(once.client), &kept);
    draft.overlay.put(Table::Once, used_key(clock.used), &once.client);
    draft.overlay.put(Table::Meta, meta::ONCE, &clock);
    Ok(())
}

fn forget_oldest(draft: &mut ApplyBatch) -> Result<(), StorageFailure> {
    let oldest = draft.view().scan(Table::Once, &used_key(0), None).next().transpose()?;
    let (key, client) = oldest.expect("a full table has an oldest client");
    let client: u64 = crate::store::format::decode(Table::Once, client)?;
    draft.overlay.remove(Table::Once, key);
    draft.overlay.remove(Table::Once, client_key(client));
    Ok(())
}
