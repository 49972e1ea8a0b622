//! Transactions as closures, and typed objects.

use std::convert::Infallible;
use std::pin::Pin;

use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, Rejection, Unknown};

use super::{Orch, Service, object, orchestrator, status, task};
use crate::test_support::{interleave, run};
use crate::{
    Change, Clock, Fence, FollowTarget, KeyValueStore, ObjectBy, Orchestrator, Page, TaskBy,
    TaskState,
};

fn service(team: &str, ports: &[u16]) -> Service {
    Service { team: team.into(), ports: ports.to_vec() }
}

/// Runs two calls in each order of their first steps, and returns what `result` makes of each
/// outcome.
fn in_all_orders<T, R>(
    setup: impl AsyncFn(&Orch),
    call: impl AsyncFn(&Orch, usize) -> T,
    result: impl Fn(&Orch, Vec<T>) -> R,
) -> Vec<R> {
    let outcome = |order: u16| {
        let (_, orch) = orchestrator();
        run(setup(&orch));
        let turns: Vec<u8> = (0..8).map(|turn| u8::from(order >> turn & 1 == 1)).collect();
        let calls =
            (0..2).map(|number| Box::pin(call(&orch, number)) as Pin<Box<dyn Future<Output = T>>>);
        let Ok(done) = interleave(calls.collect(), &turns, || Ok::<_, Infallible>(()));
        result(&orch, done)
    };
    (0..256).map(outcome).collect()
}

async fn increment(orch: &Orch) -> Result<u8, Error> {
    orch.transact(async |tx| {
        let count = tx.get("count").await?.map_or(0, |value| value[0]) + 1;
        tx.put("count", [count])?;
        Ok(count)
    })
    .await
}

#[test]
fn concurrent_transactions_lose_no_update() {
    let sum = |_: &Orch, counts: Vec<u8>| counts.iter().sum::<u8>();
    let sums = in_all_orders(async |_| {}, async |orch, _| increment(orch).await.unwrap(), sum);
    assert!(sums.iter().all(|sum| *sum == 1 + 2));
}

#[test]
fn an_item_that_is_added_to_a_list_is_a_conflict() {
    let create_first = async |orch: &Orch, number: usize| {
        let body = orch.transact(async |tx| {
            if tx.tasks(TaskBy::Service("web".into())).await?.is_empty() {
                tx.create_task(task(&format!("t{number}"), "web", 1, None)).await?;
            }
            Ok(())
        });
        body.await.unwrap();
    };
    let count = |orch: &Orch, _| run(orch.tasks(TaskBy::All, Page::all())).unwrap().items.len();
    assert_eq!(in_all_orders(async |_| {}, create_first, count), [1; 256]);
}

#[test]
fn an_item_that_is_deleted_from_a_list_is_a_conflict() {
    let two = async |orch: &Orch| {
        orch.save("0", &service("a", &[])).await.unwrap();
        orch.save("1", &service("a", &[])).await.unwrap();
    };
    let remove_unless_last = async |orch: &Orch, number: usize| {
        let body = orch.transact(async |tx| {
            let is_last = tx.list::<Service>(ObjectBy::index("team", "a")).await?.len() == 1;
            Ok(!is_last && tx.remove::<Service>(&number.to_string()).await?)
        });
        body.await.unwrap()
    };
    let count = |orch: &Orch, _| run(orch.list::<Service>(ObjectBy::All)).unwrap().len();
    assert_eq!(in_all_orders(two, remove_unless_last, count), [1; 256]);
}

#[test]
fn a_transaction_sees_its_changes_and_commits_them_at_one_revision() {
    let (world, orch) = orchestrator();
    run(orch.add_indexes("service", <Service as crate::Kind>::INDEXES)).unwrap();
    let before = world.revision();

    let body = orch.transact(async |tx| {
        let web = tx.save("web", &service("a", &[80])).await?;
        assert_eq!(tx.save("web", &service("b", &[80])).await?, web);
        assert!(tx.list::<Service>(ObjectBy::index("team", "a")).await?.is_empty());
        let web = tx.named::<Service>("web").await?.unwrap();
        tx.set_status(&web.key(), "new").await?;
        let id = tx.create_task(task("", &web.id, 1, None)).await?;
        tx.set_task_status(&id, status(TaskState::Pending)).await?;
        tx.assign(&id, NodeId(5)).await?;
        tx.put("jobs/1", &id)?;
        assert_eq!(tx.get_prefix("jobs/").await?[0].value, id);
        Ok(id)
    });
    let id = run(body).unwrap();

    assert_eq!(world.revision(), before + 1);
    assert_eq!(run(orch.task(&id)).unwrap().unwrap().status.state, TaskState::Assigned);
    let web = run(orch.named::<Service>("web")).unwrap().unwrap();
    assert_eq!(web.spec, service("b", &[80]));
    assert_eq!(web.status, "new");
    assert_eq!(web.version, before + 1);

    run(orch.save("web", &service("b", &[80]))).unwrap();
    assert_eq!(world.revision(), before + 1, "an unchanged object was written");
}

