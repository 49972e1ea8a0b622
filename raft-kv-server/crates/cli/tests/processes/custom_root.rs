//! Root certificates that a cluster does not generate itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use raft_kv::{ClusterId, Credentials};
use raft_kv_pki::RootKey;

use crate::process::path_str;

/// The path of a file in `docs/examples`.
pub fn example(name: &str) -> String {
    format!("{}/../../../docs/examples/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// A root and an intermediate certificate from the example script, and a signer that has their key.
pub struct CustomRoot {
    pub dir: PathBuf,
    signer_options: Vec<String>,
}

impl CustomRoot {
    /// `signer` is a program with the arguments that precede the certificate and the key.
    pub fn new(dir: PathBuf, signer: &[&str]) -> Self {
        fs::create_dir_all(&dir).unwrap();
        let created =
            Command::new(example("own-root.sh")).arg(&dir).output().expect("the example runs");
        assert!(created.status.success(), "{created:?}");
        let (cert, key) = (dir.join("signing.pem"), dir.join("signing.key"));
        let mut options = vec!["--external-signer", signer[0]];
        for word in [&signer[1..], &[path_str(&cert), path_str(&key)]].concat() {
            options.extend(["--external-signer-arg", word]);
        }
        Self { signer_options: options.into_iter().map(String::from).collect(), dir }
    }

    /// The path of one of its files, as a command line argument.
    pub fn file(&self, name: &str) -> String {
        path_str(&self.dir.join(name)).to_owned()
    }

    /// `args`, followed by the options that configure the signer.
    pub fn with_signer<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        args.iter().copied().chain(self.signer_options.iter().map(String::as_str)).collect()
    }
}

/// Creates a root whose key the test knows. Returns it, and the files for `--ca-cert` and
/// `--ca-key`.
pub fn known_root(dir: &Path) -> (RootKey, [String; 2]) {
    let root = RootKey::generate(ClusterId(0xc1), SystemTime::now());
    let (chain, key) = (vec![root.cert_der().to_vec()], root.key_der().to_vec());
    let pem = Credentials { chain, key, ..Credentials::default() }.to_pem();
    let files = [("root.pem", pem.cert), ("root.key", pem.key)].map(|(name, text)| {
        fs::write(dir.join(name), text).unwrap();
        path_str(&dir.join(name)).to_owned()
    });
    (root, files)
}
