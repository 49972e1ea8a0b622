//! `cert issue` creates a private key on this machine, has the cluster issue a certificate for it,
//! and writes three PEM files that only their owner can read. It can also print the files as a tar
//! archive, for machines from which files cannot be copied.

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use raft_kv::certificates::{IssuedFor, NodeKey, PemFiles, write_credentials};
use raft_kv::serving::{CERT_FILES, lock_credentials};
use raft_kv::unix_time::to_seconds;
use raft_kv::{Credentials, Role};

use super::renew::renew;
use crate::args::{CertArgs, CertCommand, ConnectArgs, IssuedForArgs};
use crate::commands::member::join_endpoints;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::Summary;
use crate::output::printed_commands::shell_word;
use crate::output::secret_output::{Overwrite, SecretOutput};
use crate::standard_stream::is_standard_stream;

pub async fn run(args: &CertArgs, output: &mut Output) -> Result<(), Failure> {
    match &args.command {
        CertCommand::Issue { name, issued_for, out, force } => {
            let overwrite = Overwrite::if_forced(*force);
            issue(&args.connect, name, to_issued_for(issued_for), out, overwrite, output).await
        }
        CertCommand::Renew(renewal) => renew(&args.connect, renewal, output).await,
    }
}

async fn issue(
    connection: &ConnectArgs,
    name: &str,
    issued_for: IssuedFor,
    out: &Path,
    overwrite: Overwrite,
    output: &mut Output,
) -> Result<(), Failure> {
    overwrite.check(&out.join("key.pem"))?;
    let client = connect(connection).await?;
    let endpoints = join_endpoints(&client.members().await?.body);

    // Check the destination before the certificate is issued, because a certificate is useless if
    // its files cannot be written.
    let dir = match is_standard_stream(out) {
        true if io::stdout().is_terminal() => {
            return Err(Failure::usage("`--out -` prints a tar archive; add `| tar -x -C DIR`"));
        }
        true => SecretOutput::open(None, Overwrite::Refuse).map(|_| None)?,
        false => Some(create_directory(out)?),
    };

    let key = NodeKey::generate();
    let (chain, roots) =
        client.issue_certificate(name, Role::Client, issued_for, key.request().into()).await?;
    let credentials = Credentials::new(&key, &chain, &roots);
    credentials.check()?;

    let Some(dir) = dir else { return output.write_bytes(&archive(&credentials)) };

    // Another command may have written its own files to the directory in the meantime.
    let _lock = lock_credentials(&dir)?;
    overwrite.check(&dir.join("key.pem"))?;
    write_credentials(&dir, &credentials)?;
    output.print_data(|| files_json(&dir), || environment(&dir, &endpoints))
}

/// The three files as a tar archive.
fn archive(credentials: &Credentials) -> Vec<u8> {
    let PemFiles { cacert, cert, key } = credentials.to_pem();
    let mut tar = tar::Builder::new(Vec::new());
    for (name, content) in CERT_FILES.iter().zip([cacert, cert, key]) {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(to_seconds(SystemTime::now()).unsigned_abs());
        tar.append_data(&mut header, name, content.as_bytes()).expect("memory can be written");
    }
    tar.into_inner().expect("memory can be written")
}

/// The rights that a certificate is requested with.
pub(super) fn to_issued_for(args: &IssuedForArgs) -> IssuedFor {
    match args {
        IssuedForArgs { admin: true, .. } => IssuedFor::Administrator,
        IssuedForArgs { orchestrator: true, .. } => IssuedFor::Orchestrator,
        IssuedForArgs { user: Some(user), .. } => IssuedFor::user(user),
        IssuedForArgs { .. } => IssuedFor::Anyone,
    }
}

/// Creates the directory if necessary. Returns its absolute path, so that the printed paths work
/// from any working directory.
pub(super) fn create_directory(out: &Path) -> Result<PathBuf, Failure> {
    let unusable = |error| {
        let out = out.display();
        Failure::rejected(format!(
            "cannot use the directory {out}: {error}; choose another one with --out"
        ))
    };
    fs::create_dir_all(out).map_err(unusable)?;
    fs::canonicalize(out).map_err(unusable)
}

/// The paths of the three files in a directory.
pub(super) fn files_json(dir: &Path) -> Summary<'static> {
    let [cacert, cert, key] = CERT_FILES.map(|name| dir.join(name));
    Summary::Files { cacert, cert, key }
}

/// Returns shell commands that let subsequent commands find the certificate files and the cluster.
pub(super) fn environment(dir: &Path, endpoints: &[String]) -> String {
    let mut single_files = ["RAFT_KV_CACERT", "RAFT_KV_CERT", "RAFT_KV_KEY"].to_vec();
    single_files.retain(|name| std::env::var_os(name).is_some());

    // These variables would take precedence over the directory.
    let unset = if single_files.is_empty() {
        String::new()
    } else {
        format!("unset {}\n", single_files.join(" "))
    };

    let mut lines =
        format!("{unset}export RAFT_KV_CERT_DIR={}\n", shell_word(&dir.to_string_lossy()));
    if !endpoints.is_empty() {
        lines += &format!("export RAFT_KV_ENDPOINTS={}\n", shell_word(&endpoints.join(",")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Kind;
    use crate::output::json::value as to_json;

    #[test]
    fn output_contains_the_file_names() {
        let dir = Path::new("/a b");
        assert_eq!(
            to_json(files_json(dir)).to_string(),
            r#"{"cacert":"/a b/cacert.pem","cert":"/a b/cert.pem","key":"/a b/key.pem"}"#
        );
        assert_eq!(
            environment(dir, &["a:1".into(), "b:1".into()]),
            "export RAFT_KV_CERT_DIR='/a b'\nexport RAFT_KV_ENDPOINTS=a:1,b:1\n"
        );
    }

    #[test]
    fn file_instead_of_directory_is_reported() {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = temp_dir.path().join("file");
        fs::write(&file, "").unwrap();
        let failure = create_directory(&file).unwrap_err();
        assert_eq!(failure.kind, Kind::Rejected);
        assert!(
            failure.message.contains("cannot use the directory")
                && failure.message.contains("--out"),
            "{failure}"
        );
        assert!(create_directory(&temp_dir.path().join("a/b")).unwrap().ends_with("a/b"));
    }
}
