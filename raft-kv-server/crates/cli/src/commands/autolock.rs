//! `autolock`: the unlock key, and the members that wait for it.

use std::io::IsTerminal;
use std::path::Path;

use raft_kv::NodeId;
use raft_kv::certificates::{AutolockStatus, DataKeyId, UnlockKey};
use serde::Serialize;

use crate::args::{AutolockArgs, AutolockCommand, UnlockArgs, UnlockKeyArgs};
use crate::connect::{connect, member_dir};
use crate::failure::Failure;
use crate::output::secret_output::SecretOutput;
use crate::output::{Output, json};
use crate::secret::{UNLOCK_KEY, read_unlock_key};
use crate::standard_stream::STANDARD_STREAM;

pub async fn run(args: &AutolockArgs, output: &mut Output) -> Result<(), Failure> {
    let status = match &args.command {
        AutolockCommand::Status(connection) => connect(connection).await?.lock_status().await?,
        AutolockCommand::Off(connection) => connect(connection).await?.autolock(false).await?,
        AutolockCommand::On(args) => return turn_on(args, output).await,
        AutolockCommand::Unlock(args) => return unlock(args, output).await,
        AutolockCommand::ShowKey(args) => return show_key(args, output).await,
        AutolockCommand::RotateKey(args) => return rotate_key(args, output).await,
    };
    print(status, SecretOutput::default(), output)
}

async fn turn_on(args: &UnlockKeyArgs, output: &mut Output) -> Result<(), Failure> {
    let secret_output = SecretOutput::from_args(&args.to)?;
    print(connect(&args.connect).await?.autolock(true).await?, secret_output, output)?;
    output.advise(
        "The cluster token and join tokens for members are now only valid together with the unlock \
         key.",
    );
    Ok(())
}

/// Prints the status, which contains the unlock key for commands that show it. If the caller has
/// named a file, the key is written there instead.
fn print(
    mut status: AutolockStatus,
    secret_output: SecretOutput,
    output: &mut Output,
) -> Result<(), Failure> {
    let written = key_of(&status).map_or(Ok(false), |key| secret_output.write(key));
    let advice = "Get the key with `raft-kv autolock show-key` before any member stops.";
    let is_in_file = written.inspect_err(|_| output.advise(advice))?;

    if is_in_file {
        status.key = None;
    }
    output.print(|| as_json(&status), || as_text(&status))?;

    if is_in_file {
        output.advise(
            "Store the file with the unlock key outside the cluster: without it, a member that \
             stops cannot start again.",
        );
    }
    Ok(())
}

async fn unlock(args: &UnlockArgs, output: &mut Output) -> Result<(), Failure> {
    let key = match read_unlock_key(args.unlock_key_file.as_deref())? {
        Some(key) => key,
        None => {
            if std::io::stdin().is_terminal() {
                eprintln!("Enter the unlock key:");
            }
            UNLOCK_KEY.read_file(Path::new(STANDARD_STREAM))?.parse::<UnlockKey>()?
        }
    };
    raft_kv::certificates::unlock(&args.data_dir, &key).await?;
    output.print(|| json::field("unlocked", true), || "unlocked; the member is starting".to_owned())
}

async fn show_key(args: &UnlockKeyArgs, output: &mut Output) -> Result<(), Failure> {
    let secret_output = SecretOutput::from_args(&args.to)?;
    let connected = connect(&args.connect).await;

    // Connecting fails if the member's certificate is locked with the very key that is being
    // requested, so ask the running member over its local socket.
    if let (Err(_), Some(dir)) = (&connected, member_dir(&args.connect))
        && let Some(key) = raft_kv::certificates::running_unlock_key(&dir).await
    {
        let text = key.to_text();
        let shown = (!secret_output.write(&text)?).then_some(text);
        return output
            .print(|| json::field("unlock_key", &shown), || shown.clone().unwrap_or_default());
    }

    let status = connected?.unlock_key().await?;
    if status.key.is_none() && args.to.out.is_some() {
        let why = "rejected: autolock is off, so there is no unlock key; `raft-kv autolock on` \
                   creates one";
        return Err(Failure::rejected(why));
    }
    print(status, secret_output, output)
}

async fn rotate_key(args: &UnlockKeyArgs, output: &mut Output) -> Result<(), Failure> {
    let secret_output = SecretOutput::from_args(&args.to)?;
    print(connect(&args.connect).await?.rotate_unlock_key().await?, secret_output, output)?;
    output.advise("The unlock key was replaced.");
    Ok(())
}

fn key_of(status: &AutolockStatus) -> Option<&str> {
    status.key.as_ref().map(|key| key.0.as_str())
}

#[derive(Serialize)]
struct AutolockJson<'a> {
    autolock: bool,
    version: u64,
    data_key: DataKeyId,
    settled: bool,
    pending: &'a [NodeId],
    unlock_key: Option<&'a str>,
}

fn as_json(status: &AutolockStatus) -> AutolockJson<'_> {
    let AutolockStatus {
        locked: autolock, version, active: data_key, settled, ref pending, ..
    } = *status;
    AutolockJson { autolock, version, data_key, settled, pending, unlock_key: key_of(status) }
}

fn as_text(status: &AutolockStatus) -> String {
    let mut text = if status.locked {
        "autolock is on: members require the unlock key to start\n".to_owned()
    } else {
        "autolock is off: members start without an unlock key\n".to_owned()
    };

    if let Some(key) = key_of(status) {
        text.push_str(&format!(
            "\
            \n    {key}\n\n\
            Store this unlock key outside the cluster: without it, a member that stops cannot start \
            again.\n"
        ));
    }

    if !status.settled {
        text.push_str("The data key is being replaced");
        if !status.pending.is_empty() {
            let pending: Vec<String> = status.pending.iter().map(ToString::to_string).collect();
            text.push_str(&format!("; waiting for {}", pending.join(", ")));
        }
        text.push_str(".\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use raft_kv::NodeId;
    use serde_json::{Value, json};

    use super::*;
    use crate::output::json::value as to_json;

    #[test]
    fn autolock_status_in_text_and_json() {
        let off = AutolockStatus { active: 1, settled: true, ..Default::default() };
        assert_eq!(as_text(&off), "autolock is off: members start without an unlock key\n");
        let expect = r#"{"autolock":false,"version":0,"data_key":1,"settled":true,"pending":[],"unlock_key":null}"#;
        assert_eq!(to_json(as_json(&off)), serde_json::from_str::<Value>(expect).unwrap());

        let key = Some("RAFTKV-UNLOCK-1-x".into());
        let on = AutolockStatus {
            locked: true,
            version: 2,
            active: 3,
            settled: false,
            pending: vec![NodeId(10)],
            key,
        };
        assert_eq!(
            as_text(&on),
            "\
             autolock is on: members require the unlock key to start\n\n    RAFTKV-UNLOCK-1-x\n\n\
             Store this unlock key outside the cluster: without it, a member that stops cannot start \
             again.\n\
             The data key is being replaced; waiting for 000000000000000a.\n"
        );
        assert_eq!(to_json(as_json(&on))["pending"], json!(["000000000000000a"]));
    }
}
