//! The limits that several modules of this crate share. The limits of its dependencies are
//! re-exported. A limit that only one module needs is defined in that module.

use std::time::Duration;

pub use raft_kv_types::limits::*;

// Tasks and state

/// Maximum length of a kind, ID or name of an object, task or service, in bytes.
pub const MAX_ORCHESTRATION_NAME_BYTES: usize = 256;
/// Maximum number of labels of an object, task or node.
pub const MAX_LABELS: usize = 64;
/// Maximum length of a label's name, in bytes.
pub const MAX_LABEL_NAME_BYTES: usize = 512;
/// Maximum length of a label's value, in bytes.
pub const MAX_LABEL_VALUE_BYTES: usize = 512;
/// Maximum number of objects that one object or task refers to.
pub const MAX_REFS: usize = 64;
/// Maximum number of conflicts with the indexes of a kind that are listed.
pub const MAX_LISTED_CONFLICTS: usize = 100;
/// Maximum size of the spec of an object or task, in bytes.
pub const MAX_SPEC_BYTES: usize = 512 * 1024;
/// Maximum size of an object's status, in bytes.
pub const MAX_OBJECT_STATUS_BYTES: usize = 128 * 1024;
/// Maximum length of the message and of the error in a task's status, in bytes each. Longer text
/// from a worker is truncated.
pub const MAX_STATUS_TEXT_BYTES: usize = 4 * 1024;
/// Maximum number of statuses in one report of a worker.
pub const MAX_STATUSES_PER_REPORT: usize = 100;
/// Maximum number of tasks that a worker names after a restore.
pub const MAX_CLAIMS: usize = 1000;
/// How long after a restore a worker can name tasks that are not stored for it.
pub const CLAIM_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of a message from a worker, in bytes.
pub const MAX_WORKER_MESSAGE_BYTES: usize = 1024 * 1024;
/// Maximum size of a node's description, in bytes.
pub const MAX_DESCRIPTION_BYTES: usize = 128 * 1024;
/// Maximum length of the problem that a worker reports, in bytes. Longer text is truncated.
pub const MAX_PROBLEM_BYTES: usize = 512;
/// Length of a generated task ID, in letters and digits.
pub const TASK_ID_LEN: usize = 25;
/// Maximum number of conditions in one batch of changes of tasks and state. Each change needs one
/// or two, and each reference one.
pub const MAX_BATCH_COMPARES: usize = 96;
/// Number of operations in each nested transaction of a batch.
pub const ORCHESTRATION_NESTED_OPS: usize = MAX_TXN_OPS - MAX_BATCH_COMPARES;
/// Maximum number of keys that one batch writes.
pub const MAX_BATCH_WRITES: usize = MAX_BATCH_COMPARES * ORCHESTRATION_NESTED_OPS;
/// Maximum number of independent changes that share a transaction.
pub const MAX_CHANGES_PER_TXN: usize = 128;
/// Maximum number of batch transactions, or of transactions with status reports, that are in
/// progress at the same time.
pub const MAX_PIPELINED_TXNS: usize = 6;
/// Maximum number of keys of tasks and state that one transaction reads.
pub const MAX_ORCHESTRATION_READ_KEYS: usize = 64;
/// Maximum number of keys in one step of a listing.
pub const MAX_KEYS_PER_LIST_STEP: usize = 1000;
/// Target size of a page of a listing, a watch message and an update for a worker, in bytes. The
/// item that reaches this size is the last one included.
pub const MAX_PAGE_BYTES: usize = 1024 * 1024;
/// Maximum length of an alert's text, in bytes.
pub const MAX_ALERT_TEXT_BYTES: usize = 1_024;
/// Pause before a watch of tasks and state that ended is started again.
pub const ORCHESTRATION_WATCH_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of attempts for a change that conflicts with concurrent changes.
pub const MAX_ORCHESTRATION_ATTEMPTS: usize = 32;
/// Maximum backoff before a controller retries a key that has failed.
pub const MAX_RECONCILE_PAUSE: Duration = Duration::from_secs(30);
/// Default for the time that a controller can spend on one key before the call is dropped.
pub const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of tasks whose status one transaction takes from their node.
pub const MAX_REPORTS_PER_TXN: usize = 64;
/// Maximum number of finished tasks of a slot that one transaction removes.
pub const MAX_TRIMMED_PER_TXN: usize = 8;

