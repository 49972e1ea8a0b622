//! The command of a container: its program, arguments, environment, user and files.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::Kubernetes;
use super::manifests::{find, list, text};

impl Kubernetes {
    /// The command that runs a container of a pod in a network namespace.
    pub(super) fn command(
        &self,
        pod: &str,
        spec: &Value,
        container: &Value,
        network: usize,
    ) -> Result<Command, String> {
        let mut volumes = Vec::new();
        for mount in list(&container["volumeMounts"]) {
            let volume = self.volume(pod, spec, text(&mount["name"])?)?;
            volumes.push((text(&mount["mountPath"])?, volume));
        }

        let mut variables: Vec<(&str, String)> = Vec::new();
        for variable in list(&container["env"]) {
            let from = &variable["valueFrom"];
            let value = if from["fieldRef"]["fieldPath"] == "metadata.name" {
                pod.to_owned()
            } else if let Some(name) = from["configMapKeyRef"]["name"].as_str() {
                let map = find(&self.objects, "ConfigMap", Some(name))?;
                text(&map["data"][text(&from["configMapKeyRef"]["key"])?])?.to_owned()
            } else {
                resolve(text(&variable["value"])?, &variables, &volumes)
            };
            variables.push((text(&variable["name"])?, value));
        }

        let id = |name: &str| spec["securityContext"][name].to_string();
        let mut command = self.network.command(network, OsStr::new("setpriv"));
        command.args(["--reuid", &id("runAsUser"), "--regid", &id("runAsGroup"), "--clear-groups"]);
        // Changing the user clears the parent-death signal, so it has to be set again.
        command.args(["--pdeathsig", "KILL", "--"]);

        let mut args = list(&container["command"]).chain(list(&container["args"]));
        let program = if container["command"].is_null() {
            "raft-kv"
        } else {
            args.next().map_or(Ok(""), text)?
        };
        command.arg(self.dir.join(program));
        for word in args {
            command.arg(resolve(text(word)?, &variables, &volumes));
        }

        command.envs(variables);
        Ok(command)
    }

    /// The directory of a volume. A claim without one gets an empty volume.
    fn volume(&self, pod: &str, spec: &Value, name: &str) -> Result<PathBuf, String> {
        let volume = list(&spec["volumes"]).find(|volume| volume["name"] == name);
        let claim = match volume {
            Some(volume) => {
                volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned)
            }
            // The StatefulSet has a template for it.
            None => Some(format!("{name}-{pod}")),
        };

        let dir =
            claim.as_ref().map_or_else(|| self.volume_path(pod, name), |claim| self.claimed(claim));
        let group =
            spec["securityContext"]["fsGroup"].as_u64().and_then(|group| u32::try_from(group).ok());
        let failed = |error: io::Error| format!("{}: {error}", dir.display());

        // A volume belongs to root. With `fsGroup`, the group may write to it.
        let mode = if claim.is_some() { 0o2775 } else { 0o2777 };
        let prepare = || {
            fs::create_dir_all(&dir)?;
            chown(&dir, None, group)?;
            fs::set_permissions(&dir, Permissions::from_mode(mode))
        };
        prepare().map_err(failed)?;

        let Some(secret) = volume.and_then(|volume| volume["secret"]["secretName"].as_str()) else {
            return Ok(dir);
        };
        let secret = find(&self.objects, "Secret", Some(secret))?;
        for (key, value) in secret["data"].as_object().into_iter().flatten() {
            let (file, content) = (dir.join(key), STANDARD.decode(text(value)?));
            let write = || {
                fs::write(&file, content.map_err(io::Error::other)?)?;
                chown(&file, None, group)?;
                fs::set_permissions(
                    &file,
                    Permissions::from_mode(if group.is_some() { 0o440 } else { 0o644 }),
                )
            };
            write().map_err(failed)?;
        }
        Ok(dir)
    }

    /// The directory of a claimed volume.
    fn claimed(&self, claim: &str) -> PathBuf {
        self.dir.join("volumes").join(claim)
    }

    /// Deletes the volume of a member that does not run.
    ///
    /// # Errors
    /// It can't be deleted.
    pub fn delete_volume(&self, pod: &str) -> Result<(), String> {
        let dir = self.claimed(&format!("data-{pod}"));
        fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))
    }
}

/// Expands `$(NAME)` references, and translates the path at which a container sees a volume to the
/// real path.
fn resolve(word: &str, variables: &[(&str, String)], volumes: &[(&str, PathBuf)]) -> String {
    let expand =
        |word: String, (name, value): &(&str, String)| word.replace(&format!("$({name})"), value);
    let word = variables.iter().fold(word.to_owned(), expand);

    let path_at = if word.starts_with("--") { word.find('=').map_or(0, |at| at + 1) } else { 0 };
    let (option, path) = word.split_at(path_at);
    let located = volumes.iter().find_map(|(mount, volume)| {
        let rest =
            path.strip_prefix(mount).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        Some(format!("{option}{}{rest}", volume.display()))
    });
    located.unwrap_or(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_and_paths_are_resolved() {
        let check = |word: &str, expect: &str| {
            let volumes = [("/token", PathBuf::from("/v/t")), ("/data", PathBuf::from("/v/d"))];
            assert_eq!(resolve(word, &[("POD", "p-0".to_owned())], &volumes), expect);
        };
        check("start", "start");
        check("$(POD).domain:1", "p-0.domain:1");
        check("--token-file=/token/token", "--token-file=/v/t/token");
        check("/data", "/v/d");
        check("/database/data", "/database/data");
        check("--name=$(POD)", "--name=p-0");
    }
}
