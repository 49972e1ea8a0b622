//! Chooses the data directory from which a stopped etcd cluster continues.
//!
//! **Property:** the chosen database contains every write that etcd has acknowledged. Every such
//! write is in the logs of a majority. It is therefore enough that the logs with later writes and
//! the lost logs together are fewer than a majority. A member that may be a learner is only ever
//! counted in the pessimistic direction.

use bytes::Bytes;
use raft_kv_types::{Revision, wire_struct};

/// A summary of a member's etcd data directory, which it sends to the other members.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EtcdDirectory {
    /// The sorted addresses of all members.
    pub members: Vec<String>,
    /// The ID of the cluster whose log the members share; `None` if the directory was restored or
    /// ran alone.
    pub cluster: Option<u64>,
    /// The last entry of the log that the database contains.
    pub applied: u64,
    /// The index after which no log entry changes anything.
    pub last_write: u64,
    /// The revision of the database.
    pub revision: Revision,
    /// The digest of the database, which is exact if `cluster` is `None`.
    pub digest: Bytes,
    /// Whether the directory was restored for several members and etcd has never run on it.
    pub is_restored: bool,
    /// Whether the database lists this member as a learner. This can be outdated.
    pub is_learner: bool,
    /// Whether the member has converted the directory.
    pub is_converted: bool,
    /// Whether the member has moved the directory aside.
    pub is_put_aside: bool,
}
wire_struct!(EtcdDirectory {
    members,
    cluster,
    applied,
    last_write,
    revision,
    digest,
    is_restored,
    is_learner,
    is_converted,
    is_put_aside
});

/// Returns whether these directories form a majority and were all restored. In that case, no other
/// member can have a write that etcd has acknowledged since the restore, so the conversion can
/// proceed without the others.
pub fn is_restored_majority(found: &[(&str, &EtcdDirectory)]) -> bool {
    let is_enough = |directory: &EtcdDirectory| 2 * found.len() > directory.members.len();
    found.iter().all(|(_, directory)| directory.is_restored && is_enough(directory))
}

/// Returns the address of the member whose data is converted. `found` has the directories of all
/// members that have one, in the order of their addresses.
///
/// # Errors
/// Explains why no directory is certain to be complete.
pub fn choose_directory<'a>(found: &[(&'a str, &EtcdDirectory)]) -> Result<&'a str, String> {
    // A restored member that arrives late must not take over a conversion.
    let rank = |directory: &EtcdDirectory| (directory.applied, directory.is_converted);
    let newest = found.iter().rev().max_by_key(|(_, directory)| rank(directory));
    let &(chosen, newest) = newest.ok_or("no member has data")?;

    for (addr, other) in found {
        if other.members != newest.members {
            let [own, others] = [newest, other].map(|directory| directory.members.join(", "));
            return Err(format!("{chosen} has the members {own}, but {addr} has {others}"));
        }
        if other.cluster != newest.cluster {
            return Err(format!(
                "{chosen} and {addr} are from different clusters, or only one of them was restored"
            ));
        }

        let is_behind = newest.cluster.is_some()
            && other.applied < newest.applied
            && other.revision <= newest.revision;
        if !is_behind && (other.revision, &other.digest) != (newest.revision, &newest.digest) {
            return Err(format!(
                "the data of {chosen} at revision {} differs from the data of {addr} at revision \
                 {}; a restore needs the same file on every member",
                newest.revision, other.revision
            ));
        }
    }

    let is_complete = match newest.cluster {
        Some(_) => {
            let covered = found.iter().filter(|(_, other)| other.last_write <= newest.applied);
            let (learners, voters): (Vec<&_>, Vec<&_>) =
                covered.partition(|(_, directory)| directory.is_learner);
            2 * voters.len() + learners.len() >= newest.members.len()
        }
        None => found.iter().all(|(_, other)| other.last_write <= other.applied),
    };

    if !is_complete {
        let cause = if found.len() < newest.members.len() {
            "a directory is empty"
        } else {
            "etcd was not stopped cleanly"
        };
        return Err(format!(
            "{cause}, so acknowledged writes may be missing from every database. Start etcd on \
             all members, and stop it with SIGTERM while no client writes. With etcd 3.4, put any \
             key just before you stop it"
        ));
    }

    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [&str; 3] = ["a", "b", "c"];

    fn stopped(applied: u64, last_write: u64) -> EtcdDirectory {
        let members = MEMBERS.map(String::from).into();
        EtcdDirectory {
            members,
            cluster: Some(1),
            applied,
            last_write,
            revision: applied as i64,
            ..Default::default()
        }
    }

    fn restored(digest: &'static str) -> EtcdDirectory {
        EtcdDirectory { cluster: None, is_restored: true, digest: digest.into(), ..stopped(3, 3) }
    }

    #[track_caller]
    fn check(directories: &[EtcdDirectory], expected: Result<&str, &str>) {
        match (choose_directory(&Vec::from_iter(MEMBERS.into_iter().zip(directories))), expected) {
            (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
            (chosen, _) => assert_eq!(chosen, expected.map_err(String::from)),
        }
    }

    #[test]
    fn a_write_that_a_majority_may_have_is_never_dropped() {
        check(&[stopped(5, 5), stopped(7, 7), stopped(7, 9)], Ok("b"));
        check(&[stopped(5, 5), stopped(7, 8), stopped(7, 9)], Err("not stopped cleanly"));
        check(&[stopped(5, 7), stopped(7, 7)], Ok("b"));
        check(&[stopped(5, 8), stopped(7, 7)], Err("empty"));
        check(&[stopped(7, 7)], Err("empty"));
    }

    #[test]
    fn a_learner_does_not_outvote_a_write() {
        let learner = |applied| EtcdDirectory { is_learner: true, ..stopped(applied, applied) };
        check(&[stopped(7, 7), learner(7), learner(7)], Ok("a"));
        check(&[stopped(7, 8), learner(7), learner(7)], Err("not stopped cleanly"));
        check(&[stopped(7, 8), stopped(7, 7), learner(7)], Ok("a"));
    }

    #[test]
    fn only_restored_directories_need_no_more_than_a_majority() {
        let is_enough = |directories: &[EtcdDirectory]| {
            is_restored_majority(&Vec::from_iter(MEMBERS.into_iter().zip(directories)))
        };
        assert!(is_enough(&[restored("x"), restored("x")]));
        assert!(!is_enough(&[restored("x")]) && !is_enough(&[stopped(7, 7), stopped(7, 7)]));
        check(&[restored("x"), EtcdDirectory { is_converted: true, ..restored("x") }], Ok("b"));
    }

    #[test]
    fn directories_must_have_the_same_origin() {
        check(&[restored("x"), restored("x"), restored("x")], Ok("a"));
        check(&[restored("x")], Ok("a"));
        check(&[restored("x"), restored("x"), restored("y")], Err("differs from the data of c"));
        check(&[restored("x"), restored("x"), stopped(9, 9)], Err("only one of them was restored"));
        check(
            &[stopped(7, 7), EtcdDirectory { digest: "y".into(), ..stopped(7, 7) }],
            Err("differs"),
        );
        check(
            &[stopped(7, 7), EtcdDirectory { members: vec![], ..stopped(7, 7) }],
            Err("has the members"),
        );
    }
}
