//! Builds RocksDB from the sources in the crate `librocksdb-sys`, so that the crate can link the
//! library instead of compiling it.
//!
//! This is a unity build, which compiles the source files in large groups. It takes a fraction of
//! the crate's own build time, most of which is spent on parsing the same headers again and again.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;
use std::{fs, thread};

use crate::architecture::Architecture;
use crate::files;
use crate::workspace::{Optimize, Workspace, run};

/// The most memory that the compiler needs for a group, in KiB.
const GROUP_KIB: usize = 2 * 1024 * 1024;
/// The minimum number of groups.
const MIN_GROUPS: usize = 4;
/// The number of groups in a fully optimized build. The grouping affects inlining, so it must be
/// the same on every machine.
const MAX_GROUPS: usize = 25;

/// The parts of RocksDB's `utilities` directory that we need. The other parts would take a fifth of
/// the compile time, only to be dropped by the linker. If the linker reports an undefined symbol,
/// add the part that defines it here.
const UTILITIES: &[&str] = &[
    "checkpoint",
    "compaction_filters",
    "convenience",
    "copy_engine",
    "counted_fs",
    "env_timed",
    "merge_operators",
    "object_registry",
    "options",
    "table_properties_collectors",
    "trace/",
    "transactions/snapshot_checker",
    // With `-O3`, GCC 16 keeps a call from the snapshot checker into this part.
    "transactions/write_prepared_txn_db",
    "trie_index",
    "ttl",
    "types_util",
    "wal_filter",
    "write_batch_with_index",
];

/// The definitions and options that the build script of `librocksdb-sys` uses on Linux.
const OPTIONS: &[&str] = &[
    "-std=c++20",
    "-fPIC",
    "-ffunction-sections",
    "-fdata-sections",
    "-w",
    "-include",
    "cstdint",
    "-DNDEBUG",
    "-DZSTD",
    "-DHAVE_ALIGNED_NEW",
    "-DHAVE_UINT128_EXTENSION",
    "-DOS_LINUX",
    "-DROCKSDB_PLATFORM_POSIX",
    "-DROCKSDB_LIB_IO_POSIX",
    "-DROCKSDB_SCHED_GETCPU_PRESENT",
    "-DROCKSDB_AUXV_GETAUXVAL_PRESENT",
    "-DROCKSDB_FALLOCATE_PRESENT",
    "-DROCKSDB_RANGESYNC_PRESENT",
];

/// Builds the library, unless it is already cached or the user has provided one.
pub fn ensure(workspace: &Workspace, optimize: Optimize) -> Result<(), String> {
    if let Some(given) = workspace.given_rocksdb() {
        return check_given(&given);
    }

    let dir = workspace.rocksdb(optimize);
    if !dir.join("librocksdb.a").exists() {
        build(workspace, &dir, optimize)?;
    }
    link_runtime_statically(&dir, workspace.architecture)
}

fn check_given(dir: &Path) -> Result<(), String> {
    if ["librocksdb.a", "librocksdb.so"].iter().any(|name| dir.join(name).exists()) {
        return Ok(());
    }
    Err(format!(
        "ROCKSDB_LIB_DIR is {}, which has neither librocksdb.a nor librocksdb.so; correct it, or \
         unset it to build RocksDB",
        dir.display()
    ))
}

/// Makes the linker prefer the static C++ library and unwinder. The shared versions may be older or
/// missing on the machine that runs the program.
fn link_runtime_statically(dir: &Path, architecture: Architecture) -> Result<(), String> {
    let library = run(architecture.tool("g++").arg("-print-file-name=libstdc++.a"))?;
    if !Path::new(&library).is_absolute() {
        // This system has no static version.
        return Ok(());
    }

    let source = include_str!("old_glibc.c");
    let archive = dir.join("libold_glibc.a");
    if fs::read_to_string(dir.join("old_glibc.c")).ok().as_deref() != Some(source)
        || !archive.exists()
    {
        // Remove the old archive first, so that it is not mistaken for the new one if the compiler
        // fails.
        if archive.exists() {
            fs::remove_file(&archive).map_err(files::at(&archive))?;
        }
        files::write(&dir.join("old_glibc.c"), source)?;
        run(architecture.tool("gcc").current_dir(dir).args(["-O2", "-fPIC", "-c", "old_glibc.c"]))?;
        run(architecture.tool("ar").current_dir(dir).args([
            "crs",
            "libold_glibc.a",
            "old_glibc.o",
        ]))?;
    }

    // These files are linker scripts, which the linker accepts in place of a library.
    let texts = [
        ("libstdc++.a", format!("GROUP ( {library} -lold_glibc )\n")),
        ("libgcc_s.a", "GROUP ( -lgcc_eh -lgcc -lold_glibc )\n".into()),
    ];
    for (name, text) in texts {
        let path = dir.join(name);
        if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            files::write(&path, &text)?;
        }
    }
    Ok(())
}

