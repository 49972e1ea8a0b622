//! `passwd`: sets the password of a user. Unlike `etcdctl`, it needs no login, and so works when
//! nobody can log in.

use std::io::IsTerminal;
use std::path::Path;

use raft_kv::auth::{AuthChange, AuthRejection, hash_password};
use raft_kv::{Error, Rejection};
use zeroize::Zeroizing;

use crate::args::PasswdArgs;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::{Output, json};
use crate::secret::read_secret_file;
use crate::standard_stream::STANDARD_STREAM;

pub async fn run(args: &PasswdArgs, output: &mut Output) -> Result<(), Failure> {
    let name = &args.user;
    let password = match args.password_file.as_deref() {
        None if std::io::stdin().is_terminal() => ask(name)?,
        file => read_secret_file("password", file.unwrap_or(Path::new(STANDARD_STREAM)))?,
    };

    if password.is_empty() {
        return Err(Failure::usage("the password is empty; nothing was changed"));
    }

    let client = connect(&args.connect).await?;
    let hash = hash_password(&password)?.into();
    client
        .change_auth(AuthChange::UserPassword { name: name.clone(), password: Some(hash) })
        .await?;

    // Verify the new password, because as in etcd, the change has no effect on a user that was
    // added with --no-password.
    if let Err(Error::Rejected(Rejection::Auth(AuthRejection::Failed))) =
        client.authenticate(name, &password).await
    {
        return Err(Failure::rejected(format!(
            "rejected: user {name} was added with --no-password, and can't have one"
        )));
    }

    output.print(|| json::field("user", name), || format!("the password of {name} is set"))
}

fn ask(name: &str) -> Result<Zeroizing<String>, Failure> {
    let read = |prompt: &str| {
        let typed = rpassword::prompt_password(prompt).map(Zeroizing::new);
        typed.map_err(|error| Failure::usage(format!("failed to read the password: {error}")))
    };
    let password = read(&format!("New password of {name}: "))?;
    if read("Type it again: ")? != password {
        return Err(Failure::usage("the passwords differ; nothing was changed"));
    }
    Ok(password)
}
