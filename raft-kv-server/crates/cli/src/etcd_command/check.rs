//! `etcd --check`, which finds anything that would prevent this member from replacing an etcd
//! member. The etcd member can keep running during the check.

use std::ffi::OsString;
use std::path::Path;

use raft_kv_migration::{ConversionCheck, check_etcd_conversion};

use crate::failure::{Failure, Kind};
use crate::settings::{self, check};
use crate::signals::Signals;
use crate::{compat, serve};

/// Runs the check for a member that would be started with these options of `raft-kv start`.
pub fn run(options: &[String], snapshot: &Path) -> Result<(), Failure> {
    let words = ["raft-kv", "start"].into_iter().chain(options.iter().map(String::as_str));
    let settings = settings::load_for(&Vec::from_iter(words.map(OsString::from)))?.valid()?;

    let failures = [check::client_tls(&settings).err(), compat::client_policy(&settings).err()];
    let mut problems =
        Vec::from_iter(failures.into_iter().flatten().map(|failure| failure.message));
    problems.extend(check::worker_times(&settings).err());

    // The check needs room for a copy of the data. By default it uses the snapshot's disk, because
    // the system's temporary directory may be in memory.
    let name = format!("raft-kv-check-{:08x}", rand::random::<u32>());
    let scratch = match std::env::var_os("TMPDIR") {
        Some(dir) => Path::new(&dir).join(name),
        None => snapshot.with_file_name(name),
    };

    let runtime = tokio::runtime::Runtime::new().map_err(|error| {
        Failure::new(Kind::Stopped, format!("failed to start threads: {error}"))
    })?;
    let config = serve::new_member(&settings)?;
    let checked = runtime.block_on(async {
        let check = check_etcd_conversion(config, snapshot, &scratch);
        Ok::<_, Failure>(Signals::new()?.until_signal(check).await)
    });
    let Some(ConversionCheck { converted, problems: found, warnings, .. }) = checked? else {
        // Dropping the runtime waits for the threads that are still writing to the directory.
        drop(runtime);
        return Err(interrupted(&scratch));
    };

    for warning in warnings.iter() {
        tracing::warn!("{warning}");
    }
    problems.extend(found);
    match converted {
        Some(converted) if problems.is_empty() => {
            println!("raft-kv can take the place of this member. The snapshot has {converted}");
            Ok(())
        }
        _ => Err(Failure::rejected(format!(
            "can't take the place of this member of etcd; nothing was changed:\n  {}",
            problems.join("\n  ")
        ))),
    }
}

/// Removes the copy of the data that an interrupted check may have left.
fn interrupted(scratch: &Path) -> Failure {
    let left = match std::fs::remove_dir_all(scratch) {
        Err(error) if scratch.exists() => format!("remove {}: {error}", scratch.display()),
        _ => "nothing was changed".to_owned(),
    };
    Failure::new(Kind::NotDone, format!("the check was interrupted; {left}"))
}
