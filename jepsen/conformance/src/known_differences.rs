//! The known differences between etcd and raft-kv. Each has a reason, and a matcher that is as
//! narrow as possible. `docs/src/reference/etcd-differences.md` contains the same table; a test
//! compares the two.

mod responses;
mod streams;

use raft_kv_grpc::etcdserverpb::WatchRequest;

use crate::differential::{ETCD_CRASH, HIDDEN_DUPLICATE, LARGEST_VALUE, LOST_EVENT};
use crate::request::{ApiRequest, ApiResponse};
use crate::watches::WatchItems;

/// Known difference: ranges that contain no key.
pub const EMPTY_RANGE: &str = "empty-range";
const PERMISSION_REVOKED: &str = "watch-permission-revoked";
const PREVIOUS_VALUE: &str = "previous-at-compaction";
const DOUBLE_CANCEL: &str = "cancel-after-compaction";

/// The alarms that are raised.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Alarms {
    /// The alarm `NOSPACE`.
    pub no_space: bool,
    /// The alarm `CORRUPT`.
    pub corrupt: bool,
}

/// Everything that a matcher may look at to recognize a difference.
#[derive(Clone, Debug)]
pub struct Comparison<'a> {
    /// The request, unless a watch stream is compared.
    pub request: Option<&'a ApiRequest>,
    /// The user who sent the request.
    pub user: Option<&'a str>,
    /// Whether authentication is enabled.
    pub auth: bool,
    /// The current revision; for a stream, the revision when it was opened.
    pub revision: i64,
    /// The compacted revision; for a stream, the one when it was opened.
    pub compacted: i64,
    /// The alarms that are raised.
    pub alarms: Alarms,
    /// The requests sent on a stream.
    pub requests: &'a [WatchRequest],
    /// The responses to a request: etcd's and that of the server under test.
    pub answers: Option<(&'a ApiResponse, &'a ApiResponse)>,
    /// The received items of a stream: etcd's and those of the server under test.
    pub lines: Option<(&'a WatchItems, &'a WatchItems)>,
}

impl Comparison<'_> {
    /// Whether permissions restrict this user. Without a user the certificate's name applies, which
    /// is `root`.
    fn may_be_denied(&self) -> bool {
        self.auth && self.user.is_some_and(|user| user != "root")
    }
}