fn build(workspace: &Workspace, dir: &Path, optimize: Optimize) -> Result<(), String> {
    eprintln!("building RocksDB ({}); this happens once", optimize.flag());
    let started = Instant::now();

    let sources = Sources::find(workspace)?;
    let scratch = workspace.cache.join("rocksdb").join(format!("building-{}", std::process::id()));
    files::create(&scratch)?;

    let built = sources.compile(&scratch, optimize).and_then(|()| {
        // A concurrent build may have finished first, in which case its library is used.
        fs::rename(&scratch, dir).or_else(|error| {
            if dir.exists() { Ok(()) } else { Err(format!("{}: {error}", dir.display())) }
        })
    });
    files::remove(&scratch)?;
    built?;

    eprintln!("built RocksDB in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// The source trees of the two crates that the library is made from, and the architecture that they
/// are compiled for.
struct Sources {
    architecture: Architecture,
    rocksdb: PathBuf,
    zstd: PathBuf,
}

impl Sources {
    /// Asks cargo, which downloads the crates if necessary.
    fn find(workspace: &Workspace) -> Result<Self, String> {
        let packages = workspace.packages()?;
        let source = |name: &str| {
            let package = packages.iter().find(|package| package["name"] == name);
            let manifest = package.and_then(|package| package["manifest_path"].as_str());
            let dir = manifest.and_then(|manifest| Path::new(manifest).parent());
            dir.map(Path::to_owned).ok_or(format!("cargo metadata does not list the crate {name}"))
        };
        Ok(Self {
            architecture: workspace.architecture,
            rocksdb: source("librocksdb-sys")?,
            zstd: source("zstd-sys")?,
        })
    }

    fn compile(&self, scratch: &Path, optimize: Optimize) -> Result<(), String> {
        let cores = usable_cores();
        let count = match optimize {
            Optimize::Little => cores.clamp(MIN_GROUPS, MAX_GROUPS),
            Optimize::Fully => MAX_GROUPS,
        };
        let groups = groups(&files::read(&self.rocksdb.join("rocksdb_lib_sources.txt"))?, count);
        for (number, group) in groups.iter().enumerate() {
            files::write(&scratch.join(format!("{number}.cc")), group)?;
        }

        let waiting = Mutex::new(0..groups.len());
        let next = || waiting.lock().ok()?.next();
        let compile = |at| {
            eprintln!("   Compiling RocksDB, part {} of {}", at + 1, groups.len());
            self.compile_group(scratch, at, optimize)
        };
        let worker = || std::iter::from_fn(next).try_for_each(compile);
        thread::scope(|scope| {
            let workers: Vec<_> = (0..cores).map(|_| scope.spawn(worker)).collect();
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().expect("a compile thread does not panic"))
        })?;

        let objects = (0..groups.len()).map(|number| format!("{number}.o"));
        let mut archiver = self.architecture.tool("ar");
        run(archiver.current_dir(scratch).args(["crs", "librocksdb.a"]).args(objects))?;
        let built =
            (0..groups.len()).flat_map(|number| [format!("{number}.cc"), format!("{number}.o")]);
        built
            .map(|name| scratch.join(name))
            .try_for_each(|path| fs::remove_file(&path).map_err(files::at(&path)))
    }

    fn compile_group(
        &self,
        scratch: &Path,
        number: usize,
        optimize: Optimize,
    ) -> Result<(), String> {
        let mut compiler = self.architecture.tool("g++");
        compiler.current_dir(scratch).args(OPTIONS).arg(optimize.flag());

        // RocksDB's checksums are slow without these instructions. `.cargo/config.toml` enables the
        // same ones for a build without xtask.
        match self.architecture {
            Architecture::Amd64 => compiler.args(["-msse4.2", "-mpclmul"]),
            // RocksDB uses them only if it finds at run time that the CPU has them.
            Architecture::Arm64 => compiler.arg("-march=armv8-a+crc+crypto"),
        };

        for dir in [".", "rocksdb/include", "rocksdb"] {
            compiler.arg("-I").arg(self.rocksdb.join(dir));
        }
        compiler.arg("-I").arg(self.zstd.join("zstd/lib"));
        run(compiler.arg("-c").arg(format!("{number}.cc")).arg("-o").arg(format!("{number}.o")))
            .map(drop)
    }
}

/// Returns how many compilers can run in parallel, given this machine's cores and free memory.
fn usable_cores() -> usize {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let available = memory.split_whitespace().skip_while(|word| *word != "MemAvailable:").nth(1);
    available
        .and_then(|kib| kib.parse::<usize>().ok())
        .map_or(cores, |kib| (kib / GROUP_KIB).clamp(1, cores))
}

/// Returns the text of up to `count` source files that together include all needed files in `list`,
/// plus one more source file for RocksDB's version.
fn groups(list: &str, count: usize) -> Vec<String> {
    let needed = |file: &&str| match file.strip_prefix("utilities/") {
        Some(utility) => UTILITIES.iter().any(|part| utility.starts_with(part)),
        None => !["util/build_version.cc", "tools/dump/db_dump_tool.cc"].contains(file),
    };

    let files: Vec<&str> = list.split_whitespace().filter(needed).collect();
    let include = |file: &&str| format!("#include \"rocksdb/{file}\"\n");
    let mut groups: Vec<String> = files
        .chunks(files.len().div_ceil(count).max(1))
        .map(|group| group.iter().map(include).collect())
        .collect();
    groups.push("#include \"build_version.cc\"\n".to_owned());
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_source_file_that_is_needed_is_in_one_group() {
        let list: String = (0..25).map(|number| format!("db/{number}.cc\n")).collect();
        let unused = "util/build_version.cc\nutilities/cassandra/format.cc\n";
        let groups = groups(&(list + unused), 3);
        assert_eq!(
            groups.iter().map(|group| group.lines().count()).collect::<Vec<_>>(),
            [9, 9, 7, 1]
        );
        assert!(groups[3].contains("\"build_version.cc\""));
    }

    #[test]
    fn a_given_directory_must_have_the_library() {
        let library_dir = tempfile::tempdir().unwrap();
        assert!(check_given(library_dir.path()).unwrap_err().contains("ROCKSDB_LIB_DIR"));
        fs::write(library_dir.path().join("librocksdb.so"), "").unwrap();
        assert_eq!(check_given(library_dir.path()), Ok(()));
    }
}
