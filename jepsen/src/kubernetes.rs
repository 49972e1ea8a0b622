//! Runs the pods of a Helm chart as Kubernetes would, without Kubernetes.
//!
//! Only what members can observe is reproduced. Each pod has its own network namespace and gets a
//! new address on every start, which DNS reports after a delay. Claimed volumes outlive pods.
//! Commands, environment, files, users and probes come from the manifests.

mod container;
mod manifests;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

pub use manifests::{Chart, documented, find};
use manifests::{list, text};
use serde_json::Value;
use test_kit::{CommandOutput, LIMIT, Process, Signal, etcdctl, http_request, run, wait_for};

use crate::network::Network;

/// How long DNS keeps returning a pod's old address, or none.
const DNS_DELAY: Duration = Duration::from_secs(1);
/// The time limit of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The namespace of all objects, as a domain.
const DOMAIN: &str = "default.svc";

/// A pod with its own address.
struct Pod {
    /// Its manifest: labels and specification.
    template: Value,
    /// The index of its network namespace.
    network: usize,
    address: String,
    /// The containers that run for as long as the pod does.
    processes: Vec<Process>,
}

/// The pods and volumes of the objects that were applied. Dropping it stops all pods.
pub struct Kubernetes {
    /// The directory for the volumes, the logs and the programs of the images.
    dir: PathBuf,
    pods: BTreeMap<String, Pod>,
    network: Network,
    objects: Vec<Value>,
}

impl Kubernetes {
    /// Creates a cluster without objects. Its images have the program `binary`, or etcdctl. The
    /// process must have called [`network::enter`](crate::network::enter).
    ///
    /// # Errors
    /// The machine lacks support.
    pub fn new(binary: &Path, dir: &Path) -> Result<Self, String> {
        let (network, etcdctl) = (Network::new()?, etcdctl()?);
        let prepare = || {
            fs::create_dir_all(dir.join("volumes"))?;
            // The programs are copied because the containers' users cannot enter the build
            // directory.
            fs::copy(binary, dir.join("raft-kv"))?;
            fs::copy(etcdctl.get_program(), dir.join("etcdctl"))?;
            fs::write(dir.join("hosts"), "")
        };
        prepare().map_err(|error: io::Error| format!("{}: {error}", dir.display()))?;

        let mut mount = Command::new("mount");
        mount.arg("--bind").arg(dir.join("hosts")).arg("/etc/hosts");
        run(&mount, &[])?.success()?;

        let (pods, objects) = (BTreeMap::new(), Vec::new());
        Ok(Self { dir: dir.to_owned(), pods, network, objects })
    }

    /// The names of all pods. The log of a pod is the file `NAME.log`.
    pub fn pods(&self) -> impl Iterator<Item = &String> {
        self.pods.keys()
    }

    /// Returns the directory of an unclaimed volume, which lives only as long as its pod.
    pub fn volume_path(&self, pod: &str, volume: &str) -> PathBuf {
        self.dir.join("volumes").join(format!("{pod}.{volume}"))
    }

    /// Adds an object that is not part of the chart.
    pub fn create(&mut self, object: Value) {
        self.objects.push(object);
    }

    /// Installs or upgrades the chart: runs its hooks, replaces its objects, and waits until the
    /// pods of its StatefulSet are ready.
    ///
    /// # Errors
    /// The chart is invalid, or a pod does not become ready.
    pub fn upgrade(&mut self, chart: &Chart, values: &Value) -> Result<(), String> {
        let rendered = chart.render(values, &self.objects, "")?;
        let is_hook =
            |object: &Value| object["metadata"]["annotations"]["helm.sh/hook"].is_string();
        let (hooks, objects): (Vec<Value>, Vec<Value>) = rendered.into_iter().partition(is_hook);

        for hook in &hooks {
            let name = text(&hook["metadata"]["name"])?;
            self.run_pod(name, &hook["spec"]["template"])?;
            self.stop(&[name.to_owned()])?;
        }

        for object in objects {
            let is_same = |other: &Value| {
                other["kind"] == object["kind"]
                    && other["metadata"]["name"] == object["metadata"]["name"]
            };
            match self.objects.iter().position(is_same) {
                Some(at) if self.objects[at]["immutable"] == true && self.objects[at] != object => {
                    return Err(format!("an immutable object was changed: {object}"));
                }
                Some(at) => self.objects[at] = object,
                None => self.objects.push(object),
            }
        }

        // The chart's only hook removes the members of surplus pods.
        self.reconcile(!hooks.is_empty())
    }

    /// Deletes the StatefulSet and the Deployment with their pods. All volumes stay.
    ///
    /// # Errors
    /// A pod does not stop.
    pub fn delete_workloads(&mut self) -> Result<(), String> {
        let is_workload =
            |object: &Value| object["kind"] == "StatefulSet" || object["kind"] == "Deployment";
        self.objects.retain(|object| !is_workload(object));
        let pods: Vec<String> =
            self.pods.keys().filter(|pod| pod.starts_with("raft-kv-")).cloned().collect();
        self.stop(&pods)
    }