/// A known difference.
#[derive(Debug)]
pub struct KnownDifference {
    /// A short name, as in the document.
    pub name: &'static str,
    /// What differs.
    pub difference: &'static str,
    /// Why the difference remains.
    pub reason: &'static str,
    /// Whether a comparison shows exactly this difference.
    pub matches: fn(&Comparison<'_>) -> bool,
}

/// All known differences.
pub const KNOWN_DIFFERENCES: &[KnownDifference] = &[
    KnownDifference {
        name: ETCD_CRASH,
        difference: "etcd crashes on an alarm request with an unknown action; raft-kv rejects it",
        reason: "no request may stop a member. These requests are sent to raft-kv only",
        matches: |_| false,
    },
    KnownDifference {
        name: LOST_EVENT,
        difference: "on a busy machine, a watch that starts in the past sometimes misses events or their \
                     previous values on etcd, but receives them when it is opened again",
        reason: "a race in etcd that also appears between two etcds. A difference that remains after \
                 four more attempts fails the test",
        matches: |_| false,
    },
    KnownDifference {
        name: HIDDEN_DUPLICATE,
        difference: "etcd does not detect that a transaction puts a key and deletes it with an \
                     open-ended range, or puts it in one nested transaction and deletes it in a later \
                     one. raft-kv rejects such transactions",
        reason: "a key changes at most once in a revision. A transaction that raft-kv rejects for this \
                 is not sent to etcd, because the keys would differ afterwards",
        matches: |_| false,
    },
    KnownDifference {
        name: LARGEST_VALUE,
        difference: "raft-kv rejects a put as too large if its value has more than 1.5 MiB less 32 \
                     KiB. etcd accepts it unless the whole request is larger than 1.5 MiB",
        reason: "raft-kv limits keys and values separately, so that the largest key and the largest \
                 value fit into one request. Such a put is not sent to etcd",
        matches: |_| false,
    },
    KnownDifference {
        name: "bad-token",
        difference: "for a transaction with a duplicate key and an invalid token, etcd reports the \
                     key and raft-kv the token",
        reason: "a client without a valid token receives no other information",
        matches: responses::bad_token,
    },
    KnownDifference {
        name: "member-address",
        difference: "for `MemberAdd` with an invalid address, sent by a user without permission, etcd \
                     reports the address and raft-kv the user",
        reason: "a client without the permission receives no other information",
        matches: responses::member_address,
    },
    KnownDifference {
        name: "alarm-first",
        difference: "for a lease with a TTL above the limit while an alarm is raised, etcd reports \
                     the alarm and raft-kv the TTL",
        reason: "both reject the request; raft-kv first reports what can never succeed",
        matches: responses::alarm_first,
    },
    KnownDifference {
        name: "corrupt-reads",
        difference: "while the alarm CORRUPT is raised, raft-kv rejects linearizable reads, also in \
                     transactions; etcd serves them",
        reason: "the data of a corrupt cluster is not reliable. Serializable reads are still served, \
                 because they show a single member",
        matches: responses::corrupt_reads,
    },
    KnownDifference {
        name: "keys-only-lease",
        difference: "for a range with `keys_only`, etcd omits the leases of the keys; raft-kv returns them",
        reason: "a bug of etcd 3.7 (#22209)",
        matches: responses::keys_only_lease,
    },
    KnownDifference {
        name: "sort-ties",
        difference: "the order of keys with equal sort values",
        reason: "etcd's sort is not stable; raft-kv keeps such keys in key order",
        matches: responses::ties,
    },
    KnownDifference {
        name: EMPTY_RANGE,
        difference: "for an empty range, etcd requires a permission. raft-kv requires none, and \
                     reports that the range of a watch is empty",
        reason: "nothing is read or written. A transaction that etcd rejects for this is not sent to \
                 raft-kv",
        matches: |case| responses::no_key(case) || streams::matches(case, EMPTY_RANGE),
    },
    KnownDifference {
        name: "permission-order",
        difference: "the order of a role's permissions with the same start key",
        reason: "etcd's sort is not stable",
        matches: responses::permission_order,
    },
    KnownDifference {
        name: "lease-seconds",
        difference: "the remaining seconds of a lease differ by one or two",
        reason: "the two servers are queried one after another",
        matches: responses::seconds,
    },
    KnownDifference {
        name: PERMISSION_REVOKED,
        difference: "a watch ends on raft-kv when the user loses the permission or the token expires; \
                     on etcd it continues",
        reason: "a user who may not read a key must not receive its events either",
        matches: |case| streams::matches(case, PERMISSION_REVOKED),
    },
    KnownDifference {
        name: "no-password",
        difference: "for a login as a user without a password, etcd returns a specific error with \
                     code Unknown; raft-kv returns the error for a wrong password",
        reason: "a failed login must not reveal which users exist",
        matches: responses::no_password,
    },
    KnownDifference {
        name: PREVIOUS_VALUE,
        difference: "a watch with `prev_kv` that starts at the compacted revision C receives the \
                     previous value of a key changed at C from raft-kv if it is still stored, but \
                     never from etcd",
        reason: "the value is correct, and all later events are equal",
        matches: |case| streams::matches(case, PREVIOUS_VALUE),
    },
    KnownDifference {
        name: DOUBLE_CANCEL,
        difference: "a client cancels a watch that has already ended by compaction: etcd reports the \
                     end a second time, raft-kv does not",
        reason: "the watch ID is free again, and both servers ignore the cancellation of an unknown \
                 ID",
        matches: |case| streams::matches(case, DOUBLE_CANCEL),
    },
];

/// The name of the known difference that matches `case`.
pub fn find_known_difference(case: &Comparison<'_>) -> Option<&'static str> {
    KNOWN_DIFFERENCES.iter().find(|entry| (entry.matches)(case)).map(|entry| entry.name)
}

/// The table as it appears in the document.
pub fn table() -> String {
    let rows = KNOWN_DIFFERENCES
        .iter()
        .map(|entry| format!("| {} | {} | {} |\n", entry.name, entry.difference, entry.reason));
    format!("| name | difference | reason |\n|---|---|---|\n{}", rows.collect::<String>())
}

#[cfg(test)]
mod tests;
