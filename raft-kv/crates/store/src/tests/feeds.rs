//! Change feeds: the history that compaction keeps for them, and their permissions.

use std::collections::BTreeMap;

use proptest::prelude::*;
use raft_kv_types::error::AuthRejection;

use super::key_history::{by, with_user};
use super::users::{role_grant, user_add};
use super::*;
use crate::limits::MAX_FEEDS;

fn create(feed: Feed) -> Command {
    Command::Feed(FeedChange::Create(feed))
}

fn acknowledge(name: &str, id: u64, position: Revision) -> Command {
    Command::Feed(FeedChange::Acknowledge { name: name.into(), id, position })
}

fn remove(name: &str) -> Command {
    Command::Feed(FeedChange::Remove { name: name.into() })
}

/// Revisions are given by their distance from the current one.
#[derive(Clone, Copy, Debug)]
enum Step {
    Put,
    Create { feed: u8, back: Revision, max_lag: Revision },
    Remove { feed: u8 },
    Acknowledge { feed: u8, back: Revision },
    Compact { back: Revision },
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let (feed, back) = (0..3u8, -1..8i64);
    prop_oneof![
        8 => Just(Step::Put),
        2 => (feed.clone(), back.clone(), 1..12i64).prop_map(|(feed, back, max_lag)| Step::Create { feed, back, max_lag }),
        1 => feed.clone().prop_map(|feed| Step::Remove { feed }),
        3 => (feed, back.clone()).prop_map(|(feed, back)| Step::Acknowledge { feed, back }),
        3 => back.prop_map(|back| Step::Compact { back }),
        1 => Just(Step::Restart),
    ]
}

