//! Read replicas, spares and zones.

use std::path::Path;
use std::time::Duration;

use super::support::{cluster, config, connect, eventually, issued, retried, tuning, until, value};
use crate::certificates::IssuedFor;
use crate::cluster::{MemberKind, MemberRole, ZONE_LABEL};
use crate::limits::MIN_REPLACE_AFTER;
use crate::{Client, Config, Error, Node, NotDone, RangeRequest, Role};

fn in_zone(config: Config, zone: &str) -> Config {
    config.labels([(ZONE_LABEL.to_owned(), zone.to_owned())])
}

/// Adds a member, and waits until it has the data.
async fn join(first: &Node, config: Config) -> Node {
    let token = first.client().join_token(Role::Manager).await.unwrap();
    let node = Node::start(config.join(token, [first.addr()])).await.unwrap();
    retried(async || node.client().members().await).await;
    node
}

async fn replica(first: &Node, dir: &Path, name: &str) -> Node {
    let config = config(dir, name).kind(MemberKind::Replica).tuning(tuning().max_lag(Duration::from_secs(2)));
    join(first, in_zone(config, "far")).await
}

/// Waits until exactly these members vote.
async fn voters_become(client: &Client, names: &[&str]) {
    eventually("the voters are as expected", async || {
        let voters =
            client.members().await.ok()?.1.into_iter().filter(|member| member.role == MemberRole::Voter);
        let mut voters: Vec<String> = voters.map(|member| member.record.name).collect();
        voters.sort();
        (voters == names).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_serve_clients_until_they_are_too_far_behind() {
    let dir = tempfile::tempdir().unwrap();
    let voter = cluster(dir.path(), &["voter"]).await.remove(0);
    let replicas = [replica(&voter, dir.path(), "r1").await, replica(&voter, dir.path(), "r2").await];
    let local = || RangeRequest { serializable: true, ..RangeRequest::key("k") };
    for (number, replica) in replicas.iter().enumerate() {
        let client = replica.client();
        // The watch must not begin before the previous round.
        value(&client, "k").await;
        let mut watch = client.watch_prefix("k").await.unwrap();
        let revision = retried(async || voter.client().put("k", number.to_string()).await).await;
        assert_eq!(value(&client, "k").await, Some(number.to_string()));
        let event = watch.next().await.unwrap().unwrap();
        assert_eq!(event.kv.mod_revision, revision);
        retried(|| client.range(local())).await;
        client.put("through", "a replica").await.unwrap();
        let refused = client.member_promote(replica.id()).await.unwrap_err();
        assert!(refused.to_string().contains("never votes"), "{refused}");
    }
    voters_become(&voter.client(), &["voter"]).await;
    voter.shutdown().await.unwrap();
    let lagging = eventually("reads are rejected", async || replicas[0].client().range(local()).await.err());
    assert_eq!(lagging.await, Error::NotDone(NotDone::Lagging { max_lag: Duration::from_secs(2) }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_prefers_its_zone_while_a_member_there_responds() {
    let dir = tempfile::tempdir().unwrap();
    let voter = cluster(dir.path(), &["voter"]).await.remove(0);
    let near = replica(&voter, dir.path(), "near").await;
    let credentials = issued(&voter, "app", IssuedFor::Anyone).await;
    let client = connect(&voter, &credentials).await.unwrap();
    let responding = async || client.info().await.ok().map(|(header, _)| header.member);
    client.prefer_zone("nowhere").await.unwrap();
    assert_eq!(responding().await, Some(voter.id()));
    eventually("the client has moved", async || {
        client.prefer_zone("far").await.ok()?;
        (responding().await == Some(near.id())).then_some(())
    })
    .await;
    near.shutdown().await.unwrap();
    until("the client is back", async || responding().await == Some(voter.id())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spare_stands_in_until_the_zone_is_back() {
    let dir = tempfile::tempdir().unwrap();
    let first = Node::start(in_zone(config(dir.path(), "a"), "a")).await.unwrap();
    let _second = join(&first, in_zone(config(dir.path(), "b"), "b")).await;
    let third_config = in_zone(config(dir.path(), "c"), "c");
    let third = join(&first, third_config.clone()).await;
    let client = first.client();
    voters_become(&client, &["a", "b", "c"]).await;
    third.shutdown().await.unwrap();
    let spare = config(dir.path(), "spare").kind(MemberKind::Spare { replace_after: MIN_REPLACE_AFTER });
    let _spare = join(&first, in_zone(spare, "b")).await;
    voters_become(&client, &["a", "b", "spare"]).await;
    let _third = retried(|| Node::start(third_config.clone())).await;
    eventually("each zone has a voter", async || {
        let (placements, (_, members)) = (client.placements().await.ok()?, client.members().await.ok()?);
        let voters = members.iter().filter(|member| member.role == MemberRole::Voter);
        let mut zones: Vec<_> = voters.filter_map(|voter| placements.get(&voter.record.id)?.zone()).collect();
        zones.sort_unstable();
        (zones == ["a", "b", "c"]).then_some(())
    })
    .await;
}