    /// Does what Kubernetes's controllers do after a change. `are_removed` says whether the members
    /// of surplus pods were removed from the cluster.
    fn reconcile(&mut self, are_removed: bool) -> Result<(), String> {
        let set = find(&self.objects, "StatefulSet", None)?.clone();
        let (name, spec) = (text(&set["metadata"]["name"])?, &set["spec"]);
        let replicas = spec["replicas"].as_u64().ok_or("the number of replicas is missing")?;
        let wanted: Vec<String> = (0..replicas).map(|number| format!("{name}-{number}")).collect();
        let number = |pod: &str| pod.strip_prefix(name)?.strip_prefix('-')?.parse::<u64>().ok();
        let is_surplus = |pod: &&String| number(pod).is_some_and(|number| number >= replicas);
        let surplus: Vec<String> = self.pods.keys().filter(is_surplus).cloned().collect();

        if are_removed {
            surplus.iter().try_for_each(|pod| self.restart_removed(pod))?;
        }
        self.stop(&surplus)?;

        let is_missing = |pod: &&String| !self.pods.contains_key(*pod);
        let missing: Vec<String> = wanted.iter().filter(is_missing).cloned().collect();
        self.start(&missing, &spec["template"])?;

        // A rolling update goes from the highest ordinal to the lowest.
        for pod in wanted.iter().rev() {
            if self.pods[pod].template != spec["template"] {
                self.restart(pod)?;
            }
        }

        let is_deployment = |object: &&Value| object["kind"] == "Deployment";
        let deployments: Vec<Value> = self.objects.iter().filter(is_deployment).cloned().collect();
        for deployment in deployments {
            let (name, template) =
                (text(&deployment["metadata"]["name"])?, &deployment["spec"]["template"]);
            if self.pods.get(name).is_none_or(|pod| pod.template != *template) {
                self.stop(&[name.to_owned()])?;
                self.run_pod(name, template)?;
            }
        }
        Ok(())
    }

    /// Restarts a pod of the StatefulSet and waits until it is ready.
    ///
    /// # Errors
    /// It does not become ready.
    pub fn restart(&mut self, pod: &str) -> Result<(), String> {
        self.stop(&[pod.to_owned()])?;
        let template = find(&self.objects, "StatefulSet", None)?["spec"]["template"].clone();
        self.start(&[pod.to_owned()], &template)
    }

    /// Restarts the container of a removed member, as the kubelet does after it exits. The member
    /// must exit again instead of rejoining the cluster.
    fn restart_removed(&mut self, name: &str) -> Result<(), String> {
        let Pod { template, network, .. } = self.pods.get(name).ok_or("there is no such pod")?;
        let spec = &template["spec"];
        let command = self.command(name, spec, &spec["containers"][0], *network)?;
        for process in self.pods.get_mut(name).into_iter().flat_map(|pod| &mut pod.processes) {
            process.wait(LIMIT)?;
            *process = Process::start_in(&self.dir, name, &command)?;
            process.wait(LIMIT)?;
        }
        Ok(())
    }

    /// Restarts a pod of the StatefulSet with an empty volume.
    ///
    /// # Errors
    /// It does not become ready.
    pub fn replace_volume(&mut self, pod: &str) -> Result<(), String> {
        self.stop(&[pod.to_owned()])?;
        self.delete_volume(pod)?;
        self.restart(pod)
    }

    /// Kills all pods of the StatefulSet at the same time, as a power failure does, and starts them
    /// again.
    ///
    /// # Errors
    /// One of them does not become ready.
    pub fn restart_machines(&mut self) -> Result<(), String> {
        let template = find(&self.objects, "StatefulSet", None)?["spec"]["template"].clone();
        let mut members = Vec::new();
        for (name, pod) in self.pods.iter_mut().filter(|(_, pod)| pod.template == template) {
            pod.processes.iter_mut().for_each(Process::kill);
            members.push(name.clone());
        }
        self.stop(&members)?;
        self.start(&members, &template)
    }

    /// Starts pods that run until they are stopped, and waits until they are ready.
    fn start(&mut self, pods: &[String], template: &Value) -> Result<(), String> {
        for pod in pods {
            let (network, address) = self.network.add()?;
            let mut processes = Vec::new();
            for container in list(&template["spec"]["containers"]) {
                let command = self.command(pod, &template["spec"], container, network)?;
                processes.push(Process::start_in(&self.dir, pod, &command)?);
            }
            let template = template.clone();
            self.pods.insert(pod.clone(), Pod { template, network, address, processes });
        }

        if !pods.is_empty() {
            self.update_dns()?;
        }
        pods.iter().try_for_each(|pod| self.await_ready(pod))
    }

