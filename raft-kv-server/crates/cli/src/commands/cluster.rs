//! Commands for the cluster as a whole: `status`, `version`, `move-leader`, `compact`.

use raft_kv::monitoring::{Info, TransferCounts, TransferStatus};
use raft_kv::quota::Usage;
use raft_kv::{KeyRange, NodeId, Reply};
use serde::Serialize;

use crate::args::{CompactArgs, ConnectArgs, MoveLeaderArgs, StatusArgs, VersionArgs};
use crate::commands::member::resolve;
use crate::commands::overview::Overview;
use crate::commands::verdict::Health;
use crate::connect::{LEADER_TIMEOUT, connect, connect_without_leader, info_after_election};
use crate::failure::{Failure, Kind};
use crate::output::json::Summary;
use crate::output::progress::{Measure, Progress};
use crate::output::text::{date, fields, size, timestamp};
use crate::output::{Output, TransferJson, transfer_json};

pub async fn status(args: &StatusArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect_without_leader(&args.connect).await?;
    let ask = async || client.info().await.map(|Reply { body: info, .. }| info);
    let info = info_after_election(args.connect.timeout, ask).await?;
    let overview = Overview::load(&args.connect, &client, &info).await;

    let text = || {
        if !args.verbose {
            return overview.summary(&info, overview.members_table());
        }
        let details =
            [info_rows(&info, overview.role(&info)), overview.detail_rows(&info)].concat();
        overview.summary(&info, overview.detailed_members_table())
            + "\n".to_owned()
            + fields(details)
    };
    output.print(|| overview.json(&info, info_json(&info)), text)?;

    match overview.verdict(&info).health {
        Health::Healthy | Health::Degraded => Ok(()),
        Health::Unavailable => Err(Failure::new(Kind::NotDone, "the cluster is unavailable")),
    }
}

#[derive(Serialize)]
pub(super) struct InfoJson<'a> {
    #[serde(flatten)]
    info: &'a Info,
    snapshots: SnapshotsJson,
}

#[derive(Serialize)]
struct SnapshotsJson {
    made: u64,
    sent_bytes: u64,
    received_bytes: u64,
    reused_bytes: u64,
    sending: Vec<TransferJson>,
    receiving: Vec<TransferJson>,
}

pub(super) fn info_json(info: &Info) -> InfoJson<'_> {
    let list = |all: &[TransferStatus]| all.iter().map(transfer_json).collect();
    let TransferCounts {
        made,
        sent: sent_bytes,
        received: received_bytes,
        reused: reused_bytes,
        ..
    } = info.snapshots;
    let sending = list(&info.snapshots.sending);
    let receiving = list(&info.snapshots.receiving);
    InfoJson {
        info,
        snapshots: SnapshotsJson {
            made,
            sent_bytes,
            received_bytes,
            reused_bytes,
            sending,
            receiving,
        },
    }
}

/// The rows of the text that describe the contacted member.
fn info_rows(info: &Info, role: &str) -> Vec<(&'static str, String)> {
    let leader = match info.leader {
        None => "none known: without a majority of the members, writes fail".to_owned(),
        Some(leader) if leader == info.member => format!("{leader} (this member)"),
        Some(leader) => leader.to_string(),
    };
    let epoch = if info.epoch > 1 { format!(", epoch {}", info.epoch) } else { String::new() };
    let scrubbed = match info.scrub.ended {
        None => "not completed since the start".to_owned(),
        ended => format!("{}, {}, no errors", timestamp(ended), size(info.scrub.bytes)),
    };
    let compacted = if info.compacted > 0 {
        format!(", oldest readable {}", info.compacted)
    } else {
        String::new()
    };
    let renewal = if info.certificate_expires_soon {
        ", EXPIRES SOON: not renewed yet; check that the cluster has a quorum"
    } else {
        ""
    };
    vec![
        ("cluster", format!("{}{epoch}", info.cluster)),
        ("member", format!("{} ({}), {role}, at {}", info.member, info.name, info.addr)),
        ("leader", format!("{leader}, term {}", info.term)),
        (
            "log",
            format!(
                "committed {}, applied {}, {} on disk",
                info.committed,
                info.applied,
                size(info.log_bytes)
            ),
        ),
        ("revision", format!("{}{compacted}", info.revision)),
        ("state", format!("{} on disk, {} watchers", size(info.state_bytes), info.watchers)),
        ("live data", usage_text(&info.usage)),
        ("disk", format!("{} free{}", size(info.disk_free), low_disk_text(info))),
        ("memory", format!("at most {}", size(info.memory))),
        ("root digest", info.root_digest.clone()),
        ("certificate", format!("valid until {}{renewal}", date(info.certificate_expires))),
        ("last scrub", scrubbed),
    ]
}

