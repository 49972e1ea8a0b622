//! All options of etcd, and what raft-kv does with each. `raft-kv etcd --help` shows this table.

use raft_kv::limits::{MAX_REQUEST_BYTES, MAX_STORE_TXN_OPS};

use crate::output::text::wrap;

/// How raft-kv treats one of etcd's options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Treatment {
    /// The option works as the text describes. `translate.rs` turns it into a setting of `raft-kv
    /// start`.
    Setting(&'static str),
    /// The option is a limit that works as in etcd, up to this number.
    AtMost(usize),
    /// The option has no effect, because raft-kv handles the matter automatically. The text
    /// explains how.
    NoEffect(&'static str),
    /// The option is accepted only with one of these values, or with a value that turns it off, and
    /// then has no effect. The text explains why, and what to do instead.
    Rejected(&'static [&'static str], &'static str),
}

use Treatment::{AtMost, NoEffect, Rejected, Setting};

/// The options, without the prefix `experimental-` that many had before etcd 3.6.
pub const OPTIONS: &[(&[&str], Treatment)] = &[
    (
        &[
            "name",
            "data-dir",
            "listen-client-urls",
            "listen-client-http-urls",
            "listen-metrics-urls",
            "initial-cluster",
            "initial-cluster-state",
            "cert-file",
            "key-file",
            "trusted-ca-file",
            "client-cert-auth",
            "tls-min-version",
            "tls-max-version",
            "cipher-suites",
            "enable-grpc-gateway",
            "auth-token-ttl",
            "max-learners",
            "watch-progress-notify-interval",
            "log-level",
            "log-format",
        ],
        Setting("these options work as they do in etcd"),
    ),
    (
        &["advertise-client-urls", "initial-advertise-peer-urls"],
        Setting("only the first URL is used"),
    ),
    (
        &["listen-peer-urls"],
        Setting(
            "members listen for each other on a single UDP address, and always encrypt their \
             traffic; if you list several addresses, the advertised address is used",
        ),
    ),
    (&["auto-tls"], Setting("clients receive a server certificate from the cluster's own CA")),
    (
        &["quota-backend-bytes"],
        Setting(
            "sets the cluster's quota for live keys and values whenever the member starts, and \
             limits the history to the same size",
        ),
    ),
    (&["max-request-bytes"], AtMost(MAX_REQUEST_BYTES)),
    (&["max-txn-ops"], AtMost(MAX_STORE_TXN_OPS)),
    (&["max-concurrent-streams"], AtMost(u32::MAX as usize)),
    (&["force-new-cluster"], Setting("runs `raft-kv recover` before the member starts")),
    (
        &["auto-compaction-mode", "auto-compaction-retention"],
        Setting("set the history retention of the whole cluster; see `raft-kv quota history`"),
    ),
    (&["election-timeout"], Setting("must be at least 1000 milliseconds")),
    (
        &[
            "peer-cert-file",
            "peer-key-file",
            "peer-trusted-ca-file",
            "peer-client-cert-auth",
            "peer-client-cert-file",
            "peer-client-key-file",
            "peer-cert-allowed-cn",
            "peer-cert-allowed-hostname",
            "peer-skip-client-san-verification",
        ],
        Setting(
            "authenticate a member when it joins, unless RAFT_KV_TOKEN is set; after it has \
             joined, the member uses a certificate from the cluster's own CA",
        ),
    ),
    (
        &["peer-auto-tls", "self-signed-cert-validity"],
        NoEffect("members get certificates from the cluster's own CA, and renew them"),
    ),
    (&["initial-cluster-token"], NoEffect("each new cluster gets a random ID")),
    (
        &["strict-reconfig-check"],
        NoEffect("membership changes that would lose the quorum are always rejected"),
    ),
    (
        &["peer-crl-file"],
        Rejected(&[], "removing a member revokes its certificate; remove the option"),
    ),
    (
        &["client-cert-file", "client-key-file"],
        NoEffect("the JSON gateway needs no connection to its own member"),
    ),
    (
        &["snapshot-count", "snapshot-catchup-entries", "max-snapshots", "max-wals"],
        NoEffect("members truncate their log automatically"),
    ),
    (
        &[
            "heartbeat-interval",
            "initial-election-tick-advance",
            "pre-vote",
            "raft-read-timeout",
            "raft-write-timeout",
        ],
        NoEffect("the heartbeat interval is fixed at 100 ms, and pre-vote is always enabled"),
    ),
    (
        &[
            "feature-gates",
            "initial-corrupt-check",
            "corrupt-check-time",
            "compact-hash-check-enabled",
            "compact-hash-check-time",
        ],
        NoEffect("the leader always checks for corruption, by comparing all members every hour"),
    ),
    (
        &[
            "backend-bbolt-freelist-type",
            "backend-batch-interval",
            "backend-batch-limit",
            "bootstrap-defrag-threshold-megabytes",
            "compaction-batch-limit",
            "compaction-sleep-interval",
            "memory-mlock",
            "stop-grpc-service-on-defrag",
            "txn-mode-write-with-shared-buffer",
        ],
        NoEffect("the store needs neither tuning nor defragmentation"),
    ),
    (
        &["enable-lease-checkpoint", "enable-lease-checkpoint-persist"],
        NoEffect("a lease's time to live is reset only when the leader fails"),
    ),
    (
        &[
            "grpc-keepalive-min-time",
            "grpc-keepalive-interval",
            "grpc-keepalive-timeout",
            "socket-reuse-address",
            "socket-reuse-port",
            "socket-options",
            "set-member-localaddr",
        ],
        NoEffect("the keepalive and socket settings cannot be changed"),
    ),
    (
        &["logger", "log-outputs", "enable-log-rotation", "log-rotation-config-json"],
        NoEffect("members log to standard error"),
    ),
    (
        &["metrics", "enable-pprof", "warning-apply-duration", "warning-unary-request-duration"],
        NoEffect("the metrics always include latency histograms for all requests"),
    ),
    (
        &[
            "distributed-tracing-address",
            "distributed-tracing-service-name",
            "distributed-tracing-instance-id",
            "distributed-tracing-sampling-rate",
        ],
        NoEffect("to enable tracing, set RAFT_KV_TRACE_ENDPOINT instead"),
    ),
    (
        &["downgrade-check-time", "wait-cluster-ready-timeout", "v2-deprecation"],
        NoEffect("these settings have no equivalent in raft-kv"),
    ),
    (&["unsafe-no-fsync"], NoEffect("members always sync their log")),
    (
        &["auth-token"],
        Rejected(
            &["simple"],
            "tokens are not JWTs, but all members accept them; remove the option",
        ),
    ),
    (
        &["bcrypt-cost"],
        Rejected(&["10"], "new passwords are always hashed with a cost of 10; remove the option"),
    ),
    (
        &["host-whitelist"],
        Rejected(&["*"], "host names are not checked; use https:// URLs instead of the option"),
    ),
    (
        &["wal-dir"],
        Rejected(
            &[],
            "the log is always stored in the data directory; put that directory on the faster disk",
        ),
    ),
    (
        &["client-crl-file", "client-cert-allowed-cn", "client-cert-allowed-hostname"],
        Rejected(
            &[],
            "enable authentication and use permissions to limit what clients can do; clients \
             without a user are then rejected",
        ),
    ),
    (
        &["cors"],
        Rejected(
            &["*"],
            "cross-origin requests from browsers are not supported; remove the option",
        ),
    ),
    (
        &["enable-v2", "enable-v2v3"],
        NoEffect("only the v3 API is supported, as in etcd 3.6 and later"),
    ),
    (
        &["enable-distributed-tracing"],
        Rejected(&[], "set RAFT_KV_TRACE_ENDPOINT to the collector's address for OTLP over HTTP"),
    ),
    (
        &[
            "discovery-cacert",
            "discovery-cert",
            "discovery-dial-timeout",
            "discovery-fallback",
            "discovery-insecure-skip-tls-verify",
            "discovery-insecure-transport",
            "discovery-keepalive-time",
            "discovery-keepalive-timeout",
            "discovery-key",
            "discovery-password",
            "discovery-proxy",
            "discovery-request-timeout",
            "discovery-srv-name",
            "discovery-user",
        ],
        NoEffect("these options only apply to discovery, which is not supported"),
    ),
    (
        &["discovery", "discovery-endpoints", "discovery-srv", "discovery-token"],
        Rejected(&[], "list the members in --initial-cluster"),
    ),
    (
        &["proxy"],
        Rejected(
            &["off"],
            "proxy mode is not supported; connect your clients to the members directly",
        ),
    ),
];

/// Returns how raft-kv treats an option, or `None` if etcd has no such option.
pub fn treatment_of(name: &str) -> Option<Treatment> {
    let entry = OPTIONS.iter().find(|(names, _)| names.contains(&name));
    entry.map(|(_, treatment)| *treatment)
}

/// Returns why an option cannot have this value, or `None` if it can.
pub fn rejection(name: &str, value: &str) -> Option<String> {
    let is_off = ["", "0", "false"].contains(&value);
    match treatment_of(name)? {
        Rejected(accepted, why) if !is_off && !accepted.contains(&value) => Some(why.to_owned()),
        AtMost(most) if !value.parse().is_ok_and(|number: usize| number <= most) => {
            Some(format!("use a number up to {most}"))
        }
        _ => None,
    }
}

/// Returns the text that ends the output of `raft-kv etcd --help`.
pub fn help() -> String {
    let mut groups = [
        ("Options that take effect:", String::new()),
        ("Options that are accepted but have no effect:", String::new()),
        ("Options that are rejected, except with their default value:", String::new()),
    ];

    for (names, treatment) in OPTIONS {
        let names = names.iter().map(|name| format!("--{name}")).collect::<Vec<_>>().join(", ");
        let (group, why) = match treatment {
            Setting(how) => (0, how.to_string()),
            AtMost(most) => (0, format!("works as in etcd, but can be at most {most}")),
            NoEffect(why) => (1, why.to_string()),
            Rejected(_, why) => (2, why.to_string()),
        };
        let (_, text) = &mut groups[group];
        text.push_str(&format!("\n{}\n{}", wrap(&names, "  "), wrap(&why, "          ")));
    }

    let introduction = wrap(
        "Environment variables such as ETCD_DATA_DIR, and --config-file, work as they do in etcd. \
         To change a raft-kv setting that etcd does not have, use its environment variable, for \
         example RAFT_KV_TOKEN.",
        "",
    );
    let groups = groups.map(|(heading, text)| format!("{heading}{text}"));
    format!("{introduction}\n\n{}", groups.join("\n\n"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_option_is_in_the_table_once() {
        let all: Vec<&str> = OPTIONS.iter().flat_map(|(names, _)| *names).copied().collect();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
        assert!(all.iter().all(|name| !name.starts_with("experimental-")));
    }

    #[test]
    fn default_values_of_etcd_are_accepted() {
        for (name, value) in [
            ("wal-dir", ""),
            ("force-new-cluster", "false"),
            ("tls-max-version", "TLS1.3"),
            ("cors", "*"),
            ("max-request-bytes", "1572864"),
            ("max-txn-ops", "128"),
            ("peer-cert-file", "/any"),
        ] {
            assert_eq!(rejection(name, value), None, "{name} {value}");
        }
        for (name, value) in [
            ("wal-dir", "/fast"),
            ("auth-token", "jwt,pub-key=k"),
            ("host-whitelist", "localhost"),
            ("max-request-bytes", "33554432"),
        ] {
            assert!(rejection(name, value).is_some(), "{name} {value}");
        }
    }
}