    fn await_ready(&mut self, name: &str) -> Result<(), String> {
        let pod = self.pods.get_mut(name).ok_or("there is no such pod")?;
        let container = &pod.template["spec"]["containers"][0];
        let probe = &container["readinessProbe"]["httpGet"];
        let is_port = |port: &&Value| port["name"] == probe["port"];
        let port = list(&container["ports"]).find(is_port).ok_or("the probe's port is missing")?;
        let (addr, path) =
            (format!("{}:{}", pod.address, port["containerPort"]), text(&probe["path"])?);

        wait_for(&format!("{name} is ready"), LIMIT, || {
            pod.processes.iter_mut().try_for_each(Process::check_running)?;
            Ok(is_served(&addr, path).unwrap_or(false).then_some(()))
        })
    }

    /// Stops pods as a deletion does. Their addresses are never reused.
    fn stop(&mut self, names: &[String]) -> Result<(), String> {
        let mut ending: Vec<Pod> = names.iter().filter_map(|name| self.pods.remove(name)).collect();
        for process in ending.iter_mut().flat_map(|pod| &mut pod.processes) {
            // A removed member has already exited.
            let _ = process.signal(Signal::TERM);
        }

        for mut pod in ending {
            pod.processes.iter_mut().try_for_each(|process| process.wait(LIMIT).map(drop))?;
            self.network.delete(pod.network)?;
        }
        Ok(())
    }

    /// Runs a pod until its containers have completed. Its sidecars continue, and so do the
    /// containers of a Deployment.
    ///
    /// # Errors
    /// A container keeps failing.
    pub fn run_pod(&mut self, name: &str, template: &Value) -> Result<(), String> {
        let (network, address) = self.network.add()?;
        let (spec, mut processes) = (&template["spec"], Vec::new());
        let is_deployment = spec["restartPolicy"].is_null();
        let first = list(&spec["initContainers"])
            .map(|container| (container, container["restartPolicy"] == "Always"));

        for (container, continues) in
            first.chain(list(&spec["containers"]).map(|container| (container, is_deployment)))
        {
            let command = self.command(name, spec, container, network)?;
            if continues {
                processes.push(Process::start(&command)?);
                continue;
            }

            let mut last = String::new();
            let completed = wait_for(&format!("{name} has completed"), LIMIT, || {
                let output = run(&command, &[])?;
                last = output.to_string();
                Ok((output.code == Some(0)).then_some(()))
            });
            completed.map_err(|why| format!("{why}; the last attempt was {last}"))?;
        }

        let template = template.clone();
        self.pods.insert(name.to_owned(), Pod { template, network, address, processes });
        Ok(())
    }

    /// Checks that the sidecars of a pod still run.
    ///
    /// # Errors
    /// One of them has exited.
    pub fn check_sidecars(&mut self, pod: &str) -> Result<(), String> {
        let pod = self.pods.get_mut(pod).ok_or("there is no such pod")?;
        pod.processes.iter_mut().try_for_each(Process::check_running)
    }

    /// Runs a `raft-kv` command in a pod of the StatefulSet, as `kubectl exec` does.
    ///
    /// # Errors
    /// It can't be run.
    pub fn exec(&self, pod: &str, args: &[&str]) -> Result<CommandOutput, String> {
        let Pod { template, network, .. } = self.pods.get(pod).ok_or("there is no such pod")?;
        let mut container = template["spec"]["containers"][0].clone();
        container["args"] = args.into();
        run(&self.command(pod, &template["spec"], &container, *network)?, &[])
    }

    /// Gives all pods the names that their Services define.
    fn update_dns(&self) -> Result<(), String> {
        thread::sleep(DNS_DELAY);
        let mut hosts = "127.0.0.1 localhost\n".to_owned();
        for (name, pod) in &self.pods {
            let labels = &pod.template["metadata"]["labels"];
            for service in self.objects.iter().filter(|object| object["kind"] == "Service") {
                let selector =
                    service["spec"]["selector"].as_object().ok_or("a Service has no selector")?;
                if selector.iter().all(|(label, value)| labels[label] == *value) {
                    let domain = format!("{}.{DOMAIN}", text(&service["metadata"]["name"])?);
                    let _ = writeln!(hosts, "{} {domain}", pod.address);
                    if service["spec"]["clusterIP"] == "None" {
                        let _ = writeln!(hosts, "{} {name}.{domain}", pod.address);
                    }
                }
            }
        }
        fs::write(self.dir.join("hosts"), hosts).map_err(|error| format!("hosts: {error}"))
    }
}

/// Whether an HTTP server responds with the status 200.
fn is_served(addr: &str, path: &str) -> io::Result<bool> {
    let stream =
        TcpStream::connect_timeout(&addr.parse().map_err(io::Error::other)?, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    Ok(http_request(stream, &format!("GET {path}")).0 == 200)
}
