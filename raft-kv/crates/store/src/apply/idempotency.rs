//! Stored responses for retried requests: a request with a client-chosen ID is executed at most
//! once, even if the client retries it or the leader changes.
//!
//! Rejections are stored like any other response. Otherwise, a delayed duplicate could execute a
//! request that its client believes to have failed. Only each client's newest response is kept. If
//! there are too many clients, the least recently used client is evicted, and every member evicts
//! the same client.
//!
//! These are the client sessions from §6.3 of the thesis, each holding one response.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{AuthRejection, Rejection, StorageFailure};
use raft_kv_types::{IdempotencyKey, Revision, wire_struct};

use super::batch::ApplyBatch;
use super::error::ApplyError;
use super::packed_response::PackedResponse;
use crate::command::{Command, CommandResponse};
use crate::limits::{MAX_RETRY_CLIENTS, MAX_RETRY_RESPONSE_BYTES};
use crate::quota::alarm;
use crate::tables::format::{damaged, load, meta, tagged};
use crate::tables::{StateView, Table};

/// Maximum size of a response that is kept for retries while a voter's disk is nearly full, in
/// bytes.
const LOW_DISK_RETRY_RESPONSE_BYTES: usize = 1024;

/// The revision right after a request, and the response.
pub type StoredResult = (Revision, Result<CommandResponse, Rejection>);

/// The newest response of a client.
struct StoredResponse {
    seq: u64,
    /// The user who sent the request. Other users do not receive the response.
    owner: String,
    /// The client's position in the order of last use.
    used: u64,
    revision: Revision,
    result: Result<PackedResponse, Rejection>,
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

/// Returns the result for a request that has already been executed, or that is older than its
/// client's newest request. Returns `None` if the request must be executed.
pub fn repeated(
    batch: &ApplyBatch,
    key: IdempotencyKey,
    owner: &str,
) -> Result<Option<StoredResult>, StorageFailure> {
    let stored: Option<StoredResponse> =
        load(batch.view(), Table::Retries, &client_key(key.client))?;

    Ok(match stored {
        Some(stored) if stored.owner != owner => {
            Some((batch.state.revision, Err(Rejection::Auth(AuthRejection::Denied))))
        }
        Some(stored) if stored.seq == key.seq => {
            let result = stored.result.map(PackedResponse::unpack).transpose();
            let result =
                result.ok_or_else(|| damaged(Table::Retries, "a response is incomplete"))?;
            Some((stored.revision, result))
        }
        Some(stored) if stored.seq > key.seq => {
            let overtaken = Rejection::RequestSuperseded { seq: key.seq, newest: stored.seq };
            Some((batch.state.revision, Err(overtaken)))
        }
        _ => None,
    })
}

/// Returns whether a request has already been executed, or is older than its client's newest
/// request.
pub fn is_repeated(view: &dyn StateView, key: IdempotencyKey) -> Result<bool, StorageFailure> {
    let stored: Option<StoredResponse> = load(view, Table::Retries, &client_key(key.client))?;
    Ok(stored.is_some_and(|stored| stored.seq >= key.seq))
}

/// Rejects a response that is too large to be stored.
pub fn check_response(
    batch: &ApplyBatch,
    command: &Command,
    response: &CommandResponse,
) -> Result<(), ApplyError> {
    // Only these responses contain keys and values. The others are small.
    if !matches!(command, Command::Put(_) | Command::Delete(_) | Command::Txn(_)) {
        return Ok(());
    }

    // Deletes are still accepted on a nearly full disk, but their responses must not fill it.
    let (max_bytes, condition) = match alarm::is_disk_low(batch) && !alarm::is_essential(command) {
        true => (LOW_DISK_RETRY_RESPONSE_BYTES, " while a disk is nearly full"),
        false => (MAX_RETRY_RESPONSE_BYTES, ""),
    };
    if PackedResponse::pack(response).encoded_len() <= max_bytes {
        return Ok(());
    }

    let why = format!(
        "the response exceeds {max_bytes} bytes and can't be stored for retries{condition}; request \
         less data, or send the request without a retry ID"
    );
    Err(Rejection::invalid("retry ID", why).into())
}

/// Stores the result of an executed request, and removes the least recently used client if there
/// are too many.
pub fn keep(
    batch: &mut ApplyBatch,
    key: IdempotencyKey,
    owner: &str,
    revision: Revision,
    result: &Result<CommandResponse, Rejection>,
) -> Result<(), StorageFailure> {
    let mut counter: UseCounter =
        load(batch.view(), Table::Meta, meta::RETRY_CLIENTS)?.unwrap_or_default();
    let before: Option<StoredResponse> =
        load(batch.view(), Table::Retries, &client_key(key.client))?;

    match before {
        Some(before) => batch.overlay.remove(Table::Retries, used_key(before.used)),
        None if counter.clients >= MAX_RETRY_CLIENTS => forget_oldest(batch)?,
        None => counter.clients += 1,
    }

    counter.used += 1;
    let owner = owner.to_owned();
    let stored = StoredResponse {
        seq: key.seq,
        owner,
        used: counter.used,
        revision,
        result: result.as_ref().map(PackedResponse::pack).map_err(Rejection::clone),
    };

    batch.overlay.put(Table::Retries, client_key(key.client), &stored);
    batch.overlay.put(Table::Retries, used_key(counter.used), &key.client);
    batch.overlay.put(Table::Meta, meta::RETRY_CLIENTS, &counter);
    Ok(())
}

fn forget_oldest(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    let oldest = batch.view().scan(Table::Retries, &used_key(0), None).next().transpose()?;
    let (key, client) = oldest.expect("a full table has an oldest client");
    let client: u64 = crate::tables::format::decode(Table::Retries, client)?;

    batch.overlay.remove(Table::Retries, key);
    batch.overlay.remove(Table::Retries, client_key(client));
    Ok(())
}
