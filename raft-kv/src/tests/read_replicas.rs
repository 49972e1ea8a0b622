//! Read replicas.

use std::path::Path;
use std::time::Duration;

use super::support::{cluster, config, eventually, retried, tuning, value};
use crate::cluster::{MemberKind, MemberRole};
use crate::{Client, Config, Error, Node, NotDone, RangeRequest, Role};

/// Adds a member, and waits until it has the data.
async fn join(first: &Node, config: Config) -> Node {
    let token = first.client().join_token(Role::Manager).await.unwrap();
    let node = Node::start(config.join(token, [first.addr()])).await.unwrap();
    retried(async || node.client().members().await).await;
    node
}

async fn replica(first: &Node, dir: &Path, name: &str) -> Node {
    let config = config(dir, name)
        .kind(MemberKind::Replica)
        .tuning(tuning().max_lag(Duration::from_secs(2)));
    join(first, config).await
}

/// Waits until exactly these members vote.
async fn voters_become(client: &Client, names: &[&str]) {
    eventually("the voters are as expected", async || {
        let voters = client
            .members()
            .await
            .ok()?
            .body
            .into_iter()
            .filter(|member| member.role == MemberRole::Voter);
        let mut voters: Vec<String> = voters.map(|member| member.record.name).collect();
        voters.sort();
        (voters == names).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn replicas_serve_clients_until_they_are_too_far_behind() {
    let dir = tempfile::tempdir().unwrap();
    let voter = cluster(dir.path(), &["voter"]).await.remove(0);
    let replicas =
        [replica(&voter, dir.path(), "r1").await, replica(&voter, dir.path(), "r2").await];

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

        let error = client.promote_member(replica.id()).await.unwrap_err();
        assert!(error.to_string().contains("never votes"), "{error}");
    }
    voters_become(&voter.client(), &["voter"]).await;

    voter.shutdown().await.unwrap();
    let lagging =
        eventually("reads are rejected", async || replicas[0].client().range(local()).await.err());
    assert_eq!(lagging.await, Error::NotDone(NotDone::Lagging { max_lag: Duration::from_secs(2) }));
}
