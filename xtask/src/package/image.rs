//! The container image, which contains the binary and glibc, but no shell or other programs. It is
//! written as an OCI layout in a tar file, together with the manifest that `docker load` needs.
//! Building it requires no container engine.
//!
//! The image has two tags with the same files. The second tag starts in the same way as etcd's
//! image.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::release::{Release, copy, publish};
use crate::architecture::Architecture;
use crate::files::{self, create, write};
use crate::workspace::run;

/// The member's data directory, relative to `/`.
const DATA: &str = "var/lib/raft-kv";
/// The member's user and group. It is numeric so that Kubernetes can verify that it is not root.
const USER: &str = "65532";

/// The program of etcd's image, and its working directory.
const ETCD_PROGRAM: &str = "usr/local/bin/etcd";
const ETCD_DATA: &str = "var/lib/etcd";

/// How the containers of a tag start.
#[derive(Clone, Copy)]
enum Flavor {
    RaftKv,
    Etcd,
}

impl Flavor {
    fn tag(self, release: &Release) -> String {
        match self {
            Self::RaftKv => release.version.to_string(),
            Self::Etcd => format!("{}-etcd", release.version),
        }
    }

    fn settings(self) -> Value {
        match self {
            Self::RaftKv => json!({
                "User": format!("{USER}:{USER}"),
                "Entrypoint": ["/usr/bin/raft-kv"],
                "Cmd": ["start"],
                "Env": ["PATH=/usr/bin", format!("RAFT_KV_DATA_DIR=/{DATA}")],
                "Volumes": { (format!("/{DATA}")): {} },
            }),
            Self::Etcd => json!({
                "User": "0",
                "Cmd": [format!("/{ETCD_PROGRAM}")],
                "Env": ["PATH=/usr/local/bin:/usr/bin"],
                "WorkingDir": format!("/{ETCD_DATA}"),
            }),
        }
    }
}

/// The files in which glibc looks up users, and how to resolve host names.
const SETTINGS: &[(&str, &str)] = &[
    (
        "etc/passwd",
        "root:x:0:0:root:/:/sbin/nologin\nraft-kv:x:65532:65532:raft-kv:/var/lib/raft-kv:/sbin/nologin\n",
    ),
    ("etc/group", "root:x:0:\nraft-kv:x:65532:\n"),
    ("etc/nsswitch.conf", "hosts: files dns\n"),
];

/// Builds the image. Returns the name of its file.
pub fn image(
    release: &Release,
    contents: &Path,
    scratch: &Path,
    out: &Path,
) -> Result<String, String> {
    let root = scratch.join("root");
    fill(&root, contents, release.architecture)?;
    let layer = pack(release, &root, scratch)?;

    let name = format!("raft-kv-{}-image-{}.tar", release.version, release.architecture.name());
    let layout = scratch.join("image");
    write_layout(release, &layer, &layout)?;

    let mut tar = release.tar("--create", &out.join(&name), &layout);
    tar.args(["--owner=0", "--group=0", "blobs", "index.json", "manifest.json", "oci-layout"]);
    run(&mut tar)?;
    Ok(name)
}

/// Creates the image's file system in `root`.
fn fill(root: &Path, contents: &Path, architecture: Architecture) -> Result<(), String> {
    copy(&contents.join("raft-kv"), &root.join("usr/bin/raft-kv"))?;
    create(&root.join("usr/local/bin"))?;
    symlink("../../bin/raft-kv", root.join(ETCD_PROGRAM))
        .map_err(|error| format!("{ETCD_PROGRAM}: {error}"))?;

    for license in ["LICENSE", "THIRD-PARTY-LICENSES"] {
        copy(&contents.join(license), &root.join("usr/share/doc/raft-kv").join(license))?;
    }

    add_glibc(root, architecture)?;

    for (path, text) in SETTINGS {
        write(&root.join(path), text)?;
    }
    for dir in [DATA, ETCD_DATA, "var/etcd"] {
        create(&root.join(dir))?;
    }
    publish(root)
}

/// Copies the compiler's glibc into the image. The binary needs no other libraries.
fn add_glibc(root: &Path, architecture: Architecture) -> Result<(), String> {
    let libraries = root.join("lib").join(architecture.gnu_target());
    let loader = root.join(architecture.loader());
    for path in [loader, libraries.join("libc.so.6"), libraries.join("libm.so.6")] {
        let name = path.file_name().unwrap_or_default().display();
        let source = run(architecture.tool("gcc").arg(format!("-print-file-name={name}")))?;
        copy(Path::new(&source), &path)?;
    }

    // Vulnerability scanners need to find out the distribution and its installed packages.
    let package = match architecture.is_host() {
        true => "libc6".to_owned(),
        false => format!("libc6-{}-cross", architecture.name()),
    };
    for file in [&format!("usr/share/doc/{package}/copyright"), "etc/os-release"] {
        copy(&Path::new("/").join(file), &root.join(file))?;
    }

    let packages = root.join("var/lib/dpkg/status.d");
    create(&packages)?;
    let status = run(Command::new("dpkg-query").args(["--status", &package]))?;
    write(&packages.join(package), &(status + "\n"))
}

