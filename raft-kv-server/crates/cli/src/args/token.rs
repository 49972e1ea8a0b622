//! The options of `token` and `enroll`.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::{ConnectArgs, IssuedForArgs, parse_period};

/// Where a command writes the secret that it creates or shows.
#[derive(Args, Debug)]
pub struct SecretOutputArgs {
    /// File to write the token or key to, readable only by you [default: standard output]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Replace the file if it exists
    #[arg(long, requires = "out")]
    pub force: bool,
}

#[derive(Args, Debug)]
pub struct TokenArgs {
    #[command(subcommand)]
    pub command: TokenCommand,
}

/// The subcommands of `token`. A token is identified by its ID. All subcommands except `generate`
/// connect to the cluster.
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// List the join tokens, without their secrets
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Create a join token and print it
    Create {
        /// Role of the nodes that join with the token
        role: TokenRole,
        #[command(flatten)]
        issued_for: IssuedForArgs,
        /// Description of the token
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        label: String,
        /// Lifetime of the token, such as 90m or 7d, or `never`
        #[arg(long, value_name = "TIME", default_value = "24h")]
        expires: Validity,
        /// Number of nodes that can join with the token [default: unlimited]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
        uses: Option<u64>,
        #[command(flatten)]
        to: SecretOutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Generate a cluster token offline, and print it; all members of a new cluster start with it
    Generate {
        #[command(flatten)]
        to: SecretOutputArgs,
    },
    /// Add a cluster token to a running cluster; it replaces the previous one
    Add {
        /// File with the cluster token, as created by `raft-kv token generate`, or `-` for standard
        /// input [env: RAFT_KV_TOKEN, the token itself]
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Replace the secret of a token and print it; the old secret stops working immediately
    Rotate {
        /// ID of the token
        token: String,
        #[command(flatten)]
        to: SecretOutputArgs,
        #[command(flatten)]
        connection: ConnectArgs,
    },
    /// Revoke a token
    #[command(visible_aliases = ["rm", "remove"])]
    Revoke {
        /// ID of the token
        token: String,
        #[command(flatten)]
        connection: ConnectArgs,
    },
}

/// How long a join token is valid; `None` if it never expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity(pub Option<Duration>);

impl FromStr for Validity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "never" => Ok(Self(None)),
            _ => parse_period(text).map(|validity| Self(Some(validity))),
        }
    }
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenRole {
    /// A member of the cluster
    Manager,
    /// A process or tool that uses the store
    Client,
    /// A node that runs tasks
    Worker,
}

#[derive(Args, Debug)]
pub struct EnrollArgs {
    /// File with a client or worker join token from `raft-kv token create`, or `-` for standard
    /// input. If you pass the cluster token instead, the client becomes an administrator [env:
    /// RAFT_KV_TOKEN, the token itself]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// File with the unlock key, which is required together with the cluster token while autolock
    /// is on [env: RAFT_KV_UNLOCK_KEY, the key itself]
    #[arg(long, value_name = "FILE")]
    pub unlock_key_file: Option<PathBuf>,
    /// Comma-separated list of members to contact, as HOST:PORT. Clients use port 2380 by default,
    /// and workers use the client port, 2379 [env: RAFT_KV_ENDPOINTS]
    #[arg(long, global = true, value_name = "LIST")]
    pub endpoints: Option<String>,
    /// Name of the node; it need not be unique
    #[arg(long)]
    pub name: String,
    /// Directory to write cacert.pem, cert.pem and key.pem to
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use raft_kv::serving::limits::JOIN_TOKEN_VALIDITY;

    use super::super::{Cli, Command};
    use super::*;

    #[test]
    fn tokens_expire_by_default() {
        let expires = |words: &[&str]| {
            let words = [&["raft-kv", "token", "create", "manager"], words].concat();
            match Cli::try_parse_from(words).unwrap().command {
                Command::Token(TokenArgs { command: TokenCommand::Create { expires, .. } }) => {
                    expires.0
                }
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(expires(&[]), Some(JOIN_TOKEN_VALIDITY));
        assert_eq!(expires(&["--expires", "2h"]), Some(Duration::from_secs(7200)));
        assert_eq!(expires(&["--expires", "never"]), None);
    }
}
