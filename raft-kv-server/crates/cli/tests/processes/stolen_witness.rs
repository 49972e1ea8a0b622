//! An attacker has the witness: its directory, its token, and its running process. Nothing can be
//! read or changed with them. What others change, every member logs.

use raft_kv::certificates::credentials_of;
use raft_kv::{Client, Error, Rejection, Role, enroll};
use raft_kv_formats::messages::sample_requests::sample_requests;
use raft_kv_formats::messages::{Request, ServiceResult};
use raft_kv_net::{ConnectionPurpose, MemberConnection};
use raft_kv_types::CaRequest;
use raft_kv_types::codec::Wire;

use crate::client_files::ClientFiles;
use crate::network::recorded_cluster::data_keys;
use crate::process::{
    Member, cli_on, cluster_of, files_below, metrics_for, path_str, text_field, wait_until,
};

async fn client_of(member: &Member) -> Client {
    Client::connect(std::slice::from_ref(&member.addr), credentials_of(&member.data_dir).unwrap().0)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stolen_witness_reads_and_changes_nothing() {
    let (folder, members) = cluster_of(2);
    let (folder, one) = (folder.path(), &members[0]);
    one.put("payroll", "salary-of-alice");
    let token = one.token_for("witness");
    let join = |name: &str, options: &[&str]| {
        Member::start_command(one.join_command(name, &token, options), &folder.join(name))
    };
    let witness = join("witness", &["--witness"]).unwrap();
    one.wait_for_voters(3);
    // It gets a new certificate without a key of the CA, and no part of the new data key.
    one.cli(&["ca", "rotate", "--stolen", "--yes"]).assert_success();
    let token = one.token_for("witness");

    // Its record, which has no URL to attract clients with.
    let own_client = client_of(one).await;
    let record_in = |members: Vec<raft_kv::cluster::Member>| {
        members
            .into_iter()
            .map(|member| member.record)
            .find(|record| record.name == "witness")
            .unwrap()
    };
    let mut record = record_in(own_client.members().await.unwrap().1);
    assert_eq!(record.client_url, "");
    record.client_url = "http://127.0.0.1:1".into();
    assert_eq!(record_in(own_client.member_update(record).await.unwrap().1).client_url, "");

    // Its token.
    for options in [&[][..], &["--replica"]] {
        let command = one.join_command("attacker", &token, options);
        Member::start_command(command, &folder.join("attacker"))
            .unwrap_err()
            .assert_fails(1, &["only a witness"]);
    }
    enroll(&token, std::slice::from_ref(&one.addr), "attacker").await.unwrap_err();

    // Its directory. Without autolock, the key of a keyring is in the same file.
    let own = credentials_of(&witness.data_dir).unwrap().0;
    assert_eq!(own.identity().unwrap().role, Role::Witness);
    let keyring =
        |member: &Member| keys_in(&std::fs::read(member.data_dir.join("keyring")).unwrap());
    for key in data_keys(&client_of(one).await).await {
        let has_key = |member| memchr::memmem::find(&keyring(member), key.key.as_ref()).is_some();
        assert!(has_key(&members[1]) && !has_key(&witness));
    }
    let has_value = |file| {
        std::fs::read(file)
            .is_ok_and(|bytes| memchr::memmem::find(&bytes, b"salary-of-alice").is_some())
    };
    assert!(!files_below(&witness.data_dir).iter().any(has_value));

    // Its certificate, on every port.
    let endpoint = std::slice::from_ref(&one.addr);
    MemberConnection::connect(endpoint, &own, ConnectionPurpose::Bulk).await.unwrap_err();
    assert!(!metrics_for(&own, one.etcd_addr()).contains("raft_kv"));
    let connection =
        MemberConnection::connect(endpoint, &own, ConnectionPurpose::Client).await.unwrap();
    for request in sample_requests(members[1].id.parse().unwrap(), "x") {
        let is_allowed = matches!(
            request,
            Request::Members
                | Request::LocalMembers
                | Request::Info
                | Request::Alarm(raft_kv::quota::AlarmRequest::List(_))
                | Request::MemberAddresses(_)
                | Request::Rejoin { .. }
                | Request::Trust(
                    CaRequest::Status | CaRequest::FindMember(_) | CaRequest::Renew { .. }
                )
        );
        if !is_allowed {
            let response =
                ServiceResult::from_bytes(connection.call(request.to_bytes()).await.unwrap())
                    .unwrap();
            assert!(
                matches!(response, Err(Error::Rejected(Rejection::NotAllowed { .. }))),
                "{request:?}: {response:?}"
            );
        }
    }

    // Its process.
    let out = folder.join("admin");
    for words in [
        &["get", "payroll"][..],
        &["ca", "show"],
        &["cert", "issue", "x", "--admin", "--out", path_str(&out)],
        &["member", "rm", "two", "--force"],
    ] {
        cli_on(&witness.data_dir, words).assert_fails(3, &["witness"]);
    }
    assert_eq!((one.members().len(), one.value("payroll")), (3, "salary-of-alice".into()));

    // It needs no unlock key, and still completes a quorum.
    let key = text_field(&one.cli(&["autolock", "on"]).json(), "unlock_key").parse().unwrap();
    let _witness = Member::restart(&witness.stop());
    let (credentials, addr) =
        raft_kv::certificates::credentials_unlocked(&one.data_dir, Some(&key)).unwrap();
    let client = Client::connect(&[addr], credentials).await.unwrap();
    client.move_leader(Some(one.id.parse().unwrap())).await.unwrap();
    let mut members = members;
    members.pop().unwrap().stop();
    client.put("k", "v").await.unwrap();
}

/// The decrypted content of a keyring file that is not locked.
fn keys_in(file: &[u8]) -> Vec<u8> {
    use raft_kv_net::pki::DataKeyCipher;
    let member_key =
        raft_kv_types::DataKey { id: 0, key: <[u8; 32]>::try_from(&file[21..53]).unwrap().into() };
    let length = u32::from_le_bytes(file[53..57].try_into().unwrap()) as usize;
    let sealed = raft_kv_types::SealedSecret(file[57..57 + length].to_vec().into());
    member_key.open("keyring", &sealed).unwrap().to_vec()
}

#[test]
fn every_member_logs_a_change_with_its_author() {
    let (folder, mut members) = cluster_of(3);
    let laptop = ClientFiles::issue(&members[0], "laptop", folder.path(), &["--admin"]);
    let (addr, out) = (members[0].addr.clone(), folder.path().join("backdoor"));
    let revision = members[0].put("k", "v").to_string();
    for (words, action) in [
        (&["cert", "issue", "backdoor", "--admin", "--out", path_str(&out)][..], "cert-issue"),
        (&["token", "create", "manager"], "token-create"),
        (&["compact", &revision], "compact"),
        (&["rollback", "point", "create", "p"], ""),
        (&["rollback", "to", "p"], "rollback"),
        (&["member", "rm", "three", "--force"], "member-rm-request"),
    ] {
        laptop.cli(&addr, words).assert_success();
        if !action.is_empty() {
            wait_until("another member logs it", || {
                let line =
                    members[1].running.next_message(&format!("\"action\":\"{action}\"")).unwrap();
                line.contains("\"caller\":\"administrator laptop")
            });
        }
    }
}
