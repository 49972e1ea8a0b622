//! Indexes are compared with scans, while writers of all kinds run at the same time.

use std::collections::BTreeSet;
use std::pin::Pin;

use proptest::prelude::*;
use raft_kv_store::Command;
use raft_kv_types::PointChange;
use raft_kv_types::error::{Error, Rejection};

use super::{Orch, Service, key, orchestrator};
use crate::test_support::{interleave, run};
use crate::{Index, Kind, Object, ObjectBy, Page};

const PORTS: std::ops::Range<u16> = 0..4;

#[derive(Clone, Debug)]
enum Call {
    Save(u8, Vec<u16>),
    /// As the command line and gRPC do.
    Write(u8, Vec<u16>),
    Delete(u8),
    RemoveIndex,
    Rollback,
}

fn any_call() -> impl Strategy<Value = Call> {
    let object = || (0..3_u8, prop::collection::vec(PORTS, 0..3));
    prop_oneof![
        2 => object().prop_map(|(name, ports)| Call::Save(name, ports)),
        3 => object().prop_map(|(name, ports)| Call::Write(name, ports)),
        1 => (0..3_u8).prop_map(Call::Delete),
        2 => prop::sample::select(vec![Call::RemoveIndex, Call::Rollback]),
    ]
}

async fn make(orch: &Orch, call: Call) -> Result<(), Error> {
    match call {
        Call::Save(name, ports) => {
            orch.save(&name.to_string(), &Service { ports, ..Service::default() }).await.map(drop)
        }
        Call::Write(name, ports) => {
            let (name, spec) = (name.to_string(), format!(r#"{{"team": "", "ports": {ports:?}}}"#));
            match orch.object_named("service", &name).await? {
                Some(old) => orch
                    .update(Object { spec: spec.into(), labels: Vec::new(), ..old })
                    .await
                    .map(drop),
                None => orch.create(Object::new(key("service", &name), name, spec)).await.map(drop),
            }
        }
        Call::Delete(name) => {
            orch.transact(async |tx| tx.remove::<Service>(&name.to_string()).await).await.map(drop)
        }
        Call::RemoveIndex => orch.remove_index("service", "port").await,
        Call::Rollback => {
            // This read gives the other calls a turn.
            orch.object_named("service", "").await?;
            let change = PointChange::Rollback {
                point: "p".into(),
                prefix: None,
                author: String::new(),
                now: 1,
                secrets: Default::default(),
                kubernetes_prefix: None,
            };
            Ok(orch.store().bench().ask(Command::Point(change)).map(drop)?)
        }
    }
}

fn create_point(orch: &Orch) {
    let (name, author, comment) = ("p".into(), String::new(), String::new());
    let point = PointChange::Create { name, at: None, expires: None, author, comment, now: 1 };
    orch.store().ask(Command::Point(point));
}

fn index_equals_scan(orch: &Orch) -> bool {
    let all = run(orch.list::<Service>(ObjectBy::All)).unwrap();
    PORTS.into_iter().all(|port| {
        let scanned = all.iter().filter(|service| service.spec.ports.contains(&port));
        run(orch.list::<Service>(ObjectBy::index("port", port))).unwrap().iter().eq(scanned)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn each_index_equals_a_scan(
        rounds in prop::collection::vec(([any_call(), any_call()], any::<[u8; 32]>()), 1..8),
        point_at in 0..60,
    ) {
        let (world, orch) = orchestrator();
        let (mut steps, mut checked) = (0, BTreeSet::new());
        for (calls, turns) in rounds {
            let calls = calls.map(|call| Box::pin(make(&orch, call)) as Pin<Box<dyn Future<Output = _>>>);
            interleave(calls.into(), &turns, || {
                if steps == point_at {
                    create_point(&orch);
                }
                steps += 1;
                prop_assert!(!checked.insert(world.revision()) || index_equals_scan(&orch));
                Ok(())
            })?;
        }
    }
}

#[test]
fn a_new_index_has_the_old_objects_and_names_their_conflicts() {
    let (_, orch) = orchestrator();
    for name in 0..2 {
        run(make(&orch, Call::Write(name, vec![3]))).unwrap();
    }
    for name in 10..80 {
        run(make(&orch, Call::Write(name, Vec::new()))).unwrap();
    }
    run(make(&orch, Call::Write(8, vec![1]))).unwrap();
    run(make(&orch, Call::Write(9, (100..200).collect()))).unwrap();
    run(orch.objects("service", ObjectBy::index("port", 3), Page::all())).unwrap_err();
    let conflicts = run(orch.add_indexes("service", Service::INDEXES)).unwrap();
    assert_eq!(conflicts[1], "port 3 is used by 0 and 1");
    assert!(conflicts[0].contains("service 9"), "{conflicts:?}");
    run(make(&orch, Call::Save(0, vec![3, 2]))).unwrap();
    assert!(index_equals_scan(&orch));
    run(make(&orch, Call::Write(2, vec![3]))).unwrap_err();
}

#[test]
fn a_reference_in_a_spec_protects_its_object() {
    let (_, orch) = orchestrator();
    run(orch.add_indexes("service", &[Index::reference("uses", "/ports", "port")])).unwrap();
    run(make(&orch, Call::Write(0, vec![1]))).unwrap_err();
    let port = run(orch.create(Object::new(key("port", "1"), "one", ""))).unwrap();
    run(make(&orch, Call::Write(0, vec![1]))).unwrap();
    let in_use = Rejection::InUse { what: "port 1".into(), by: "service 0".into() };
    assert_eq!(run(orch.delete(&port.key, port.version)), Err(in_use.into()));
    run(orch.remove_index("service", "uses")).unwrap();
    run(orch.delete(&port.key, port.version)).unwrap();
}

#[test]
fn a_rollback_keeps_a_later_index_and_its_conflicts_are_found() {
    let (_, orch) = orchestrator();
    for name in 0..2 {
        run(make(&orch, Call::Write(name, vec![3]))).unwrap();
    }
    create_point(&orch);
    run(make(&orch, Call::Write(1, vec![2]))).unwrap();
    run(orch.add_indexes("service", Service::INDEXES)).unwrap();
    assert!(run(orch.check_indexes()).unwrap().is_empty());

    run(make(&orch, Call::Rollback)).unwrap();
    let result = run(make(&orch, Call::Write(2, vec![3])));
    assert!(matches!(result, Err(Error::Rejected(Rejection::InUse { .. }))), "{result:?}");
    assert_eq!(run(orch.check_indexes()).unwrap()["service"], ["port 3 is used by 0 and 1"]);

    run(make(&orch, Call::Delete(1))).unwrap();
    assert!(run(orch.check_indexes()).unwrap().is_empty());
}

#[test]
fn an_index_stays_while_there_is_no_space_to_build_it_again() {
    let (world, orch) = orchestrator();
    for name in 0..2 {
        run(make(&orch, Call::Write(name, vec![name.into()]))).unwrap();
    }
    create_point(&orch);
    run(orch.add_indexes("service", Service::INDEXES)).unwrap();
    run(make(&orch, Call::Rollback)).unwrap();

    world.ask(Command::Quota { bytes: Some(1) });
    run(make(&orch, Call::Write(2, vec![2]))).unwrap_err();
    run(make(&orch, Call::Delete(1))).unwrap();

    world.ask(Command::Quota { bytes: None });
    let result = run(make(&orch, Call::Write(2, vec![0])));
    assert!(matches!(result, Err(Error::Rejected(Rejection::InUse { .. }))), "{result:?}");
}

#[test]
fn a_removal_near_the_quota_is_rejected_only_if_the_index_stays() {
    for quota in (1..1000).step_by(50) {
        let (world, orch) = orchestrator();
        run(make(&orch, Call::Write(0, PORTS.collect()))).unwrap();
        create_point(&orch);
        run(orch.add_indexes("service", Service::INDEXES)).unwrap();
        run(orch.add_indexes("service", &[Index::new("other", "/ports")])).unwrap();
        run(make(&orch, Call::Rollback)).unwrap();

        world.ask(Command::Quota { bytes: Some(quota) });
        let removal = run(make(&orch, Call::RemoveIndex));

        world.ask(Command::Quota { bytes: None });
        let duplicate = run(make(&orch, Call::Write(1, vec![0])));
        assert_eq!(removal.is_ok(), duplicate.is_ok(), "{quota}: {removal:?}");
    }
}

#[test]
fn a_rollback_brings_back_no_removed_index() {
    let (_, orch) = orchestrator();
    run(make(&orch, Call::Save(0, vec![3]))).unwrap();
    create_point(&orch);
    run(make(&orch, Call::RemoveIndex)).unwrap();

    run(make(&orch, Call::Rollback)).unwrap();
    run(make(&orch, Call::Write(1, vec![3]))).unwrap();
}

#[test]
fn only_the_first_conflicts_are_listed() {
    let (_, orch) = orchestrator();
    for name in 0..10 {
        let ports = if name < 5 { 100..160 } else { 160..220 };
        run(make(&orch, Call::Write(name, ports.collect()))).unwrap();
    }

    let conflicts = run(orch.add_indexes("service", Service::INDEXES)).unwrap();
    assert_eq!(conflicts.len(), crate::limits::MAX_LISTED_CONFLICTS);
    assert_eq!(conflicts[0], "port 100 is used by 0 and 1 and 2 and 3 and others");
}

#[test]
fn a_unique_index_tells_large_numbers_apart() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Address {
        ip: u128,
    }
    impl Kind for Address {
        const NAME: &str = "address";
        const INDEXES: &[Index] = &[Index::unique("ip", "/ip")];
    }
    let (_, orch) = orchestrator();
    let save = |name, ip| run(orch.save(name, &Address { ip }));

    save("a", u128::MAX).unwrap();
    let id = save("b", u128::MAX - 1).unwrap();
    assert!(matches!(save("c", u128::MAX), Err(Error::Rejected(Rejection::InUse { .. }))));

    let found = run(orch.list::<Address>(ObjectBy::index("ip", u128::MAX - 1))).unwrap();
    assert_eq!(found[0].id, id);
}