/// The size of all live keys and values, and the quota.
pub(super) fn usage_text(usage: &Usage) -> String {
    let quota =
        usage.quota.map_or_else(|| "no quota".to_owned(), |quota| format!("quota {}", size(quota)));
    format!("{} in {} keys, {quota}", size(usage.bytes), usage.keys)
}

/// The members whose disk space is low, if any.
fn low_disk_text(info: &Info) -> String {
    if info.disk_low.is_empty() {
        return String::new();
    }
    let label = |id: &NodeId| {
        if *id == info.member { format!("{id} (this member)") } else { id.to_string() }
    };
    let members: Vec<String> = info.disk_low.iter().map(label).collect();
    let consequence = match info.disk_full {
        true => ": writes that need space are rejected until space is freed",
        false => "",
    };
    format!(", LOW at {}{consequence}", members.join(", "))
}

/// Shows this program's version. The member's and the cluster's versions are shown only if a member
/// responds quickly.
pub async fn version(args: &VersionArgs, output: &mut Output) -> Result<(), Failure> {
    let limit = args.connect.timeout.unwrap_or(LEADER_TIMEOUT);
    let connection = ConnectArgs { timeout: None, ..args.connect.clone() };

    let request = async {
        let client = connect(&connection).await?;
        let info = client.info().await?.body;
        Ok::<_, Failure>((info.version, info.cluster_version))
    };
    let silent = |_| Err(Failure::new(Kind::NotDone, "no member has responded in time"));
    let response = tokio::time::timeout(limit, request).await.unwrap_or_else(silent);

    if let Err(failure) = &response
        && failure.kind != Kind::Usage
    {
        output
            .advise(&format!("The versions of the member and the cluster are unknown: {failure}"));
    }

    let client = env!("CARGO_PKG_VERSION");
    let (member, cluster) = response.ok().unzip();
    output.print(
        || Summary::Version { client, member: member.as_deref(), cluster_version: cluster },
        || {
            let cluster = cluster.map(|version| ("cluster", format!("version {version}")));
            let member = member.clone().map(|version| ("member", version));
            fields([Some(("client", client.to_owned())), member, cluster].into_iter().flatten())
        },
    )
}

pub async fn move_leader(args: &MoveLeaderArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let to = match &args.member {
        Some(given) => Some(resolve(&client, given).await?),
        None => None,
    };
    let header = client.move_leader(to).await?;
    output.print(
        || Summary::LeaderMoved { to, term: header.term, revision: header.revision },
        || match to {
            Some(id) => format!("member {id} is the new leader"),
            None => "leadership transferred".to_owned(),
        },
    )
}

pub async fn compact(args: &CompactArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let revision = super::moment::revision_of(&client, &args.moment, KeyRange::all()).await?;
    let compact = client.compact(revision, args.physical);
    let header = Progress::new(output.json()).during("compact", Measure::Time, compact).await?;
    output.print(
        || Summary::Compacted { revision: header.revision, compacted: revision },
        || format!("compacted; the oldest readable revision is {revision}"),
    )
}