/// Packs the file system into a layer, in which only the data directory belongs to the member.
fn pack(release: &Release, root: &Path, scratch: &Path) -> Result<PathBuf, String> {
    let layer = scratch.join("layer.tar");
    let mut system = release.tar("--create", &layer, root);
    run(system.args(["--owner=0", "--group=0"]).arg(format!("--exclude=./{DATA}")).arg("."))?;

    let mut data = release.tar("--append", &layer, root);
    data.args([format!("--owner={USER}"), format!("--group={USER}")]);
    run(data.arg("--mode=0700").arg(format!("./{DATA}")))?;
    Ok(layer)
}

/// Writes the layer and the documents that describe it.
fn write_layout(release: &Release, layer: &Path, layout: &Path) -> Result<(), String> {
    let blobs = layout.join("blobs/sha256");
    create(&blobs)?;
    let document = layout.join("document");
    let add_document = |kind: &str, value: &Value| {
        write(&document, &value.to_string())?;
        add(&document, kind, &blobs)
    };

    let unpacked = digest(layer)?;
    run(Command::new("gzip").arg("--no-name").arg(format!("-{}", release.level)).arg(layer))?;
    let layer = add(&layer.with_extension("tar.gz"), "layer.v1.tar+gzip", &blobs)?;
    let path = |part: &Value| {
        format!("blobs/{}", part["digest"].as_str().unwrap_or_default().replace(':', "/"))
    };

    let (mut manifests, mut for_docker) = (Vec::new(), Vec::new());
    for flavor in [Flavor::RaftKv, Flavor::Etcd] {
        let config = add_document("config.v1+json", &config(release, flavor, &unpacked)?)?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": media_type("manifest.v1+json"),
            "config": config,
            "layers": [layer],
        });
        let mut manifest = add_document("manifest.v1+json", &manifest)?;

        // The `localhost` prefix stops container engines from trying to download the image.
        let tag = flavor.tag(release);
        let name = format!("localhost/raft-kv:{tag}");
        manifest["platform"] =
            json!({ "os": "linux", "architecture": release.architecture.name() });
        manifest["annotations"] =
            json!({ "io.containerd.image.name": name, "org.opencontainers.image.ref.name": tag });
        manifests.push(manifest);
        for_docker
            .push(json!({ "Config": path(&config), "RepoTags": [name], "Layers": [path(&layer)] }));
    }

    let index = json!({
        "schemaVersion": 2,
        "mediaType": media_type("index.v1+json"),
        "manifests": manifests,
    });

    write(&layout.join("oci-layout"), &json!({ "imageLayoutVersion": "1.0.0" }).to_string())?;
    write(&layout.join("index.json"), &index.to_string())?;
    write(&layout.join("manifest.json"), &json!(for_docker).to_string())
}

/// Returns the image configuration, which determines how its containers run.
fn config(release: &Release, flavor: Flavor, unpacked: &str) -> Result<Value, String> {
    let time = format!("--date=@{}", release.time);
    let created = run(Command::new("date").args(["--utc", &time, "+%Y-%m-%dT%H:%M:%SZ"]))?;

    let mut settings = flavor.settings();
    settings["ExposedPorts"] = json!({ "2379/tcp": {}, "2380/udp": {}, "2381/tcp": {} });
    settings["Labels"] = json!({
        "org.opencontainers.image.title": "raft-kv",
        "org.opencontainers.image.description": "Replicated key-value store, compatible with etcd",
        "org.opencontainers.image.version": release.version,
        "org.opencontainers.image.revision": release.commit,
        "org.opencontainers.image.licenses": "Apache-2.0",
    });
    Ok(json!({
        "created": created,
        "os": "linux",
        "architecture": release.architecture.name(),
        "config": settings,
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{unpacked}")] },
        "history": [{ "created": created, "created_by": "cargo xtask package" }],
    }))
}

/// Moves a file into the blob store, and returns its OCI descriptor.
fn add(file: &Path, kind: &str, blobs: &Path) -> Result<Value, String> {
    let digest = digest(file)?;
    let size = fs::metadata(file).map_err(files::at(file))?.len();
    fs::rename(file, blobs.join(&digest)).map_err(files::at(file))?;
    Ok(json!({ "mediaType": media_type(kind), "digest": format!("sha256:{digest}"), "size": size }))
}

fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

fn digest(file: &Path) -> Result<String, String> {
    let line = run(Command::new("sha256sum").arg(file))?;
    Ok(line.split(' ').next().unwrap_or_default().to_owned())
}
