//! The program's top-level help, which lists the commands in groups.

use clap::Command;

const GROUPS: [(&str, &[&str]); 7] = [
    ("keys", &["put", "get", "del", "watch", "txn", "lease"]),
    ("history and rollback", &["history", "diff", "undo", "rollback", "compact"]),
    ("an orchestrator", &["state", "task", "worker"]),
    (
        "a cluster",
        &["start", "status", "alert", "console", "member", "move-leader", "quota", "backup"],
    ),
    ("access control", &["token", "enroll", "cert", "node", "passwd", "ca", "autolock"]),
    ("migrating from etcd", &["etcd"]),
    ("this machine", &["config", "ready", "check", "recover", "version", "completion"]),
];

/// Replaces clap's flat list of the commands.
pub fn with_groups(root: Command) -> Command {
    let heading = root.get_styles().get_header();
    let mut groups = String::new();
    for (subject, names) in GROUPS {
        groups += &format!("{heading}Commands for {subject}:{heading:#}\n");
        for name in names {
            let about = root
                .find_subcommand(name)
                .and_then(Command::get_about)
                .expect("the command exists");
            groups += &format!("  {name:<13}{about}\n");
        }
        groups += "\n";
    }

    let template =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}{{all-args}}{{after-help}}");
    let root = root.mut_subcommands(|command| command.hide(true));
    root.override_usage("raft-kv [OPTIONS] <COMMAND>").help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn each_command_is_in_one_group() {
        let root = Cli::command();
        let mut all: Vec<_> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }
}
