//! Compares the state machine with a simple model that keeps every revision. Using a few short
//! keys, it compares every response, every event, and reads at old revisions.

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use raft_kv_sim::checks::model::KeyValueModel;
use raft_kv_store::{Command, MemoryStore, StateMachine, StateStore, read};
use raft_kv_types::error::Rejection;
use raft_kv_types::{
    Compare, CompareOp, CompareTarget, DeleteRequest, KeyRange, LeaseId, PutRequest, RangeRequest,
    Revision, Txn, TxnOp,
};

use crate::choices::repeat;
use crate::test_state_machine::TestStateMachine;

/// Keys with common prefixes, including a key and its immediate successor.
const KEYS: [&[u8]; 6] = [b"a", b"a\0", b"ab", b"b", b"\xff", b"\xff\xff"];
const LEASES: [LeaseId; 2] = [5, 6];
/// Maximum number of requests.
const MAX_STEPS: usize = 60;
/// Maximum depth of nested transactions.
const DEPTH: usize = 2;

fn key(u: &mut Unstructured) -> Result<Bytes> {
    Ok(Bytes::from_static(u.choose(&KEYS)?))
}

fn range(u: &mut Unstructured) -> Result<KeyRange> {
    Ok(match u.int_in_range(0..=5)? {
        0 => KeyRange::all(),
        1 => KeyRange::span(key(u)?, &b"\0"[..]),
        2 => KeyRange::prefix(key(u)?),
        3 => KeyRange::span(key(u)?, key(u)?),
        _ => KeyRange::key(key(u)?),
    })
}

fn put(u: &mut Unstructured, leased: bool) -> Result<PutRequest> {
    let value = Bytes::copy_from_slice(&[u.int_in_range(b'0'..=b'3')?]);
    let lease = if leased && u.ratio(1, 4)? { *u.choose(&LEASES)? } else { 0 };
    Ok(PutRequest { key: key(u)?, value, lease, prev_kv: u.arbitrary()?, ..PutRequest::default() })
}

fn delete(u: &mut Unstructured) -> Result<DeleteRequest> {
    Ok(DeleteRequest { range: range(u)?, prev_kv: u.arbitrary()? })
}

fn range_request(u: &mut Unstructured) -> Result<RangeRequest> {
    let limit = u.int_in_range(0..=3)?;
    let (keys_only, count_only) = (u.ratio(1, 4)?, u.ratio(1, 4)?);
    Ok(RangeRequest { range: range(u)?, limit, keys_only, count_only, ..RangeRequest::default() })
}

fn compare(u: &mut Unstructured) -> Result<Compare> {
    let op =
        *u.choose(&[CompareOp::Equal, CompareOp::NotEqual, CompareOp::Greater, CompareOp::Less])?;
    let number = u.int_in_range(0..=6)?;
    let target = match u.int_in_range(0..=4)? {
        0 => CompareTarget::Value(Bytes::copy_from_slice(&[u.int_in_range(b'0'..=b'3')?])),
        1 => CompareTarget::Create(number),
        2 => CompareTarget::Mod(number),
        3 => CompareTarget::Lease(number),
        _ => CompareTarget::Version(number),
    };
    Ok(Compare { range: range(u)?, op, target })
}

fn txn(u: &mut Unstructured, depth: usize) -> Result<Txn> {
    let mut request = Txn::default();
    for _ in 0..u.int_in_range(0..=2)? {
        request.compares.push(compare(u)?);
    }

    for branch in [&mut request.success, &mut request.failure] {
        for _ in 0..u.int_in_range(0..=3)? {
            branch.push(match u.int_in_range(0..=5)? {
                0 if depth > 1 => TxnOp::Txn(txn(u, depth - 1)?),
                0 | 1 => TxnOp::Range(range_request(u)?),
                2 => TxnOp::Delete(delete(u)?),
                _ => TxnOp::Put(put(u, true)?),
            });
        }
    }
    Ok(request)
}

/// The state machine, and the keys of the model at each revision from 0 on.
struct MachineAndModel {
    state_machine: TestStateMachine,
    past: Vec<KeyValueModel>,
}

impl MachineAndModel {
    /// Executes a command on both and compares the results. A rejected command must not change
    /// anything.
    fn execute(&mut self, command: Command) {
        let (outcome, changes) = self.state_machine.apply(command.clone());

        let next = self.past.len() as Revision;
        let mut after = self.past[self.past.len() - 1].clone();
        let mut events = Vec::new();
        if let Ok(response) = &outcome.result
            && let Some((made, expected)) = after.command(&command, next)
        {
            assert_eq!(*response, expected, "{command:?}");
            events = made;
        }

        let published: Vec<_> =
            changes.into_iter().map(|change| (change.revision, change.events)).collect();
        if events.is_empty() {
            assert!(published.is_empty(), "{command:?} changes nothing, but made {published:?}");
        } else {
            assert_eq!(published, [(next, events)], "{command:?}");
            self.past.push(after);
        }
        assert_eq!(self.state_machine.machine.revision() + 1, self.past.len() as Revision);
    }

    /// Reads any revision. The result must be the state at that time, or an error if the revision
    /// is compacted or in the future.
    fn check_read(&self, mut request: RangeRequest, revision: Revision) {
        request.revision = revision;
        let machine: &StateMachine<MemoryStore> = &self.state_machine.machine;
        let result = machine
            .store()
            .view(|view| read::range(view, &request))
            .expect("the in-memory store does not fail");

        let now = machine.revision();
        match result {
            Ok((at, result)) => {
                let then = if revision > 0 { revision } else { now };
                assert!(at == now && then >= machine.compacted(), "{request:?} at {at}");
                assert_eq!(result, self.past[then as usize].range(&request), "{request:?}");
            }
            Err(Rejection::Compacted { .. }) => {
                assert!(revision < machine.compacted(), "{request:?}")
            }
            Err(Rejection::FutureRevision { .. }) => assert!(revision > now, "{request:?}"),
            Err(other) => panic!("{request:?}: {other}"),
        }
    }

    fn random_step(&mut self, u: &mut Unstructured) -> Result<()> {
        let now = self.state_machine.machine.revision();
        match u.int_in_range(0..=15)? {
            0..=4 => self.execute(Command::Put(put(u, true)?)),
            5 | 6 => self.execute(Command::Delete(delete(u)?)),
            7..=9 => self.execute(Command::Txn(txn(u, DEPTH)?)),
            10 => self.execute(Command::LeaseGrant { id: *u.choose(&LEASES)?, ttl: 10 }),
            11 => self.execute(Command::LeaseRevoke { id: *u.choose(&LEASES)? }),
            12 => self.execute(Command::Compact { revision: u.int_in_range(0..=now + 1)? }),
            13 => drop(
                self.state_machine.machine.collect().expect("the in-memory store does not fail"),
            ),
            _ => self.check_read(range_request(u)?, u.int_in_range(0..=now + 1)?),
        }
        Ok(())
    }
}

/// The fuzz target.
pub fn keys(bytes: &[u8]) {
    let u = &mut Unstructured::new(bytes);
    let state_machine = TestStateMachine::new();
    let past = vec![KeyValueModel::default(); state_machine.machine.revision() as usize + 1];
    let mut pair = MachineAndModel { state_machine, past };
    repeat(u, MAX_STEPS, |u| pair.random_step(u));
}
