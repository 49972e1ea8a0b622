//! All options of etcd, and what raft-kv does with each. `raft-kv etcd --help` shows this table.

use raft_kv::limits::{MAX_REQUEST_BYTES, MAX_TXN_OPS};

use crate::output::text::wrap;

/// What raft-kv does with an option of etcd.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Treatment {
    /// It becomes this setting of `raft-kv start`. `translate.rs` says how.
    Setting(&'static str),
    /// It has no effect, because raft-kv does by itself what it asks for. The text says what that is.
    NoEffect(&'static str),
    /// Only values up to this number are accepted. They have no effect.
    AtMost(usize, &'static str),
    /// Only these values are accepted, and those that turn the option off. They have no effect. The
    /// text says why, and what to do instead.
    Rejected(&'static [&'static str], &'static str),
}

use Treatment::{AtMost, NoEffect, Rejected, Setting};

/// The options, without the prefix `experimental-` that many had before etcd 3.6.
pub const OPTIONS: &[(&[&str], Treatment)] = &[
    (&["name"], Setting("name")),
    (&["data-dir"], Setting("data-dir")),
    (&["listen-client-urls"], Setting("etcd-addr")),
    (&["advertise-client-urls"], Setting("advertise-etcd-addr")),
    (&["listen-peer-urls"], Setting("listen-addr")),
    (&["initial-advertise-peer-urls"], Setting("advertise-addr")),
    (&["initial-cluster", "initial-cluster-state"], Setting("join")),
    (&["cert-file"], Setting("etcd-cert")),
    (&["key-file"], Setting("etcd-key")),
    (&["trusted-ca-file", "client-cert-auth"], Setting("client-ca")),
    (&["listen-metrics-urls"], Setting("metrics-addr, metrics-tls")),
    (
        &["auto-compaction-mode", "auto-compaction-retention"],
        Setting("the limits of the cluster that `raft-kv quota history` shows"),
    ),
    (&["watch-progress-notify-interval"], Setting("watch-progress-notify-interval")),
    (&["election-timeout"], Setting("election-timeout (at least 1s)")),
    (&["auth-token-ttl"], Setting("auth-token-ttl")),
    (&["log-level", "log-format"], Setting("log, json")),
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
            "peer-crl-file",
            "peer-auto-tls",
            "peer-skip-client-san-verification",
            "self-signed-cert-validity",
        ],
        NoEffect("members get certificates from the cluster's own CA, and renew them"),
    ),
    (
        &["initial-cluster-token"],
        NoEffect("several members find each other by the secret token in RAFT_KV_TOKEN"),
    ),
    (
        &["auto-tls", "client-cert-file", "client-key-file"],
        NoEffect("without --cert-file, a member presents a certificate of the cluster"),
    ),
    (&["tls-min-version", "cipher-suites", "host-whitelist"], NoEffect("all connections use TLS 1.3")),
    (
        &["quota-backend-bytes"],
        NoEffect(
            "the quota belongs to the cluster. It is 8 GiB, until you change it with `raft-kv quota set`",
        ),
    ),
    (
        &["snapshot-count", "snapshot-catchup-entries", "max-snapshots", "max-wals"],
        NoEffect("members decide by themselves when to truncate their log"),
    ),
    (
        &[
            "heartbeat-interval",
            "initial-election-tick-advance",
            "pre-vote",
            "raft-read-timeout",
            "raft-write-timeout",
        ],
        NoEffect(
            "leaders send heartbeats every 100 ms, and members ask each other before they start an election",
        ),
    ),
    (
        &[
            "feature-gates",
            "initial-corrupt-check",
            "corrupt-check-time",
            "compact-hash-check-enabled",
            "compact-hash-check-time",
        ],
        NoEffect("the leader compares the keys of all members every hour"),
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
        &["auth-token", "bcrypt-cost"],
        NoEffect("all members accept a token while it is used, and new passwords have the cost 10"),
    ),
    (
        &["enable-lease-checkpoint", "enable-lease-checkpoint-persist"],
        NoEffect("leases get their whole time again when the leader changes"),
    ),
    (
        &[
            "grpc-keepalive-min-time",
            "grpc-keepalive-interval",
            "grpc-keepalive-timeout",
            "max-concurrent-streams",
            "socket-reuse-address",
            "socket-reuse-port",
            "socket-options",
            "set-member-localaddr",
        ],
        NoEffect("the limits of connections are fixed"),
    ),
    (
        &["logger", "log-outputs", "enable-log-rotation", "log-rotation-config-json"],
        NoEffect("members log to standard error"),
    ),
    (
        &["metrics", "enable-pprof", "warning-apply-duration", "warning-unary-request-duration"],
        NoEffect("the metrics contain the durations of all requests"),
    ),
    (
        &[
            "distributed-tracing-address",
            "distributed-tracing-service-name",
            "distributed-tracing-instance-id",
            "distributed-tracing-sampling-rate",
        ],
        NoEffect("the setting trace-endpoint turns on traces"),
    ),
    (
        &[
            "enable-grpc-gateway",
            "strict-reconfig-check",
            "max-learners",
            "downgrade-check-time",
            "wait-cluster-ready-timeout",
            "v2-deprecation",
        ],
        NoEffect("there is nothing to choose"),
    ),
    (&["unsafe-no-fsync"], NoEffect("members always sync their log")),
    (&["max-request-bytes"], AtMost(MAX_REQUEST_BYTES, "larger requests are not possible")),
    (&["max-txn-ops"], AtMost(MAX_TXN_OPS, "larger transactions are not possible")),
    (
        &["wal-dir"],
        Rejected(&[], "the log is in the data directory, so put this directory on the faster disk"),
    ),
    (
        &["listen-client-http-urls"],
        Rejected(&[], "--listen-client-urls serves HTTP as well; send all clients there"),
    ),
    (
        &["client-crl-file", "client-cert-allowed-cn", "client-cert-allowed-hostname"],
        Rejected(
            &[],
            "permissions of users limit what clients can do: enable authentication. Clients without a user \
             can do nothing then",
        ),
    ),
    (&["tls-max-version"], Rejected(&["TLS1.3"], "all connections use TLS 1.3")),
    (&["cors"], Rejected(&["*"], "pages of other origins can't use the API")),
    (&["enable-v2", "enable-v2v3"], Rejected(&[], "there is only the v3 API")),
    (
        &["enable-distributed-tracing"],
        Rejected(&[], "set RAFT_KV_TRACE_ENDPOINT to the collector's address for OTLP over HTTP"),
    ),
    (
        &[
            "discovery",
            "discovery-cacert",
            "discovery-cert",
            "discovery-config",
            "discovery-dial-timeout",
            "discovery-endpoints",
            "discovery-fallback",
            "discovery-insecure-skip-tls-verify",
            "discovery-insecure-transport",
            "discovery-keepalive-time",
            "discovery-keepalive-timeout",
            "discovery-key",
            "discovery-password",
            "discovery-proxy",
            "discovery-request-timeout",
            "discovery-srv",
            "discovery-srv-name",
            "discovery-token",
            "discovery-user",
        ],
        Rejected(&[], "list the members in --initial-cluster, and give them a token in RAFT_KV_TOKEN"),
    ),
    (&["force-new-cluster"], Rejected(&[], "`raft-kv recover` makes a cluster from one surviving member")),
];

