//! Finds problems that would prevent a conversion while etcd is still running. The check must
//! neither change nor lock anything in etcd's directory.

use std::fs::{self, File};
use std::path::Path;

use raft_kv::Config;
use raft_kv::backups::RestoreError;
use raft_kv::serving::migration::{
    ETCD_DIR, KEPT_ETCD_DIR, Staging, StagingPurpose, name_in_the_way, review_settings,
};
use rustix::fs::{Access, access, statvfs};

use crate::errors::{failed, unusable};
use crate::etcd_dir::DATABASE;
use crate::restore::{ClusterFromEtcd, stage_database};
use crate::snapshot::{EtcdMember, EtcdProcess, EtcdSnapshot, log_end, members_of, v2_warning};

/// The free space that a member needs besides the converted data, in bytes.
const SPARE_BYTES: u64 = 256 * 1024 * 1024;

/// The result of [`check_etcd_conversion`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ConversionCheck {
    /// The cluster that the snapshot would be converted into, or `None` if the trial conversion
    /// failed.
    pub converted: Option<ClusterFromEtcd>,
    /// The problems that would make the conversion fail, each with its remedy.
    pub problems: Vec<String>,
    /// The ways in which the cluster would differ after the conversion.
    pub warnings: Vec<String>,
}

/// Checks whether [`convert_etcd_directory`](crate::convert_etcd_directory) would succeed
/// with `config` and with the data in a recent `snapshot`.
///
/// The snapshot is converted on trial in `scratch`, which must not exist yet. That directory is
/// removed afterwards, unless the future is dropped.
pub async fn check_etcd_conversion(
    config: Config,
    snapshot: &Path,
    scratch: &Path,
) -> ConversionCheck {
    let (addr, problems) = review_settings(&config);
    let mut check = ConversionCheck { problems, ..ConversionCheck::default() };

    check.note(check_directory(&config.data_dir));
    if let Some(addr) = addr {
        let members = check.check_members(&config.data_dir.join(ETCD_DIR), snapshot, &addr);
        check.note(members);
    }

    let converted = convert_copy(config, snapshot, scratch).await;
    check.converted = check.note(converted);
    check
}

impl ConversionCheck {
    fn note<T>(&mut self, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|problem| self.problems.push(problem.to_string())).ok()
    }

    /// Checks that the other members would find this one, which advertises `addr`.
    fn check_members(&mut self, member: &Path, snapshot: &Path, addr: &str) -> Result<(), String> {
        let end = log_end(member, EtcdProcess::Running)
            .map_err(|why| format!("etcd's log can't be read: {why}"))?;
        self.warnings.extend(v2_warning(member, &end));

        let etcd_members = members_of(snapshot, &end).map_err(|error| error.to_string())?;
        let own = etcd_members.iter().find(|member| member.id == end.member);
        let Some(known_as) = own.and_then(EtcdMember::addr) else {
            return Err("the snapshot does not list this member; save one of its cluster".into());
        };
        if etcd_members.len() == 1 {
            return Ok(());
        }

        let others =
            etcd_members.iter().filter_map(EtcdMember::addr).filter(|other| *other != known_as);
        self.warnings.push(format!(
            "all members must take part, and reach each other with UDP. Run this check also at {}",
            Vec::from_iter(others).join(", ")
        ));
        if etcd_members.iter().any(|member| member.is_learner) {
            self.warnings.push("any learner becomes a voter".into());
        }

        if known_as != addr {
            return Err(format!(
                "the others know this member at {known_as}, but it advertises {addr}; correct \
                 --initial-advertise-peer-urls"
            ));
        }
        Ok(())
    }
}

/// Checks the permissions, the names of files, and the free space.
fn check_directory(dir: &Path) -> Result<(), RestoreError> {
    let rejected = |why: String| Err(unusable(dir, why));
    let database = dir.join(ETCD_DIR).join(DATABASE);
    let size = File::open(&database).and_then(|file| file.metadata());
    let size = size.map_err(failed(&database, "opening the database of etcd"))?.len();

    if let Err(error) = access(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK) {
        return rejected(format!("this user can't write to it: {error}; run as the user of etcd"));
    }
    if let Some(name) =
        name_in_the_way(dir).or(dir.join(KEPT_ETCD_DIR).exists().then_some(KEPT_ETCD_DIR))
    {
        return rejected(format!("`{name}` is in the way; move it away"));
    }

    let disk = statvfs(dir).map_err(|error| failed(dir, "reading its free space")(error.into()))?;
    let (free, needed) = (disk.f_bavail.saturating_mul(disk.f_frsize), size + SPARE_BYTES);
    if free < needed {
        let [free, needed] = [free, needed].map(|bytes| bytes >> 20);
        return rejected(format!(
            "its disk has {free} MiB free, and a second copy of the data may need {needed} MiB; \
             free some, or run `etcdctl defrag`"
        ));
    }
    Ok(())
}

async fn convert_copy(
    config: Config,
    snapshot: &Path,
    scratch: &Path,
) -> Result<ClusterFromEtcd, RestoreError> {
    let snapshot = EtcdSnapshot::open_in_background(snapshot).await?;

    // This fails if the directory exists, so the cleanup below never removes anything else.
    fs::create_dir(scratch)
        .map_err(failed(scratch, "creating a directory for a trial conversion"))?;
    let converted = match Staging::begin(scratch, StagingPurpose::Convert) {
        Ok(staging) => stage_database(&config, &staging, snapshot, 1).await,
        Err(failure) => Err(failure.into()),
    };

    fs::remove_dir_all(scratch).map_err(failed(scratch, "removing it"))?;
    converted
}
