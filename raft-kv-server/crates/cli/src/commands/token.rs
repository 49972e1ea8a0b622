//! `token`: manages join tokens. A secret is revealed only by the commands that create it, which
//! either print it alone on standard output or write it to a file.

use std::path::Path;
use std::time::SystemTime;

use raft_kv::certificates::{CLUSTER_TOKEN_ID, ClusterToken, IssuedFor, TokenRecord};
use raft_kv::cluster::Member;
use raft_kv::unix_time::to_seconds;
use raft_kv::{Client, Role};
use serde::Serialize;

use crate::args::{ConnectArgs, SecretOutputArgs, TokenArgs, TokenCommand, TokenRole};
use crate::commands::cert::to_issued_for;
use crate::commands::member::join_endpoints;
use crate::commands::node::role_text;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::{self, Summary};
use crate::output::printed_commands::{enroll_command, join_command};
use crate::output::secret_output::{Overwrite, SecretOutput};
use crate::output::text::{Text, relative_time, table};
use crate::secret::JOIN_TOKEN;

pub async fn run(args: &TokenArgs, output: &mut Output) -> Result<(), Failure> {
    match &args.command {
        TokenCommand::Generate { to } => generate(SecretOutput::from_args(to)?, output),
        TokenCommand::Ls { connection } => {
            let tokens = connect(connection).await?.tokens().await?;
            output.print(|| tokens_json(&tokens), || tokens_text(&tokens, SystemTime::now()))
        }
        TokenCommand::Create { role, issued_for, label, expires, uses, to, connection } => {
            let secret_output = SecretOutput::from_args(to)?;
            let role = role_of(*role);
            let issued_for = to_issued_for(issued_for);

            let client = connect(connection).await?;
            let (id, text) = client.create_token(role, issued_for, label, expires.0, *uses).await?;
            print_token(&client, &id, role, &text, secret_output, output).await
        }
        TokenCommand::Add { token_file, connection } => {
            add(connection, token_file.as_deref(), output).await
        }
        TokenCommand::Rotate { token, to, connection } => {
            rotate(connection, token, to, output).await
        }
        TokenCommand::Revoke { token, connection } => revoke(connection, token, output).await,
    }
}

async fn add(
    connection: &ConnectArgs,
    token_file: Option<&Path>,
    output: &mut Output,
) -> Result<(), Failure> {
    let Some(text) = JOIN_TOKEN.read(token_file)? else {
        let why = "--token-file is missing; `raft-kv token generate --out FILE` creates a token";
        return Err(Failure::usage(why));
    };
    let token = text.parse::<ClusterToken>()?;

    connect(connection).await?.add_token(&token).await?;
    output.print(
        || Summary::Added { id: CLUSTER_TOKEN_ID, added: true },
        || {
            "members can join with the cluster token; any earlier cluster token no longer works"
                .to_owned()
        },
    )
}

async fn rotate(
    connection: &ConnectArgs,
    token: &str,
    to: &SecretOutputArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    // Overwriting a member's token file needs no --force. That is this command's purpose, and the
    // old token becomes useless anyway.
    let holds_cluster_token = |file: &&Path| {
        file.is_file()
            && JOIN_TOKEN.read_file(file).is_ok_and(|old| old.parse::<ClusterToken>().is_ok())
    };
    let token_file = match token == CLUSTER_TOKEN_ID {
        true => to.out.as_deref().filter(holds_cluster_token),
        false => None,
    };

    // Fail before the rotation if the new token could not be delivered.
    let overwrite = Overwrite::if_forced(to.force || token_file.is_some());
    let secret_output = SecretOutput::open(to.out.as_deref(), overwrite)?;

    let client = connect(connection).await?;
    let role = if token == CLUSTER_TOKEN_ID {
        Role::Manager
    } else {
        role_of_token(&client, token).await?
    };
    let (id, text) = client.rotate_token(token).await?;
    print_token(&client, &id, role, &text, secret_output, output).await?;

    if let Some(file) = token_file {
        output.advise(&format!("The old cluster token in {} has been replaced.", file.display()));
    }
    Ok(())
}

async fn revoke(connection: &ConnectArgs, token: &str, output: &mut Output) -> Result<(), Failure> {
    let client = connect(connection).await?;
    // This fails if no token has the ID.
    role_of_token(&client, token).await?;

    client.revoke_token(token).await?;
    output.print(
        || Summary::Revoked { id: token, revoked: true },
        || format!("token {token} revoked: nodes can no longer join with it"),
    )
}

/// Creates a cluster token and prints it. Its cluster need not exist yet.
fn generate(secret_output: SecretOutput, output: &mut Output) -> Result<(), Failure> {
    let text = ClusterToken::generate().to_string();
    let printed = (!secret_output.write(&text)?).then_some(text);
    output.print(|| json::field("token", &printed), || printed.clone().unwrap_or_default())?;
    output.advise(
        "created a cluster token; copy it to each machine as the file `token`, and start every \
         member with the same list of addresses:\n  \
         raft-kv start --token-file token --join HOST:PORT,HOST:PORT,HOST:PORT",
    );
    Ok(())
}

fn role_of(role: TokenRole) -> Role {
    match role {
        TokenRole::Manager => Role::Manager,
        TokenRole::Client => Role::Client,
        TokenRole::Worker => Role::Worker,
    }
}