#[cfg(test)]
mod tests {
    use raft_kv::ClusterId;
    use raft_kv::monitoring::ScrubStatus;
    use raft_kv::unix_time::from_seconds;
    use serde_json::{Value, json};

    use super::*;
    use crate::output::json::value as to_json;

    #[test]
    fn info_in_text_and_json() {
        let info = Info {
            cluster: ClusterId(0xc),
            member: NodeId(0xa),
            name: "one".into(),
            addr: "h:1".into(),
            leader: Some(NodeId(0xa)),
            term: 2,
            committed: 10,
            applied: 9,
            revision: 7,
            compacted: 3,
            state_bytes: 4096,
            log_bytes: 2048,
            version: "0.1.0".into(),
            root_digest: "ab".into(),
            certificate_expires: from_seconds(1_767_225_600),
            watchers: 1,
            log_syncs: 5,
            proposals: 6,
            usage: Usage { bytes: 30, keys: 2, quota: Some(100) },
            disk_free: 5000,
            memory: 256 << 20,
            log_first: 4,
            epoch: 2,
            snapshots: TransferCounts {
                made: 1,
                sent: 9,
                sending: vec![TransferStatus { member: NodeId(0xb), bytes: 8, done: 2, rate: 1 }],
                ..Default::default()
            },
            scrub: ScrubStatus {
                rounds: 1,
                ended: Some(from_seconds(1_767_225_600)),
                bytes: 9,
                problems: 0,
            },
            ..Default::default()
        };
        let text = |info: &Info| fields(info_rows(info, "voter")).render(false);
        assert_eq!(
            text(&info),
            "\
             cluster      000000000000000c, epoch 2\n\
             member       000000000000000a (one), voter, at h:1\n\
             leader       000000000000000a (this member), term 2\n\
             log          committed 10, applied 9, 2 KiB on disk\n\
             revision     7, oldest readable 3\n\
             state        4 KiB on disk, 1 watchers\n\
             live data    30 B in 2 keys, quota 100 B\n\
             disk         4.9 KiB free\n\
             memory       at most 256 MiB\n\
             root digest  ab\n\
             certificate  valid until 2026-01-01\n\
             last scrub   2026-01-01T00:00:00Z, 9 B, no errors\n"
        );
        let expect = r#"{"cluster":"000000000000000c","member":"000000000000000a","name":"one","addr":"h:1",
            "leader":"000000000000000a","term":2,"learner":false,"committed":10,"applied":9,"revision":7,"compacted":3,
            "state_bytes":4096,"log_bytes":2048,"version":"0.1.0","root_digest":"ab","certificate_expires":1767225600,"watchers":1,
             "log_syncs":5,"proposals":6,"live_bytes":30,"live_keys":2,"quota":100,"disk_free":5000,"disk_low":[],"disk_full":false,"write_refusal":null,
             "certificate_expires_soon":false,"log_first":4,"epoch":2,"background_failures":[],
             "cluster_version":0,"supported_version":0,"memory":268435456,"job":null,
             "backups":{"last":null,"due":null,"problem":null},
             "scrub":{"rounds":1,"ended":1767225600,"bytes":9,"problems":0},
             "snapshots":{"made":1,"sent_bytes":9,"received_bytes":0,"reused_bytes":0,"receiving":[],
             "sending":[{"member":"000000000000000b","bytes":8,"done":2,"percent":25,"rate":1}]}}"#;
        assert_eq!(to_json(info_json(&info)), serde_json::from_str::<Value>(expect).unwrap());
        assert_eq!(to_json(info_json(&Info::default()))["leader"], Value::Null);

        let short = Info { disk_low: vec![NodeId(0xa), NodeId(0xb)], disk_full: true, ..info };
        let expect = "000000000000000a (this member), 000000000000000b: writes that need space";
        assert!(text(&short).contains(expect), "{}", text(&short));
        assert_eq!(
            to_json(info_json(&short))["disk_low"],
            json!(["000000000000000a", "000000000000000b"])
        );
    }
}
