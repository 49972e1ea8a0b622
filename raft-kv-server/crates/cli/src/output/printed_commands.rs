//! Commands that are printed for the user to run next. They can be pasted into a shell unchanged.

use std::path::{Path, PathBuf};

use raft_kv::Role;

use crate::args::ConnectArgs;
use crate::installed::default_data_dir;

/// Quotes a word for a shell if necessary.
pub fn shell_word(word: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:,@%+=".contains(&byte);
    if !word.is_empty() && word.bytes().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Returns the `--data-dir` option, or nothing for the default directory.
pub fn data_dir_option(data_dir: &Path) -> String {
    if data_dir == default_data_dir() {
        return String::new();
    }
    format!(" --data-dir {}", shell_word(&data_dir.to_string_lossy()))
}

/// Returns this command's connection options, for another command that is run on the same machine.
pub fn connection_options(args: &ConnectArgs) -> String {
    let path =
        |file: &Option<PathBuf>| file.as_ref().map(|file| file.to_string_lossy().into_owned());
    let options = [
        ("endpoints", args.endpoints.clone()),
        ("cert-dir", path(&args.cert_dir)),
        ("cacert", path(&args.cacert)),
        ("data-dir", path(&args.data_dir)),
        ("cert", path(&args.cert)),
        ("key", path(&args.client_key)),
    ];

    let present = options.into_iter().filter_map(|(name, value)| Some((name, value?)));
    present.fold(String::new(), |text, (name, value)| {
        format!("{text} --{name} {}", shell_word(&value))
    })
}

/// Explains how to add a member: first create a token here, using the connection `options`, and
/// then run `join_command` on the new member's machine.
pub fn steps_to_add(member: &str, options: &str, join_command: &str) -> String {
    format!(
        "To add {member}, create a join token and copy it to its machine:\n  \
         raft-kv token create manager{options} --out token\n\
         Then run there:\n  {join_command}\n"
    )
}

/// Returns the command that joins a new member. It is run on the new member's machine, where the
/// file `token` contains the join token. `name_and_addr` holds the member's name and address, if
/// they are known.
pub fn join_command(name_and_addr: Option<(&str, &str)>, endpoints: &[String]) -> String {
    let mut command =
        format!("raft-kv start --join {} --token-file token", shell_word(&endpoints.join(",")));
    if let Some((name, addr)) = name_and_addr {
        command.push_str(&format!(" --name {}", shell_word(name)));
        if let Some((_, port)) = addr.rsplit_once(':').filter(|(_, port)| *port != "2380") {
            command.push_str(&format!(" --listen-addr 0.0.0.0:{port}"));
        }
        command.push_str(&format!(" --advertise-addr {}", shell_word(addr)));
    }

    command
}

/// The command that enrolls a client or worker under the hostname of its machine.
pub fn enroll_command(role: Role, endpoints: &[String]) -> String {
    format!(
        "raft-kv enroll --token-file token --endpoints {} --name \"{role}-$(hostname)\" --out \
         ./raft-kv-cert",
        shell_word(&endpoints.join(","))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted() {
        for (word, expect) in [
            ("a-b_c.d:1", "a-b_c.d:1"),
            ("", "''"),
            ("a b", "'a b'"),
            ("it's", "'it'\\''s'"),
            ("$x", "'$x'"),
        ] {
            assert_eq!(shell_word(word), expect);
        }
    }

    #[test]
    fn printed_command_connects_like_this_one() {
        let args = ConnectArgs { data_dir: Some("/a b".into()), ..ConnectArgs::default() };
        assert_eq!(connection_options(&args), " --data-dir '/a b'");
        assert_eq!(connection_options(&ConnectArgs::default()), "");
    }

    #[test]
    fn new_nodes_get_the_endpoints() {
        let endpoints = ["a:1".to_owned(), "[::1]:2".to_owned()];
        let start = "raft-kv start --join 'a:1,[::1]:2' --token-file token";
        for (name_and_addr, more) in [
            (None, ""),
            (Some(("my node", "h:2380")), " --name 'my node' --advertise-addr h:2380"),
            (Some(("n", "h:99")), " --name n --listen-addr 0.0.0.0:99 --advertise-addr h:99"),
        ] {
            assert_eq!(join_command(name_and_addr, &endpoints), format!("{start}{more}"));
        }
        assert_eq!(
            enroll_command(Role::Worker, &endpoints),
            "raft-kv enroll --token-file token --endpoints 'a:1,[::1]:2' --name \
             \"worker-$(hostname)\" --out ./raft-kv-cert"
        );
    }
}
