//! Tests the packages. The `.deb` and the `.rpm` are installed in throwaway copies of this system,
//! where their service is run as systemd would run it. The container image is run with containerd.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use test_kit::{LIMIT, Process, free_addr, wait_for};

use super::{build, checksums_file};
use crate::architecture::Architecture;
use crate::builds;
use crate::files::{self, create};
use crate::workspace::{Workspace, run};

/// A script that moves its process into a copy-on-write overlay of the root file system. Changes
/// stay in memory, and disappear when the last process in the overlay exits.
///
/// `$1` is an empty directory for the overlay, and `$2` is mounted inside it as `/mnt`.
const COPY_SYSTEM: &str = r#"
set -e
mount -t tmpfs none "$1"
mkdir "$1/changes" "$1/work" "$1/root"
mount -t overlay none -o "lowerdir=/,upperdir=$1/changes,workdir=$1/work" "$1/root"
mount -t proc none "$1/root/proc"
mount --rbind /dev "$1/root/dev"
mount --bind "$2" "$1/root/mnt"
exec chroot "$1/root" sh -c 'echo ready >&2; exec sleep infinity'
"#;

/// For each package type, the commands that install, upgrade and remove the package in
/// `/mnt/packages`.
///
/// The upgrade of the `.deb` adds a setting to the configuration file, and must succeed without
/// prompting. Removing a package must keep the data and the configuration.
const PACKAGES: &[(&str, &str, &str, &str)] = &[
    (
        ".deb",
        "dpkg --no-triggers --install /mnt/packages/*.deb",
        "dpkg-deb --raw-extract /mnt/packages/*.deb /mnt/next &&
         grep --recursive --files-with-matches '^#etcd-addr' /mnt/next |
             xargs sed --in-place '$a #new-setting = 1' &&
         dpkg-deb -Znone --build /mnt/next /mnt/next.deb &&
         dpkg --no-triggers --no-force-confold --install /mnt/next.deb",
        "touch /etc/raft-kv/token && dpkg --no-triggers --remove raft-kv &&
         test -s /etc/raft-kv/raft-kv.toml && dpkg --no-triggers --purge raft-kv && test ! -e /etc/raft-kv",
    ),
    (
        ".rpm",
        "rpm --install --nodeps /mnt/packages/*.rpm",
        "rpm --upgrade --replacepkgs --nodeps /mnt/packages/*.rpm",
        "rpm --erase raft-kv && test -s /etc/raft-kv/raft-kv.toml",
    ),
];

/// Builds the packages of the unoptimized program, and tests them.
pub fn check(workspace: &Workspace) -> Result<(), String> {
    let scratch = workspace.target.join(format!("package-test-{}", std::process::id()));
    let packages = scratch.join("packages");
    let unoptimized =
        |workspace: &Workspace| builds::shipped(workspace, builds::Integrations::With);
    let tested = build(workspace, unoptimized, 1, &packages)
        .and_then(|names| check_packages(&names, &scratch, workspace.architecture));
    tested.and(files::remove(&scratch))
}

/// Builds the packages of the unoptimized program for another architecture. They cannot be installed
/// here, so this unpacks them and runs each package's binary in the emulator.
pub fn check_cross_compiled(workspace: &Workspace) -> Result<(), String> {
    let scratch = workspace.target.join(format!("package-test-{}", std::process::id()));
    let tested = build(workspace, builds::unoptimized_release, 1, &scratch).and_then(|_| {
        let architecture = workspace.architecture;
        let mut script = Command::new("bash");
        script.args(["-c", include_str!("cross_compiled.sh"), "cross_compiled.sh"]);
        run(script.args([architecture.name(), architecture.cpu()]).current_dir(&scratch))
    });
    tested.and(files::remove(&scratch))
}

fn check_packages(
    names: &[String],
    scratch: &Path,
    architecture: Architecture,
) -> Result<(), String> {
    let packages = scratch.join("packages");
    let path =
        |end: &str| names.iter().find(|name| name.ends_with(end)).map(|name| packages.join(name));

    let checksums = checksums_file(architecture);
    run(Command::new("sha256sum").current_dir(&packages).args(["--check", &checksums]))?;
    check_archive(&path(".tar.gz").ok_or("there is no archive")?, scratch)?;

    for (kind, install, upgrade, remove) in PACKAGES {
        eprintln!("-- {kind}");
        check_package(scratch, install, upgrade, remove)
            .map_err(|error| format!("{kind}: {error}"))?;
    }

    eprintln!("-- container image");
    check_image(&path(".tar").ok_or("there is no image")?, scratch)
}

/// Unpacks the archive, and checks the binary and the files that it has generated.
fn check_archive(archive: &Path, scratch: &Path) -> Result<(), String> {
    unpack(archive, scratch)?;
    let name = archive.file_name().unwrap_or_default().to_string_lossy();
    let contents = scratch.join(name.trim_end_matches(".tar.gz"));

    builds::reject_test_hooks(&contents.join("raft-kv"))?;
    run(Command::new("bash").arg("-n").arg(contents.join("completions/raft-kv.bash")))?;
    run(Command::new("test").arg("-s").arg(contents.join("man/raft-kv-put.1"))).map(drop)
}

