//! Invalid join tokens. The joining node exits with an error message, and its data directory
//! remains usable.

use std::path::Path;

use crate::process::{CommandOutput, Member, new_member, token_file};

fn join(token: &str, endpoint: &str, data_dir: &Path) -> CommandOutput {
    let token = token_file(data_dir.parent().unwrap(), token);
    let options = ["--etcd-addr", "off", "--token-file", &token, "--join", endpoint];
    Member::start_command(new_member("two", &options), data_dir).unwrap_err()
}

#[test]
#[ignore = "slow"]
fn invalid_join_tokens_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (a, b) = (temp_dir.path().join("a"), temp_dir.path().join("b"));
    let ours = Member::init(&a);
    let theirs = Member::init(&b);
    let good = ours.token();
    let data_dir = temp_dir.path().join("two");

    for not_a_token in ["", "hello", "SWMTKN-1-a-b", &good[..good.len() - 7], &format!("{good}a")] {
        join(not_a_token, &ours.addr, &data_dir).assert_fails(1, &["invalid join token"]);
    }
    // The token contains a checksum, so a single wrong character is detected.
    let last = good.chars().last().unwrap();
    let damaged = format!("{}{}", &good[..good.len() - 1], if last == 'a' { 'b' } else { 'a' });
    join(&damaged, &ours.addr, &data_dir).assert_fails(1, &["invalid join token"]);
    // The token of another cluster pins another root, which no member of this cluster can prove.
    let foreign = join(&theirs.token(), &ours.addr, &data_dir);
    assert!(matches!(foreign.code, Some(1 | 3)), "{foreign:?}");
    assert!(foreign.stderr.contains("root") || foreign.stderr.contains("token"), "{foreign:?}");

    assert_eq!(ours.members().len(), 1, "a rejected node became a member");
    let joined = ours.add_member("two", temp_dir.path());
    assert_eq!(joined.cluster, ours.cluster);
}
