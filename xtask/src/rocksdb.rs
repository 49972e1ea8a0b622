//! Builds RocksDB from the sources in the crate `librocksdb-sys`, which then links the library
//! instead of compiling it. Compiling the source files in large groups takes a fraction of the time
//! that the crate itself needs, because most of it goes into the headers that they share.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Instant;
use std::{fs, thread};

use crate::files;
use crate::workspace::{Optimize, Workspace, run};

/// The most memory that the compiler needs for a group, in KiB.
const GROUP_KIB: usize = 2 * 1024 * 1024;
/// The least number of groups.
const MIN_GROUPS: usize = 4;
/// The number of groups with full optimization. It decides what is inlined, so it is the same on
/// every machine.
const MAX_GROUPS: usize = 25;

/// The parts of RocksDB's directory `utilities` that a database refers to. The others, a fifth of
/// the compile time, are only used by functions that nothing here calls and the linker drops. If it
/// reports an undefined symbol, the part is missing here.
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

/// Builds the library, unless the cache has it or the user has given one.
pub fn ensure(workspace: &Workspace, optimize: Optimize) -> Result<(), String> {
    if let Some(given) = workspace.given_rocksdb() {
        return check_given(&given);
    }
    let directory = workspace.rocksdb(optimize);
    if !directory.join("librocksdb.a").exists() {
        build(workspace, &directory, optimize)?;
    }
    link_runtime_statically(&directory)
}

fn check_given(directory: &Path) -> Result<(), String> {
    if ["librocksdb.a", "librocksdb.so"].iter().any(|name| directory.join(name).exists()) {
        return Ok(());
    }
    Err(format!(
        "ROCKSDB_LIB_DIR is {}, which has neither librocksdb.a nor librocksdb.so; correct it, or \
         unset it to build RocksDB",
        directory.display()
    ))
}

/// Makes the linker find the static versions of the C++ library and of the unwinder before the
/// shared ones, which may be older or missing on the machine that runs the program.
fn link_runtime_statically(directory: &Path) -> Result<(), String> {
    let library = run(Command::new("g++").arg("-print-file-name=libstdc++.a"))?;
    if !Path::new(&library).is_absolute() {
        // This system has no static version.
        return Ok(());
    }
    let source = include_str!("old_glibc.c");
    let archive = directory.join("libold_glibc.a");
    if fs::read_to_string(directory.join("old_glibc.c")).ok().as_deref() != Some(source)
        || !archive.exists()
    {
        // After an error of the compiler, the next run must not take the old one for the new one.
        if archive.exists() {
            fs::remove_file(&archive).map_err(files::at(&archive))?;
        }
        files::write(&directory.join("old_glibc.c"), source)?;
        run(Command::new("gcc").current_dir(directory).args([
            "-O2",
            "-fPIC",
            "-c",
            "old_glibc.c",
        ]))?;
        run(Command::new("ar").current_dir(directory).args([
            "crs",
            "libold_glibc.a",
            "old_glibc.o",
        ]))?;
    }
    // The linker follows these texts like a library.
    let texts = [
        ("libstdc++.a", format!("GROUP ( {library} -lold_glibc )\n")),
        ("libgcc_s.a", "GROUP ( -lgcc_eh -lgcc -lold_glibc )\n".into()),
    ];
    for (name, text) in texts {
        let path = directory.join(name);
        if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
            files::write(&path, &text)?;
        }
    }
    Ok(())
}

fn build(workspace: &Workspace, directory: &Path, optimize: Optimize) -> Result<(), String> {
    eprintln!("building RocksDB ({}); this happens once", optimize.flag());
    let started = Instant::now();
    let sources = Sources::find(workspace)?;
    let scratch = workspace.cache.join("rocksdb").join(format!("building-{}", std::process::id()));
    files::create(&scratch)?;
    let built = sources.compile(&scratch, optimize).and_then(|()| {
        // Another build may have been quicker; its library is as good.
        fs::rename(&scratch, directory).or_else(|error| {
            if directory.exists() {
                Ok(())
            } else {
                Err(format!("{}: {error}", directory.display()))
            }
        })
    });
    files::remove(&scratch)?;
    built?;
    eprintln!("built RocksDB in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// The source trees of the two crates that the library is made from.
struct Sources {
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
            let directory = manifest.and_then(|manifest| Path::new(manifest).parent());
            directory
                .map(Path::to_owned)
                .ok_or(format!("cargo metadata does not list the crate {name}"))
        };
        Ok(Self { rocksdb: source("librocksdb-sys")?, zstd: source("zstd-sys")? })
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
        run(Command::new("ar").current_dir(scratch).args(["crs", "librocksdb.a"]).args(objects))?;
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
        let mut compiler = Command::new("g++");
        compiler.current_dir(scratch).args(OPTIONS).arg(optimize.flag());
        // The instructions that .cargo/config.toml allows: RocksDB's checksums need them to be
        // fast.
        if cfg!(target_arch = "x86_64") {
            compiler.args(["-msse4.2", "-mpclmul"]);
        } else if cfg!(target_arch = "aarch64") {
            // Here, RocksDB asks the processor before it uses them.
            compiler.arg("-march=armv8-a+crc+crypto");
        }
        for directory in [".", "rocksdb/include", "rocksdb"] {
            compiler.arg("-I").arg(self.rocksdb.join(directory));
        }
        compiler.arg("-I").arg(self.zstd.join("zstd/lib"));
        run(compiler.arg("-c").arg(format!("{number}.cc")).arg("-o").arg(format!("{number}.o")))
            .map(drop)
    }
}

/// The number of compilers for which this machine has processors and memory.
fn usable_cores() -> usize {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let available = memory.split_whitespace().skip_while(|word| *word != "MemAvailable:").nth(1);
    available
        .and_then(|kib| kib.parse::<usize>().ok())
        .map_or(cores, |kib| (kib / GROUP_KIB).clamp(1, cores))
}

/// At most `count` source files that together include those in RocksDB's list, and one for its
/// version.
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
        let given = tempfile::tempdir().unwrap();
        assert!(check_given(given.path()).unwrap_err().contains("ROCKSDB_LIB_DIR"));
        fs::write(given.path().join("librocksdb.so"), "").unwrap();
        assert_eq!(check_given(given.path()), Ok(()));
    }
}