#[test]
fn a_rejected_change_fails_the_transaction_even_if_it_is_ignored() {
    let (world, orch) = orchestrator();
    let before = world.revision();
    let dangling = object("1", "web").refs(vec![super::key("network", "missing")]);
    let ignored =
        run(orch.transact(async |tx| Ok(tx.apply(Change::Create(dangling)).await.is_ok())));
    assert!(
        matches!(ignored, Err(Error::Rejected(Rejection::ObjectNotFound { .. }))),
        "{ignored:?}"
    );
    let reserved = run(orch.transact(async |tx| tx.put("_rk/t/1", "")));
    assert_eq!(reserved, Err(Rejection::ReservedPrefix.into()));
    assert_eq!(world.revision(), before);
}

#[test]
fn a_former_leader_cannot_write_plain_keys() {
    let (world, orch) = orchestrator();
    let former = orch.fenced(run(Fence::acquire(&world, "test", 1)).unwrap());
    run(Fence::acquire(&world, "test", 2)).unwrap();
    assert_eq!(run(increment(&former)), Err(Rejection::Fenced { term: 1, held: 2 }.into()));
}

#[test]
fn a_transaction_whose_response_is_lost_takes_effect_once() {
    let (world, orch) = orchestrator();
    let counts = [0, 3, 0].map(|lost| {
        world.lose_responses(lost);
        run(increment(&orch)).unwrap()
    });
    assert_eq!(counts, [1, 2, 3]);

    let (world, orch) = orchestrator();
    world.lose_responses(usize::MAX);
    assert_eq!(run(increment(&orch)), Err(Error::Unknown(Unknown::LeaderChanged)));
}

#[test]
fn one_object_gets_a_unique_value() {
    let save = async |orch: &Orch, number: usize| {
        orch.save(&number.to_string(), &service("a", &[80])).await
    };
    let winners = in_all_orders(async |_| {}, save, |_, saved| saved.iter().flatten().count());
    assert_eq!(winners, [1; 256]);
}

#[test]
fn indexes_follow_the_spec() {
    let (world, orch) = orchestrator();
    let names = |index: &str, value: &str| -> Vec<String> {
        let services = run(orch.list::<Service>(ObjectBy::index(index, value))).unwrap();
        services.into_iter().map(|service| service.name).collect()
    };
    run(orch.save("web", &service("a=b/c", &[80, 443]))).unwrap();
    let first = world.revision();
    assert_eq!(names("team", "a=b/c"), ["web"]);
    assert!(names("team", "a").is_empty() && names("port", "8").is_empty());
    let error = run(orch.save("proxy", &service("", &[443]))).unwrap_err();
    assert_eq!(error.to_string(), "rejected: port 443 is used by service web; remove that first");
    run(orch.save("web", &service("", &[80]))).unwrap();
    run(orch.save("proxy", &service("", &[443]))).unwrap();
    assert_eq!(names("port", "443"), ["proxy"]);
    assert_eq!(
        run(orch.list_at::<Service>(ObjectBy::index("port", 443), first)).unwrap()[0].name,
        "web"
    );
}

/// Compiles only if the futures can be spawned, whatever the store.
fn spawnable<S: KeyValueStore, C: Clock>(
    orch: Orchestrator<S, C>,
    names: Vec<String>,
) -> impl Future + Send {
    async move {
        let borrowed = orch.transact(async |tx| {
            for name in &names {
                tx.save(name, &Service::default()).await?;
            }
            tx.list::<Service>(ObjectBy::All).await
        });
        borrowed.await?;
        orch.follow(FollowTarget::Tasks, 0).next().await?;
        orch.cache().await?.catch_up().await
    }
}

#[test]
fn futures_are_send_in_generic_code() {
    run(spawnable(orchestrator().1, vec!["web".into()]));
}

#[test]
fn an_equal_spec_or_status_writes_nothing() {
    let (world, orch) = orchestrator();
    for kind in ["service", "secret"] {
        let object =
            run(orch.create(crate::Object::new(super::key(kind, "1"), "one", "spec"))).unwrap();
        run(orch.set_status(&object.key, "up".into())).unwrap();
        let before = world.revision();
        run(orch.set_status(&object.key, "up".into())).unwrap();
        assert_eq!(run(orch.update(object.clone())).unwrap().version, object.version);
        assert_eq!(world.revision(), before);
    }
}

#[test]
fn a_bad_spec_affects_only_its_object_and_a_cache_has_secrets() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Password(String);
    impl crate::Kind for Password {
        const NAME: &str = "secret";
    }
    let (_, orch) = orchestrator();
    let create =
        |kind| run(orch.create(crate::Object::new(super::key(kind, "1"), "bad", "no JSON")));
    assert!(create("secret").is_ok() && create("Secret").is_err());
    run(orch.save("good", &Password("hunter2".into()))).unwrap();
    let listed = run(orch.cache()).unwrap().state().list::<Password>();
    assert_eq!([&listed[0].spec.0, &listed.invalid[0].0.name], ["hunter2", "bad"]);
}
