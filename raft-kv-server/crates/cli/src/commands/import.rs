//! `import`: copies the content of a running etcd cluster at one revision and compares the copy. It
//! must never report success without a full comparison.

use crate::args::ImportArgs;
use crate::failure::Failure;
use crate::migration::Migration;
use crate::output::Output;

pub async fn run(args: &ImportArgs, output: &mut Output) -> Result<(), Failure> {
    let mut migration = Migration::begin(args, output).await?;
    loop {
        let revision = migration.copy().await?;
        migration.leases.sync().await?;
        if let Some(verified) = migration.verify(revision).await? {
            return migration.finish(revision, &verified, output).await;
        }
        let text = "the source has compacted the copied revision; retrying with a newer one";
        migration.progress.message("verify", text);
    }
}