/// The role of the token with this ID.
async fn role_of_token(client: &Client, given: &str) -> Result<Role, Failure> {
    let tokens = client.tokens().await?;
    let entry = tokens.iter().find(|(id, _)| id == given);
    entry.map(|(_, record)| record.role).ok_or_else(|| {
        let why = format!("no token has the ID {given:?}; `raft-kv token ls` lists all tokens");
        Failure::not_found(why)
    })
}

/// The command that uses a token, to be run on the new node.
async fn command(client: &Client, role: Role) -> Result<String, Failure> {
    let members = client.members().await?.body;
    let mut endpoints = join_endpoints(&members);
    if role == Role::Worker {
        // Give a worker only one address, so that it learns about no member other than the one it
        // connects to.
        let connected = client.info().await?.header.member;
        let client_addr = |member: &Member| {
            Some(
                member.record.client_url.strip_prefix("https://")?.trim_end_matches('/').to_owned(),
            )
        };
        let preferred = members.iter().filter(|member| member.record.id == connected);
        let addr = preferred.chain(&members).find_map(client_addr);
        // If no member has a client port yet, the operator has to fill in the address.
        endpoints = vec![addr.unwrap_or_else(|| "HOST:2379".to_owned())];
    }

    Ok(match role {
        Role::Manager => join_command(None, &endpoints),
        Role::Client | Role::Worker => enroll_command(role, &endpoints),
    })
}

async fn print_token(
    client: &Client,
    id: &str,
    role: Role,
    text: &str,
    secret_output: SecretOutput,
    output: &mut Output,
) -> Result<(), Failure> {
    let command = command(client, role).await?;
    let printed = (!secret_output.write(text)?).then_some(text);

    output.print(
        || Summary::Token { id, role, token: printed, command: &command },
        || printed.unwrap_or_default().to_owned(),
    )?;
    output.advise(&format!(
        "created the join token {id}; copy it to the new machine as the file `token`, and run:\n  \
         {command}"
    ));
    Ok(())
}

#[derive(Serialize)]
struct TokenJson<'a> {
    id: &'a str,
    role: Role,
    label: &'a str,
    created: i64,
    expires: Option<i64>,
    uses_left: Option<u64>,
    admin: bool,
    orchestrator: bool,
    user: Option<&'a str>,
}

fn tokens_json(tokens: &[(String, TokenRecord)]) -> impl Serialize {
    let tokens = tokens.iter().map(
        |(id, TokenRecord { role, issued_for, label, created, expires, uses, .. })| {
            let created = to_seconds(*created);
            let expires = expires.map(to_seconds);
            let admin = *issued_for == IssuedFor::Administrator;
            let user = json::unless_empty(issued_for.user_name());
            let orchestrator = *issued_for == IssuedFor::Orchestrator;
            TokenJson {
                id,
                role: *role,
                label,
                created,
                expires,
                uses_left: *uses,
                admin,
                orchestrator,
                user,
            }
        },
    );
    json::list("tokens", tokens)
}

fn tokens_text(tokens: &[(String, TokenRecord)], now: SystemTime) -> Text {
    let row = |(id, record): &(String, TokenRecord)| {
        let uses = record.uses.map_or("any".to_owned(), |uses| uses.to_string());
        let created = relative_time(record.created, now);
        let expires = relative_time(record.expires, now);
        let role = role_text(record.role, &record.issued_for);
        [id.clone(), role, created, expires, uses, record.label.clone()]
    };
    table(["ID", "ROLE", "CREATED", "EXPIRES", "USES LEFT", "LABEL"], tokens.iter().map(row))
}

#[cfg(test)]
mod tests {
    use raft_kv::unix_time::from_seconds;
    use raft_kv_types::SealedSecret;
    use serde_json::Value;

    use super::*;
    use crate::output::json::value as to_json;

    fn record(role: Role, label: &str, expires: Option<i64>, uses: Option<u64>) -> TokenRecord {
        let secret = SealedSecret(b"never-shown".as_slice().into());
        let (created, expires) = (from_seconds(1_767_225_600), expires.map(from_seconds));
        let issued_for =
            if role == Role::Client { IssuedFor::Administrator } else { IssuedFor::Anyone };
        TokenRecord { role, issued_for, secret, label: label.into(), created, expires, uses }
    }

    #[test]
    fn token_list_contains_no_secrets() {
        let tokens = [
            ("worker-0b".to_owned(), record(Role::Worker, "autoscaler", None, None)),
            ("client-0a".to_owned(), record(Role::Client, "ci", Some(1_767_225_660), Some(2))),
        ];
        let json = to_json(tokens_json(&tokens));
        assert_eq!(
            json,
            serde_json::from_str::<Value>(
                r#"{"tokens":[
                {"id":"worker-0b","role":"worker","label":"autoscaler","created":1767225600,
                 "expires":null,"uses_left":null,"admin":false,"orchestrator":false,"user":null},
                {"id":"client-0a","role":"client","label":"ci","created":1767225600,
                 "expires":1767225660,"uses_left":2,"admin":true,"orchestrator":false,"user":null}]}"#
            )
            .unwrap()
        );

        let text = tokens_text(&tokens, from_seconds(1_767_225_630)).render(false);
        assert_eq!(
            text,
            "\
             ID         ROLE                    CREATED         EXPIRES        USES LEFT  LABEL\n\
             worker-0b  worker                  30 seconds ago  never          any        autoscaler\n\
             client-0a  client (administrator)  30 seconds ago  in 30 seconds  2          ci\n"
        );
        assert!(!format!("{json}{text}").contains("shown"));
    }
}