// Sessions of workers

/// Default interval between the heartbeats of a worker.
pub const DEFAULT_HEARTBEAT: Duration = Duration::from_secs(5);
/// Number of missed heartbeats after which a worker is unreachable.
pub const MISSED_HEARTBEATS: u32 = 3;
/// Number of heartbeat intervals after which the workers of a lost member become unreachable,
/// unless they have reconnected to another member.
pub const MEMBER_LEASE_HEARTBEATS: u32 = 2 * MISSED_HEARTBEATS;
/// Default and minimum time before an unreachable worker is considered down, in heartbeat
/// intervals. Workers that are cut off together all become unreachable within this time, even if
/// their member is lost with them.
pub const MIN_DOWN_AFTER_HEARTBEATS: u32 = 5;
/// Random variation of the heartbeat interval, in percent.
pub const HEARTBEAT_JITTER_PERCENT: u32 = 10;
/// How long a worker waits for a response of its manager, in percent of the heartbeat interval.
pub const MANAGER_TIMEOUT_PERCENT: u32 = 50;
/// Longest pause before a worker tries the next manager, in percent of the heartbeat interval.
pub const MAX_RECONNECT_PAUSE_PERCENT: u32 = 40;

const _: () = {
    let session = 100 * MISSED_HEARTBEATS;
    let heartbeat = 100 + HEARTBEAT_JITTER_PERCENT;
    let attempt = MANAGER_TIMEOUT_PERCENT + MAX_RECONNECT_PAUSE_PERCENT;
    // A worker can leave a hung manager, and then another one, before its session ends.
    assert!(heartbeat + 2 * attempt < session);
    // After an outage, a session has its whole time, in which the worker can try three managers.
    assert!(3 * attempt < session);
    // An outage is recognized before the first of its workers is down.
    let first_down = session - heartbeat + 100 * MIN_DOWN_AFTER_HEARTBEATS;
    assert!(100 * MEMBER_LEASE_HEARTBEATS < first_down);
};

const _: () = {
    // An escaped byte takes three bytes. Changing an object writes its labels and references and
    // removes the previous ones.
    assert!(
        3 * (MAX_LABEL_NAME_BYTES + MAX_LABEL_VALUE_BYTES + 5 * MAX_ORCHESTRATION_NAME_BYTES)
            < MAX_KEY_BYTES
    );
    assert!(
        MAX_REFS + 4 <= MAX_BATCH_COMPARES && 4 * MAX_LABELS + 2 * MAX_REFS + 8 <= MAX_BATCH_WRITES
    );
    assert!(
        MAX_REPORTS_PER_TXN < MAX_BATCH_COMPARES && MAX_TRIMMED_PER_TXN * 2 <= MAX_BATCH_COMPARES
    );
    assert!(
        2 * MAX_REPORTS_PER_TXN * MAX_STATUS_TEXT_BYTES + MAX_SPEC_BYTES + MAX_OBJECT_STATUS_BYTES
            < MAX_REQUEST_BYTES
    );
    assert!(
        MAX_STATUSES_PER_REPORT * 2 * (MAX_STATUS_TEXT_BYTES + MAX_ORCHESTRATION_NAME_BYTES)
            < MAX_WORKER_MESSAGE_BYTES
    );
    assert!(
        MAX_CLAIMS * 3 * MAX_ORCHESTRATION_NAME_BYTES + MAX_DESCRIPTION_BYTES
            < MAX_WORKER_MESSAGE_BYTES
    );
    // What gRPC clients accept by default. No item is larger than a request and a status.
    assert!(MAX_PAGE_BYTES + MAX_REQUEST_BYTES + MAX_OBJECT_STATUS_BYTES < 4 * 1024 * 1024);
    assert!(MAX_PAGE_BYTES + MAX_VALUE_BYTES <= MAX_RESPONSE_BYTES);
};
