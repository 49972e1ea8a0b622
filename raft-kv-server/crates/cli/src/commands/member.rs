//! `member`: lists, adds, updates, promotes and removes the cluster's members. Members join with a
//! token, so `add` only checks the new member's name and address, and prints the command to run on
//! its machine. That command contains no token.

use raft_kv::certificates::CLUSTER_TOKEN_ID;
use raft_kv::cluster::{Member, MemberField, MemberRecord, MemberRole};
use raft_kv::config::{check_addr, check_name};
use raft_kv::monitoring::Info;
use raft_kv::serving::check_room;
use raft_kv::{Client, NodeId, Rejection, Reply};

use crate::args::{ConnectArgs, MemberArgs, MemberCommand, parse_endpoint};
use crate::connect::{
    LEADER_TIMEOUT, ask_members, connect, connect_without_leader, info_after_election,
};
use crate::failure::{Failure, Kind};
use crate::output::json::Summary;
use crate::output::printed_commands::{connection_options, join_command, steps_to_add};
use crate::output::{MembersStatus, Output, members_json, members_text};

/// The number of endpoints in a printed join command. With several endpoints, at least one is
/// probably up.
const JOIN_ENDPOINTS: usize = 3;

pub async fn run(args: &MemberArgs, output: &mut Output) -> Result<(), Failure> {
    let client = match args.command {
        MemberCommand::Ls => connect_without_leader(&args.connect).await?,
        _ => connect(&args.connect).await?,
    };

    match &args.command {
        MemberCommand::Ls => print_members(&args.connect, &client, output).await,
        MemberCommand::Add { name, addr } => add(&args.connect, &client, name, addr, output).await,
        MemberCommand::Update { member, addr } => update(&client, member, addr, output).await,
        MemberCommand::Promote { member } => promote(&client, member, output).await,
        MemberCommand::Rm { members, force, if_exists } => {
            for member in members {
                remove(&client, member, *force, *if_exists, output).await?;
            }
            warn_of_cluster_token(&client, output).await;
            Ok(())
        }
    }
}

async fn print_members(
    connection: &ConnectArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), Failure> {
    let ask = async || client.info().await.map(|Reply { body: info, .. }| info);
    let info = info_after_election(connection.timeout, ask).await?;

    let (members, status) = survey(connection, client, &info).await?;
    output.print(|| members_json(&members, &status), || members_text(&members, &status))
}

async fn update(
    client: &Client,
    member: &str,
    addr: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let members = client.members().await?.body;
    let id = find(&members, member)?;
    let addr = parse_endpoint(addr)?;
    let member = members.into_iter().find(|member| member.record.id == id);
    let record = member.ok_or(Rejection::MemberNotFound { id })?.record;

    let what = format!("now has the address {addr}");
    let members = client.update_member(MemberRecord { addr, ..record }).await?.body;
    print_change(client, id, &what, &members, output).await
}

async fn promote(client: &Client, member: &str, output: &mut Output) -> Result<(), Failure> {
    let id = resolve(client, member).await?;
    let members = client.promote_member(id).await?.body;
    print_change(client, id, "is now a voter", &members, output).await
}

async fn remove(
    client: &Client,
    member: &str,
    force: bool,
    if_exists: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let id = match resolve(client, member).await {
        Err(failure) if if_exists && failure.kind == Kind::NotFound => {
            output.advise(&failure.message);
            return Ok(());
        }
        found => found?,
    };

    let remaining = client.remove_member(id, force).await?.body;
    let what = "is permanently removed; its data directory can be deleted";
    print_change(client, id, what, &remaining, output).await
}

/// Says that the machine of a removed member could join again, if there is a cluster token.
async fn warn_of_cluster_token(client: &Client, output: &mut Output) {
    // The contacted member may have removed itself, so an error here does not fail the command.
    let Ok(tokens) = client.tokens().await else { return };

    if tokens.iter().any(|(id, _)| id == CLUSTER_TOKEN_ID) {
        output.advise(
            "The cluster token stays valid, and the machine may have a copy of it. If you do not \
             trust the machine, run `raft-kv ca rotate --stolen`.",
        );
    }
}

/// Returns the members, together with what each of them reports. `info` is the contacted member's
/// status.
pub async fn survey(
    connection: &ConnectArgs,
    client: &Client,
    info: &Info,
) -> Result<(Vec<Member>, MembersStatus), Failure> {
    let (members, stale) = list(client, info.leader).await?;
    let responses = Some(ask_members(connection, info, &members).await?);
    Ok((members, MembersStatus { leader: info.leader, responses, stale }))
}

/// The members, and whether the list may be outdated. If no leader responds, it comes from the
/// state of the contacted member.
pub async fn list(client: &Client, leader: Option<NodeId>) -> Result<(Vec<Member>, bool), Failure> {
    if leader.is_some()
        && let Ok(Ok(Reply { body: members, .. })) =
            tokio::time::timeout(LEADER_TIMEOUT, client.members()).await
    {
        return Ok((members, false));
    }
    Ok((client.local_members().await?.body, true))
}

