//! `etcd --check`: finds what would keep this member from taking the place of an etcd that still
//! runs.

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
    let mut problems = Vec::from_iter(failures.into_iter().flatten().map(|it| it.message));
    problems.extend(check::worker_times(&settings).err());

    // The snapshot's disk has room for it. A temporary folder may be in memory.
    let name = format!("raft-kv-check-{:08x}", rand::random::<u32>());
    let scratch = match std::env::var_os("TMPDIR") {
        Some(folder) => Path::new(&folder).join(name),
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
        // This waits for the threads that still write to the folder.
        drop(runtime);
        return Err(interrupted(&scratch));
    };

    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    problems.extend(found);
    match converted.filter(|_| problems.is_empty()) {
        Some(converted) => {
            println!("raft-kv can take the place of this member. The snapshot has {converted}");
            Ok(())
        }
        None => Err(Failure::rejected(format!(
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
