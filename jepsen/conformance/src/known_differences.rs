//! The known differences between etcd and raft-kv. Each has a reason, and a matcher that is as
//! narrow as possible. `docs/src/reference/etcd-differences.md` contains the same table; a test
//! compares the two.

mod comparison;
mod responses;
mod streams;

pub use comparison::{Alarms, Comparison, EMPTY_RANGE};
use comparison::{DOUBLE_CANCEL, NO_LOGIN, PERMISSION_REVOKED, PREVIOUS_VALUE};

/// Known difference: requests that crash etcd.
pub const ETCD_CRASH: &str = "etcd-crash";
/// Known difference: an event that etcd did not send to a watch.
pub const LOST_EVENT: &str = "etcd-lost-event";
/// Known difference: a transaction that changes a key twice, which etcd does not detect.
pub const HIDDEN_DUPLICATE: &str = "hidden-duplicate";
/// Known difference: values that etcd accepts and raft-kv rejects as too large.
pub const LARGEST_VALUE: &str = "largest-value";

/// A known difference.
#[derive(Debug)]
pub struct KnownDifference {
    /// A short name, as in the document.
    pub name: &'static str,
    /// A description of the difference.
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
        difference: "on a busy machine, a watch that starts in the past sometimes misses events or \
                     their previous values on etcd, but receives them when it is opened again",
        reason: "a race in etcd, also seen between two etcd servers. A difference that remains \
                 after four more attempts fails the test",
        matches: |_| false,
    },
    KnownDifference {
        name: HIDDEN_DUPLICATE,
        difference: "etcd does not detect that a transaction puts a key and deletes it with an \
                     open-ended range, or puts it in one nested transaction and deletes it in a \
                     later one. raft-kv rejects such transactions",
        reason: "a key changes at most once in a revision. A transaction that raft-kv rejects for \
                 this is not sent to etcd, because the keys would differ afterwards",
        matches: |_| false,
    },
    KnownDifference {
        name: LARGEST_VALUE,
        difference: "raft-kv rejects a put as too large if its value exceeds 1,528 \
                     KiB. etcd accepts it unless the whole request is larger than 1.5 MiB",
        reason: "raft-kv limits keys and values separately, so that the largest key and the \
                 largest value fit into one request. Such a put is not sent to etcd",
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
        difference: "for `MemberAdd` with an invalid address, sent by a user without permission, \
                     etcd reports the address and raft-kv the user",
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
        difference: "while the alarm CORRUPT is raised, raft-kv rejects linearizable reads, even \
                     in transactions; etcd serves them",
        reason: "the data of a corrupt cluster is not reliable. Serializable reads are still \
                 served, because they show a single member",
        matches: responses::corrupt_reads,
    },
    KnownDifference {
        name: "keys-only-lease",
        difference: "for a range with `keys_only`, etcd omits the leases of the keys; raft-kv \
                     returns them",
        reason: "a bug in etcd 3.7 (#22209)",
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
        reason: "nothing is read or written. A transaction that etcd rejects for this is not sent \
                 to raft-kv",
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
        difference: "raft-kv cancels a watch when the user loses the permission or the password \
                     changes; on etcd it continues",
        reason: "events require read permission for their key",
        matches: |case| streams::matches(case, PERMISSION_REVOKED),
    },
    KnownDifference {
        name: NO_LOGIN,
        difference: "while authentication is on, raft-kv ends a stream of watches or renewals as \
                     `Unavailable` after 10 s without a valid login; etcd keeps it open",
        reason: "the stream is of no use, but takes the room of others",
        matches: |case| streams::matches(case, NO_LOGIN),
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
        difference: "a client cancels a watch that has already ended by compaction: etcd reports \
                     the end a second time, raft-kv does not",
        reason: "the watch ID is free again, and both servers ignore the cancellation of an \
                 unknown ID",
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