/// Installs a package in a copy of this system, and runs its service there.
fn check_package(scratch: &Path, install: &str, upgrade: &str, remove: &str) -> Result<(), String> {
    let root = scratch.join("system");
    create(&root)?;
    let mut copy = Command::new("unshare");
    copy.args(["--mount", "sh", "-c", COPY_SYSTEM, "sh"]).arg(&root).arg(scratch);
    let mut holder = Process::start(&copy)?;
    holder.next_message("ready")?;
    let system = System { holder };

    system.shell(install)?;
    run_service(&system, scratch)?;

    system.shell(upgrade)?;
    system.shell("grep '^listen-addr' /etc/raft-kv/raft-kv.toml")?;

    system.shell(remove)?;
    system.shell("test -e /var/lib/raft-kv/node").map(drop)
}

/// A copy of this system.
struct System {
    /// The process that keeps the copy's mount namespace alive.
    holder: Process,
}

impl System {
    /// A command that runs in the copy.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--mount", "--root", "--wd"])
            .arg(format!("--target={}", self.holder.id()))
            .args(args);
        command
    }

    fn shell(&self, script: &str) -> Result<String, String> {
        succeed(&self.command(&["sh", "-c", script]))
    }
}

/// Runs the installed unit's service as systemd would, uses it, and stops it.
fn run_service(system: &System, scratch: &Path) -> Result<(), String> {
    let unit = system.shell("cat /usr/lib/systemd/system/raft-kv.service")?;
    let setting = |name: &str| {
        let value = unit.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.ok_or_else(|| format!("the unit does not set {name}"))
    };
    let (user, dir) = (setting("User")?, setting("StateDirectory")?);
    system.shell(&format!("install --directory --owner={user} --mode=0700 /var/lib/{dir}"))?;

    let (addr, etcd_addr) = (free_addr()?, free_addr()?);
    system.shell(&format!(
        "printf 'listen-addr = \"{addr}\"\\n\
         etcd-addr = \"{etcd_addr}\"\\n\
         ' >> /etc/raft-kv/raft-kv.toml"
    ))?;

    let path = scratch.join("notify");
    let notify = UnixDatagram::bind(&path).and_then(|socket| {
        fs::set_permissions(&path, Permissions::from_mode(0o777))?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    });
    let notify = notify.map_err(files::at(&path))?;

    // The kernel clears the parent-death signal when the user changes, so it is set again.
    let mut args = vec!["setpriv", "--reuid", user, "--regid", user, "--clear-groups"];
    args.extend(["setpriv", "--pdeathsig", "KILL"]);
    args.extend(setting("ExecStart")?.split_whitespace());
    let mut command = system.command(&args);
    let mut member = Process::start(command.env("NOTIFY_SOCKET", "/mnt/notify"))?;

    wait_for("READY=1", LIMIT, || {
        let ready = is_reported(&notify, "READY=1");
        member.check_running()?;
        Ok(ready.then_some(()))
    })?;

    system.shell("raft-kv put greeting hello && raft-kv get greeting | grep hello")?;
    system.shell("setpriv --reuid 65534 --clear-groups raft-kv status 2>&1 | grep 'use `sudo`'")?;

    member.stop()?.success()?;
    system.shell("raft-kv config check | grep /etc/raft-kv/raft-kv.toml")?;
    system.shell("timeout 20 raft-kv start 2>&1 | grep 'sudo -u raft-kv'")?;

    if !is_reported(&notify, "STOPPING=1") {
        return Err("the member did not report that it was stopping".to_owned());
    }
    fs::remove_file(&path).map_err(files::at(&path))
}

/// Returns whether any queued notification for the service manager contains `state`.
fn is_reported(notify: &UnixDatagram, state: &str) -> bool {
    let mut message = [0; 256];
    while let Ok(length) = notify.recv(&mut message) {
        if String::from_utf8_lossy(&message[..length]).lines().any(|line| line == state) {
            return true;
        }
    }
    false
}

/// Runs containers of the image.
fn check_image(image: &Path, scratch: &Path) -> Result<(), String> {
    let dir = scratch.join("containers");
    create(&dir)?;
    let mut script = Command::new("unshare");
    script.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    script.args(["bash", "-c", include_str!("containers.sh"), "containers.sh"]);

    let containers = Process::start(script.arg(image).arg(dir))?;
    containers.finish_within(10 * LIMIT)?.success()?;
    Ok(())
}

fn succeed(command: &Command) -> Result<String, String> {
    Ok(test_kit::run(command, &[])?.success()?)
}

fn unpack(archive: &Path, dir: &Path) -> Result<(), String> {
    let mut tar = Command::new("tar");
    run(tar.arg("--extract").arg("--file").arg(archive).arg("--directory").arg(dir)).map(drop)
}