/// Prints the result of a change. The output is valid even if the leader is unknown.
async fn print_change(
    client: &Client,
    id: NodeId,
    what: &str,
    members: &[Member],
    output: &mut Output,
) -> Result<(), Failure> {
    let leader = if output.json() {
        client.info().await.ok().and_then(|Reply { body: info, .. }| info.leader)
    } else {
        None
    };
    let status = MembersStatus { leader, ..MembersStatus::default() };
    output.print(|| members_json(members, &status), || format!("member {id} {what}"))
}

async fn add(
    connection: &ConnectArgs,
    client: &Client,
    name: &str,
    addr: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let addr = parse_endpoint(addr)?;
    let members = client.members().await?.body;
    check_available(&members, name, &addr)?;

    let command = join_command(Some((name, &addr)), &join_endpoints(&members));
    output.print(
        || Summary::MemberToAdd { name, addr: &addr, command: &command },
        || steps_to_add(name, &connection_options(connection), &command),
    )
}

/// Checks whether a member with this name and address could join now.
fn check_available(members: &[Member], name: &str, addr: &str) -> Result<(), Rejection> {
    check_name(name)?;
    check_addr(addr)?;

    for Member { record, .. } in members {
        let conflict = |field, value: &str| Rejection::MemberConflict {
            field,
            value: value.into(),
            owner: record.id,
        };
        if record.name == name {
            return Err(conflict(MemberField::Name, name));
        }
        if record.addr == addr {
            return Err(conflict(MemberField::Address, addr));
        }
    }

    check_room(members, false)
}

/// The addresses of some voters, for the command that joins a new member.
pub fn join_endpoints(members: &[Member]) -> Vec<String> {
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter);
    voters.take(JOIN_ENDPOINTS).map(|member| member.record.addr.clone()).collect()
}

/// The ID of the member with this ID or name.
pub async fn resolve(client: &Client, given: &str) -> Result<NodeId, Failure> {
    let members = client.members().await?.body;
    find(&members, given)
}

fn find(members: &[Member], given: &str) -> Result<NodeId, Failure> {
    let id = given.parse::<NodeId>().ok();
    let mut matching = members
        .iter()
        .map(|member| &member.record)
        .filter(|member| member.name == given || Some(member.id) == id);
    match (matching.next(), matching.next()) {
        (Some(one), None) => Ok(one.id),
        (Some(one), Some(other)) => Err(Failure::usage(format!(
            "{given:?} is ambiguous: it matches member {} ({}) and member {} ({}); use the full id",
            one.id, one.name, other.id, other.name
        ))),
        (None, _) => Err(Failure::not_found(format!(
            "no member has the ID or name {given:?}; `raft-kv member ls` lists all members"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::limits::MAX_MEMBERS;

    use super::*;

    fn member(id: u64, name: &str, addr: &str, role: MemberRole) -> Member {
        Member {
            record: MemberRecord {
                id: NodeId(id),
                name: name.into(),
                addr: addr.into(),
                ..Default::default()
            },
            role,
        }
    }

    fn members() -> Vec<Member> {
        vec![
            member(0xa1, "one", "h1:1", MemberRole::Voter),
            member(0xb2, "two", "h2:1", MemberRole::Learner),
            member(0xc3, "a1", "h3:1", MemberRole::Voter),
        ]
    }

    #[test]
    fn member_is_found_by_id_or_name() {
        let check = |given, expect: Result<u64, Kind>| {
            assert_eq!(
                find(&members(), given).map(|id| id.0).map_err(|failure| failure.kind),
                expect,
                "{given}"
            );
        };
        check("one", Ok(0xa1));
        check("00000000000000b2", Ok(0xb2));
        check("b2", Ok(0xb2));
        check("a1", Err(Kind::Usage));
        check("00000000000000a1", Ok(0xa1));
        check("four", Err(Kind::NotFound));
        check("d4", Err(Kind::NotFound));
        check("", Err(Kind::NotFound));
    }

    #[test]
    fn duplicates_and_full_clusters_are_rejected() {
        let check = |name: &str, addr: &str, part: &str| {
            let result =
                check_available(&members(), name, addr).map_err(|rejection| rejection.to_string());
            match part {
                "" => assert_eq!(result, Ok(())),
                part => {
                    assert!(result.clone().unwrap_err().contains(part), "{result:?} lacks {part:?}")
                }
            }
        };

        check("four", "h4:1", "");
        check("one", "h4:1", "name \"one\" is used by member 00000000000000a1");
        check("four", "h2:1", "address \"h2:1\" is used by member 00000000000000b2");
        check("", "h4:1", "invalid name");
        check("a\nb", "h4:1", "invalid name");
        check("four", "h4", "invalid advertise address");

        let full: Vec<Member> = (1..=MAX_MEMBERS as u64)
            .map(|id| member(id, &format!("n{id}"), &format!("h{id}:1"), MemberRole::Voter))
            .collect();
        assert!(matches!(
            check_available(&full, "more", "more:1"),
            Err(Rejection::TooManyMembers { .. })
        ));
    }

    #[test]
    fn join_command_contains_voters() {
        assert_eq!(join_endpoints(&members()), ["h1:1", "h3:1"]);
    }
}
