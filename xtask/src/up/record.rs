//! The file in which `up` records the members and their processes. `down` relies on this file
//! alone, and never removes a directory that does not contain it.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::identity::Identity;
use crate::files;

const FILE: &str = "cluster.json";
const MAKER: &str = "cargo xtask up";

/// One member in the record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberRecord {
    /// The node ID, as the server prints it; empty until the member has served once.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The address for peers.
    pub addr: String,
    /// The URL for `--endpoints`.
    pub url: String,
    /// The URL for etcd clients.
    pub etcd_url: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its process, if one was started.
    pub process: Option<Identity>,
}

/// The record of a cluster on this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// The members in the order in which they were created.
    pub members: Vec<MemberRecord>,
}

impl Record {
    /// Reads the record in `dir`; `None` if the directory is empty or absent.
    pub fn read(dir: &Path) -> Result<Option<Self>, String> {
        let path = dir.join(FILE);
        if !path.try_exists().map_err(files::at(&path))? {
            return match fs::read_dir(dir).map(|mut entries| entries.next().is_none()) {
                Ok(false) => {
                    Err(format!("{} is not empty and was not created by `{MAKER}`", dir.display()))
                }
                _ => Ok(None),
            };
        }

        let foreign = || format!("{} is not a record written by `{MAKER}`", path.display());
        Self::parse(&files::read(&path)?).map(Some).ok_or_else(foreign)
    }

    fn parse(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(text).ok()?;
        if value["made_by"] != MAKER {
            return None;
        }
        let members =
            value["members"].as_array()?.iter().map(MemberRecord::parse).collect::<Option<_>>()?;
        Some(Self { members })
    }

    /// Writes the record into `dir`, atomically.
    pub fn write(&self, dir: &Path) -> Result<(), String> {
        let members: Vec<Value> = self.members.iter().map(MemberRecord::value).collect();
        let text = format!("{:#}\n", json!({ "made_by": MAKER, "members": members }));
        let (new, path) = (dir.join("cluster.json.new"), dir.join(FILE));
        fs::write(&new, text).and_then(|()| fs::rename(&new, &path)).map_err(files::at(&path))
    }

    /// All recorded processes.
    pub fn processes(&self) -> Vec<Identity> {
        self.members.iter().filter_map(|member| member.process).collect()
    }
}

impl MemberRecord {
    fn parse(value: &Value) -> Option<Self> {
        let word = |name: &str| value[name].as_str().map(str::to_owned);
        let process = match &value["pid"] {
            Value::Null => None,
            pid => {
                let pid = u32::try_from(pid.as_u64()?).ok()?;
                Some(Identity { pid, start: value["start_time"].as_u64()? })
            }
        };
        Some(Self {
            id: word("id")?,
            name: word("name")?,
            addr: word("peer_addr")?,
            url: word("client_url")?,
            etcd_url: word("etcd_url")?,
            data_dir: word("data_dir")?.into(),
            process,
        })
    }

    /// The member as JSON, for scripts and for the record.
    pub fn value(&self) -> Value {
        json!({
            "id": self.id,
            "name": self.name,
            "pid": self.process.map(|process| process.pid),
            "start_time": self.process.map(|process| process.start),
            "client_url": self.url,
            "etcd_url": self.etcd_url,
            "peer_addr": self.addr,
            "data_dir": self.data_dir,
        })
    }
}

/// Removes a directory that `up` created, if none of its processes is running. Other directories
/// are never removed.
pub fn wipe(dir: &Path) -> Result<(), String> {
    if let Some(record) = Record::read(dir)? {
        if let Some(process) = record.processes().iter().find(|process| process.is_running()) {
            return Err(format!(
                "{}: process {} is still running there",
                dir.display(),
                process.pid
            ));
        }
        files::remove(dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Record {
        let member = |name: &str, process| MemberRecord {
            id: "0a".to_owned(),
            name: name.to_owned(),
            addr: "127.0.0.1:1".to_owned(),
            url: "https://127.0.0.1:1".to_owned(),
            etcd_url: "https://127.0.0.1:2".to_owned(),
            data_dir: PathBuf::from("d").join(name),
            process,
        };
        Record {
            members: vec![member("n1", Some(Identity { pid: 7, start: 8 })), member("n2", None)],
        }
    }

    #[test]
    fn records_survive_a_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Record::read(dir.path()), Ok(None));
        sample().write(dir.path()).unwrap();
        assert_eq!(Record::read(dir.path()), Ok(Some(sample())));
        assert_eq!(sample().processes(), [Identity { pid: 7, start: 8 }]);
    }

    #[test]
    fn only_directories_created_by_up_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let check = |name: &str, content: &str, part: &str| {
            let dir = dir.path().join(name);
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join(FILE), content).unwrap();
            assert!(wipe(&dir).unwrap_err().contains(part), "{name}");
            assert!(dir.join(FILE).exists(), "{name}");
        };
        check("foreign", "{\"made_by\": \"someone\", \"members\": []}", "not a record");
        check("broken", "{", "not a record");
        let me = Identity::of(std::process::id()).unwrap();
        let mut running = sample();
        running.members[1].process = Some(me);
        let members: Vec<_> = running.members.iter().map(MemberRecord::value).collect();
        let text = json!({ "made_by": MAKER, "members": members }).to_string();
        check("running", &text, "still running");

        let ours = dir.path().join("ours");
        fs::create_dir(&ours).unwrap();
        Record::default().write(&ours).unwrap();
        wipe(&ours).unwrap();
        assert!(!ours.exists());
    }
}
