//! CA rotations under random conditions: unavailable or disconnected members, leaders that fail at
//! each step or act too late, overlapping rotations, aborts, stolen keys and deadlines.
//!
//! Certificates are represented by symbols. Each member acts according to the state that it has
//! applied, which may be outdated.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// The number of seeds in every test run.
pub const SEEDS: u64 = 200;
const STEPS: usize = 120;

/// A certificate: its root, and the root that cross-signed the key of that root.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Leaf {
    root: RootDigest,
    crossed_by: Option<RootDigest>,
}

struct Member {
    id: NodeId,
    /// Whether the member is running and reachable.
    up: bool,
    /// The trust state that it has applied.
    view: TrustState,
    leaf: Leaf,
    /// Whether no certificate that it has is accepted any more.
    excluded: bool,
}

struct RotationTest {
    bench: Bench,
    members: Vec<Member>,
    random: StdRng,
    now: i64,
    roots: u8,
    /// Every root that was ever created, with the root that cross-signed its key.
    crossed: Vec<Leaf>,
    settled: usize,
}

fn digest(number: u8) -> RootDigest {
    RootDigest([number; 32])
}

fn signer(root: RootDigest) -> KeyDigest {
    KeyDigest(root.0)
}

/// Adds the voter `id`, with a certificate of `root`, to the voters `ids`.
fn add_voter(bench: &mut Bench, ids: &mut Vec<NodeId>, id: NodeId, root: RootDigest, now: i64) {
    let name = format!("m{}", id.0);
    let node = certified(id, Role::Manager, name.clone(), root).into();
    bench.trust(TrustChange::Issue { node, renewal: false, now }).unwrap();

    let after = ConfState { voters: ids.clone(), learners: vec![id] };
    bench.configure(ConfChange::AddLearner(member(id, &name)), after);

    ids.push(id);
    let after = ConfState { voters: ids.clone(), ..ConfState::default() };
    bench.configure(ConfChange::Promote(id), after);
}

impl RotationTest {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut bench = Bench::new();
        let mut ids = vec![VOTER];

        for number in 0..random.random_range(2..5) {
            add_voter(&mut bench, &mut ids, NodeId(20 + number), digest(1), 1);
        }

        // A client that never returns.
        let node = CertifiedNode {
            expires: until(5000),
            ..certified(NodeId(90), Role::Client, "gone", digest(1))
        };
        bench.trust(TrustChange::Issue { node: node.into(), renewal: false, now: 1 }).unwrap();

        let view = bench.view(read::trusted).unwrap();
        let leaf = Leaf { root: digest(1), crossed_by: None };
        let member = |id| Member { id, up: true, view: view.clone(), leaf, excluded: false };
        let members = ids.into_iter().map(member).collect();