/// What raft-kv does with an option; `None` if etcd has no such option.
pub fn treatment_of(name: &str) -> Option<Treatment> {
    let found = OPTIONS.iter().find(|(names, _)| names.contains(&name));
    found.map(|(_, treatment)| *treatment)
}

/// Why an option can't have this value.
pub fn rejection(name: &str, value: &str) -> Option<&'static str> {
    let is_off = ["", "0", "false"].contains(&value);
    match treatment_of(name)? {
        Rejected(accepted, why) if !is_off && !accepted.contains(&value) => Some(why),
        AtMost(most, why) if !value.parse().is_ok_and(|number: usize| number <= most) => Some(why),
        _ => None,
    }
}

/// The end of the help text.
pub fn help() -> String {
    let mut groups = [
        ("Options that become settings of raft-kv:", String::new()),
        ("Options without effect:", String::new()),
        ("Options that are rejected, except with their default value:", String::new()),
    ];
    for (names, treatment) in OPTIONS {
        let names = names.iter().map(|name| format!("--{name}")).collect::<Vec<_>>().join(", ");
        let (group, why) = match treatment {
            Setting(setting) => (0, *setting),
            NoEffect(why) => (1, *why),
            AtMost(_, why) | Rejected(_, why) => (2, *why),
        };
        groups[group].1.push_str(&format!("\n{}\n{}", wrap(&names, "  "), wrap(why, "          ")));
    }
    let introduction = wrap(
        "Environment variables such as ETCD_DATA_DIR, and --config-file, work as with etcd. Settings of \
         raft-kv without a counterpart in etcd are in the environment, such as RAFT_KV_TOKEN.",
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
            ("force-new-cluster", "true"),
            ("tls-max-version", "TLS1.2"),
            ("max-request-bytes", "33554432"),
        ] {
            assert!(rejection(name, value).is_some(), "{name} {value}");
        }
    }
}