/// Compares positions and the compacted revision with a model, and checks that each feed can read all its
/// changes and their authors until it has exceeded its limit.
fn run(steps: &[Step]) -> Result<(), String> {
    let mut bench = Bench::new();
    let (mut revision, mut compacted): (Revision, Revision) = (1, -1);
    // Position and limit by name.
    let mut model: BTreeMap<String, (Revision, Revision)> = BTreeMap::new();
    for step in steps {
        let at = move |back: Revision| (revision - back).max(1);
        let (accepted, expected) = match *step {
            Step::Put => {
                revision += 1;
                (bench.put("k", "v").is_ok(), true)
            }
            Step::Create { feed, back, max_lag } => {
                let name = feed.to_string();
                let is_valid = !model.contains_key(&name) && (compacted..=revision).contains(&at(back));
                if is_valid {
                    model.insert(name.clone(), (at(back), max_lag));
                }
                (bench.ask(create(Feed::new(name).position(at(back)).max_lag(max_lag))).is_ok(), is_valid)
            }
            Step::Remove { feed } => {
                (bench.ask(remove(&feed.to_string())).is_ok(), model.remove(&feed.to_string()).is_some())
            }
            Step::Acknowledge { feed, back } => {
                let known = model
                    .get_mut(&feed.to_string())
                    .filter(|(position, _)| at(back) <= revision && position + 1 >= compacted);
                let is_valid = known.map(|(position, _)| *position = at(back).max(*position)).is_some();
                (bench.ask(acknowledge(&feed.to_string(), 0, at(back))).is_ok(), is_valid)
            }
            Step::Compact { back } => {
                let is_valid = compacted < at(back) && at(back) <= revision;
                let held =
                    model.values().filter(|(at, limit)| revision - at <= *limit && at + 1 >= compacted);
                let target = held.map(|(position, _)| *position).fold(at(back), Revision::min);
                compacted = if is_valid { compacted.max(target) } else { compacted };
                (bench.ask(Command::Compact { revision: at(back) }).is_ok(), is_valid)
            }
            Step::Restart => {
                bench.reopen();
                (true, true)
            }
        };
        bench.collect_all();
        let stored = bench.view(read::feeds).unwrap();
        let positions = stored.iter().map(|feed| (feed.name.clone(), (feed.position, feed.max_lag)));
        let actual = (accepted, bench.view(read::compacted).unwrap(), positions.collect::<BTreeMap<_, _>>());
        if actual != (expected, compacted, model.clone()) {
            return Err(format!("{step:?}: {actual:?}, but the model has {compacted} and {model:?}"));
        }
        for feed in stored.iter().filter(|feed| feed.position < revision) {
            let changes = bench.history(feed.position + 1).map(|changes| changes.len() as Revision);
            let is_expired = feed.state(revision, compacted) == FeedState::Expired;
            if changes.ok() != (!is_expired).then_some(revision - feed.position) {
                return Err(format!("{step:?}: wrong changes for {feed:?}"));
            }
            let waiting: Vec<Revision> = (feed.position + 1..=revision).collect();
            let authors = bench.view(|view| read::attributions(view, &waiting)).unwrap();
            if !is_expired && authors.len() != waiting.len() {
                return Err(format!("{step:?}: authors are missing for {feed:?}"));
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn compaction_keeps_what_feeds_need(steps in prop::collection::vec(step(), 1..60)) {
        run(&steps).map_err(TestCaseError::fail)?;
    }
}

#[test]
fn changes_of_other_keys_do_not_expire_a_feed() {
    // The position, the compacted revision and the state after one write to each key, and a full compaction.
    let after = |keys: &str| {
        let mut bench = Bench::new();
        bench.ask(create(Feed::new("f").prefix("q").max_lag(2))).unwrap();
        for key in keys.split(' ') {
            bench.put(key, "v").unwrap();
        }
        let revision = bench.view(read::current_revision).unwrap();
        bench.ask(Command::Compact { revision }).unwrap();
        let (feeds, compacted) = (bench.view(read::feeds).unwrap(), bench.view(read::compacted).unwrap());
        (feeds[0].position, compacted, feeds[0].state(revision, compacted))
    };
    assert_eq!(after("a b c d"), (5, 5, FeedState::Healthy));
    assert_eq!(after("a b q d"), (3, 3, FeedState::Healthy));
    assert_eq!(after("a q c d"), (2, 5, FeedState::Expired));
}

fn reader_of_a_replaced_feed_is_rejected() -> bool {
    let mut bench = Bench::new();
    let feed = |id| create(Feed { id, ..Feed::new("f") });
    for command in [feed(1), remove("f"), feed(2), put("k", "v")] {
        bench.ask(command).unwrap();
    }
    matches!(bench.ask(acknowledge("f", 1, 2)), Err(Rejection::ObjectNotFound { .. }))
}

/// Whether a user can only acknowledge, and only its own feed whose keys it may read.
fn feeds_of_others_are_protected() -> bool {
    let mut bench = with_user();
    bench.auth_ok([role_grant("r", PermissionKind::Read, KeyRange::prefix("p/"))]);
    for (name, user, prefix) in
        [("own", "u", "p/"), ("wide", "u", "p"), ("other", "v", "p/"), ("nobody", "", "p/")]
    {
        bench.ask(create(Feed::new(name).user(user).prefix(prefix))).unwrap();
    }
    let mut ask = |command| bench.ask(by(&bench, "u", command));
    assert_eq!(ask(acknowledge("own", 0, 1)), Ok(CommandResponse::Done));
    let others = ["wide", "other", "nobody", "missing"].map(|name| acknowledge(name, 0, 1));
    let mut denied = others.into_iter().chain([create(Feed::new("new")), remove("own")]);
    denied.all(|command| ask(command) == Err(Rejection::Auth(AuthRejection::Denied)))
}

#[test]
fn only_its_reader_moves_a_feed() {
    assert!(reader_of_a_replaced_feed_is_rejected());
    assert!(feeds_of_others_are_protected());
}

#[test]
fn a_new_user_does_not_get_the_feeds_of_a_deleted_one() {
    let mut bench = with_user();
    for user in ["root", "u"] {
        bench.ask(create(Feed::new(user).user(user))).unwrap();
    }
    bench.auth_ok([AuthChange::UserDelete { name: "u".into() }, user_add("u")]);
    let users: Vec<_> = bench.view(read::feeds).unwrap().into_iter().map(|feed| feed.user).collect();
    assert_eq!(users, ["root", ""]);
}

#[test]
fn invalid_feeds_are_rejected() {
    let mut bench = Bench::new();
    let before = bench.view(read::feeds).unwrap();
    for feed in [
        Feed::new(""),
        Feed::new("two words"),
        Feed::new("f").position(-1),
        Feed::new("f").position(Revision::MAX),
        Feed::new("f").max_lag(0),
        Feed::new("f").prefix(vec![0; 2000]),
    ] {
        assert!(bench.ask(create(feed.clone())).is_err(), "{feed:?}");
    }
    assert_eq!(bench.view(read::feeds).unwrap(), before);
    let created = (0..=MAX_FEEDS).filter(|number| bench.ask(create(Feed::new(number.to_string()))).is_ok());
    assert_eq!(created.count(), MAX_FEEDS);
}

#[test]
fn positions_are_part_of_the_state_hash() {
    let hash = |position| {
        let mut bench = Bench::new();
        for command in [create(Feed::new("f")), put("k", "v"), acknowledge("f", 0, position)] {
            bench.ask(command).unwrap();
        }
        bench.hash()
    };
    assert_ne!(hash(1), hash(2));
}

#[test]
fn mutations_of_feeds_are_detected() {
    use crate::mutation::{self, with};
    let steps =
        [Step::Create { feed: 0, back: 0, max_lag: 5 }, Step::Put, Step::Put, Step::Compact { back: 0 }];
    assert_eq!(run(&steps), Ok(()));
    assert!(with(Some(mutation::CompactIgnoresFeeds), || run(&steps)).is_err());
    let create = Step::Create { feed: 0, back: 0, max_lag: 1 };
    let steps =
        [create, Step::Put, Step::Put, Step::Compact { back: 0 }, Step::Acknowledge { feed: 0, back: 0 }];
    assert_eq!(run(&steps), Ok(()));
    assert!(with(Some(mutation::AcknowledgeExpiredFeed), || run(&steps)).is_err());
    assert!(!with(Some(mutation::AcknowledgeReplacedFeed), reader_of_a_replaced_feed_is_rejected));
    assert!(!with(Some(mutation::AcknowledgeAnyFeed), feeds_of_others_are_protected));
}