        Self { bench, members, random, now: 10, roots: 1, crossed: vec![leaf], settled: 0 }
    }

    fn trusted(&self) -> TrustState {
        self.bench.view(read::trusted).unwrap()
    }

    fn propose(&mut self, change: TrustChange) -> bool {
        self.bench.trust(change).is_ok()
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.random.random_range(0..100) < percent
    }

    fn cross_of(&self, root: RootDigest) -> Option<RootDigest> {
        self.crossed.iter().find(|leaf| leaf.root == root).and_then(|leaf| leaf.crossed_by)
    }

    /// Whether a node with the trust state `view` accepts any certificate of `root`. Nodes send the
    /// cross certificates of all earlier roots with their own.
    fn trusts(&self, view: &TrustState, mut root: RootDigest) -> bool {
        while view.roots.iter().all(|known| known.digest != root) {
            let given_up = view.revoked_keys.iter().any(|(key, _)| *key == signer(root));
            match self.cross_of(root) {
                Some(by) if !given_up => root = by,
                _ => return false,
            }
        }
        true
    }

    fn rotate(&mut self) {
        self.roots += 1;
        let trusted = self.trusted();
        let (now, stolen) = (self.now, self.random.random_range(0..4) == 0);
        let id = trusted
            .rotation
            .as_ref()
            .map_or(trusted.trust_revision, |rotation| rotation.id)
            .max(trusted.trust_revision)
            + 1;
        let deadline = now + self.random.random_range(5..200);
        let authority = authority(self.roots);
        // If the change is rejected, the new root is discarded.
        if self.propose(TrustChange::Rotate { id, authority, deadline, stolen, now }) {
            self.crossed.push(Leaf {
                root: digest(self.roots),
                crossed_by: Some(trusted.active_root().digest),
            });
        }
    }

    /// A member renews its certificate according to the state that it has applied.
    fn renew(&mut self, at: usize) {
        let member = &self.members[at];
        let (wanted, view, back) =
            (member.view.issuing_root().digest, &member.view, member.excluded);
        let introducing = view
            .rotation
            .as_ref()
            .is_some_and(|rotation| rotation.phase == RotationPhase::Introduce);
        let id = member.id;

        // The member may never have received its last certificate.
        let record = self.bench.view(|view| read::node(view, id)).unwrap();
        let trusted = self.trusted();
        if record.as_ref().is_some_and(|record| trusted.excludes(record)) {
            return self.replace(at);
        }
        let given = record.is_some_and(|record| record.issuer == wanted);
        if given && member.leaf.root == wanted && !back || introducing {
            return;
        }

        let record = certified(id, Role::Manager, "m", wanted);
        let issued =
            self.propose(TrustChange::Issue { node: record.into(), renewal: true, now: self.now });

        // The response may be lost, and the member asks again.
        if issued && self.chance(85) {
            let crossed_by = self.cross_of(wanted);
            let member = &mut self.members[at];
            member.leaf = Leaf { root: wanted, crossed_by };
            member.excluded = false;
        } else if issued {
            self.update_excluded(at);
        }
    }

    /// An excluded member rejoins under a new ID.
    fn replace(&mut self, at: usize) {
        let view = self.trusted();
        if view.trusts_stolen_root() {
            return;
        }

        let old = self.members[at].id;
        let mut ids = Vec::from_iter(self.members.iter().map(|member| member.id));
        let id = NodeId(100.max(ids.iter().max().unwrap().0 + 1));
        ids.remove(at);
        let after = ConfState { voters: ids.clone(), ..ConfState::default() };
        self.bench.configure(ConfChange::Remove(old), after);

        let root = view.issuing_root().digest;
        add_voter(&mut self.bench, &mut ids, id, root, self.now);
        let leaf = Leaf { root, crossed_by: self.cross_of(root) };
        self.members[at] = Member { id, up: true, view, leaf, excluded: false };
    }

    /// Notes if the certificate of a member is not accepted any more. One of a replaced root must
    /// be its newest one.
    fn update_excluded(&mut self, at: usize) {
        let (id, leaf) = (self.members[at].id, self.members[at].leaf);
        let record = self.bench.view(|view| read::node(view, id)).unwrap();
        let is_newest = record.is_some_and(|record| record.issuer == leaf.root);
        let trusted = self.trusted();
        let accepted = self.trusts(&trusted, leaf.root) || is_newest && trusted.accepts(leaf.root);
        self.members[at].excluded |= !accepted;
    }

    /// The next step of the leader, based on the applied state. It may come from a replaced leader.
    fn drive(&mut self) {
        let now = self.now;
        let rotation_action = self.bench.view(|view| read::rotation_action(view, now)).unwrap();
        match rotation_action {
            RotationAction::Stable => {}
            RotationAction::Reissue { id, .. } => drop(self.propose(TrustChange::Reissue { id })),
            RotationAction::Settle { id, .. } => self.settle(id),
            RotationAction::Wait { pending, .. } => {
                assert!(!pending.is_empty(), "it waits and names nobody");
                let rotation = self.trusted().rotation.expect("one is under way");
                if self.chance(5) {
                    self.settle(rotation.id);
                }
            }
        }
    }

    fn settle(&mut self, id: u64) {
        let (before, now) = (self.trusted(), self.now);
        let tokens = vec![(
            "t1".to_owned(),
            SealedSecret(Bytes::from(vec![self.roots, self.settled as u8])),
        )];

        let quorum = |target| {
            let moved = self.members.iter().filter(|member| member.leaf.root == target).count();
            moved > self.members.len() / 2
        };
        let target = before.rotation.as_ref().map(|rotation| rotation.target);
        let moved = target.is_some_and(quorum);

        let secret = |world: &Self| {
            world.bench.view(|view| read::token(view, "t1")).unwrap().unwrap().secret
        };
        let old = secret(self);

        if !self.propose(TrustChange::Settle { id, tokens, now }) {
            return;
        }
        self.settled += 1;

        let rotation = before.rotation.expect("one was under way");
        assert!(moved, "it settled before a quorum had moved");
        let all = self.members.iter().all(|member| member.leaf.root == rotation.target);
        assert!(
            all || rotation.stolen || now >= to_seconds(rotation.deadline),
            "it settled without all nodes, and too early"
        );
        assert_eq!(self.trusted().roots.len(), 1, "only the target root is trusted");
        assert!(rotation.aborting || secret(self) != old, "tokens have new secrets");

        for at in 0..self.members.len() {
            self.update_excluded(at);
        }
        let mut pending = self.members.iter().filter(|member| member.leaf.root != rotation.target);
        assert!(
            !rotation.stolen || pending.all(|member| member.excluded),
            "a key compromise excludes them"
        );
    }

    fn step(&mut self) {
        self.now += self.random.random_range(0..4);

        for at in 0..self.members.len() {
            if self.chance(4) {
                self.members[at].up ^= true;
            }
            if !self.members[at].up {
                continue;
            }

            if self.chance(60) {
                self.members[at].view = self.trusted();
            }
            if self.chance(40) {
                self.renew(at);
            }
        }

        let seen: Vec<_> = self.seen();
        for (id, root) in seen {
            if self.chance(40) {
                self.propose(verified(vec![(id, root)]));
            }
        }

        match self.random.random_range(0..100) {
            0..6 => self.rotate(),
            6..8 => {
                let deadline = self.now + 50;
                self.propose(TrustChange::Abort { deadline, now: self.now });
            }
            8..60 => self.drive(),
            _ => {}
        }

        self.check();
    }

    /// The members that listeners verify now. A listener must accept the other member and know its
    /// root.
    fn seen(&self) -> Vec<(NodeId, RootDigest)> {
        let up = || self.members.iter().filter(|member| member.up);
        let sees = |by: &Member, other: &Member| {
            by.id != other.id && by.view.roots.iter().any(|root| root.digest == other.leaf.root)
        };
        up().flat_map(|by| up().filter(move |other| sees(by, other)))
            .map(|member| (member.id, member.leaf.root))
            .collect()
    }

    fn check(&self) {
        let now = self.trusted();
        assert!(!now.roots.is_empty(), "there is always a trusted root");

        let alive: Vec<_> =
            self.members.iter().filter(|member| member.up && !member.excluded).collect();
        for one in &alive {
            for other in &alive {
                let root = other.leaf.root;
                let taken = self.trusts(&one.view, root) || one.view.accepts(root);
                assert!(
                    taken,
                    "{} refuses {}: {:?} by {:?}",
                    one.id, other.id, other.leaf, one.view
                );
            }
        }

        if now.rotation.is_none() {
            // Certificates issued with a revoked key are never accepted.
            for leaf in self.crossed.iter().filter(|leaf| leaf.root != now.active_root().digest) {
                assert!(!self.trusts(&now, leaf.root), "{leaf:?} is taken by {now:?}");
            }
        }
    }
}

/// Simulates one cluster with this seed. Panics if a guarantee is violated.
pub fn run(seed: u64) {
    let mut world = RotationTest::new(seed);

    for _ in 0..STEPS {
        world.step();
    }

    // All members return and no other rotation starts, so the rotation must end.
    for member in &mut world.members {
        member.up = true;
    }

    for _ in 0..400 {
        world.now += 1;
        for at in 0..world.members.len() {
            world.members[at].view = world.trusted();
            world.renew(at);
        }

        for (id, root) in world.seen() {
            world.propose(verified(vec![(id, root)]));
        }

        world.drive();
        world.check();

        if world.trusted().rotation.is_none() && world.members.iter().all(|member| !member.excluded)
        {
            return;
        }
    }

    panic!("a rotation never ends, or a node does not come back: {:?}", world.trusted());
}

#[test]
fn rotations_keep_their_guarantees() {
    // To run more seeds: ROTATION_SEEDS=20000 cargo test -p raft-kv-store --lib rotations_keep
    let seeds =
        std::env::var("ROTATION_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(SEEDS);
    for seed in 0..seeds {
        let run = std::panic::catch_unwind(|| run(seed));
        assert!(run.is_ok(), "seed {seed}");
    }
}
