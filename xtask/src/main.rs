//! The project's own commands, run as `cargo xtask COMMAND`. This crate compiles in seconds and
//! needs no system packages, because it installs them.

mod architecture;
mod arguments;
mod bench;
mod builds;
mod check;
mod deny;
mod docs;
mod files;
mod fuzz;
mod package;
mod platforms;
mod progress;
mod rocksdb;
mod setup;
mod sim;
mod soak;
mod steps;
mod suites;
mod tiers;
mod tool;
mod up;
mod workspace;

use std::process::ExitCode;

use arguments::Arguments;
use workspace::{Optimize, Workspace, run_attached};

const HELP: &str = "\
cargo xtask COMMAND

Running a local cluster
  up                       start three managers and workers, show a tour, and run until Ctrl-C
     --check               run the tour, stop the members, and report the result
     --dir D               data directory; an existing cluster there is restarted
     --detach --dir D [--nodes N]
                           only start N members (default 3) and print them as JSON
     --bin PATH            use this raft-kv binary instead of building one
  down --dir D [--wipe]    stop the cluster that `up --detach` started; --wipe also removes its data

Checks and tests
  check                    check the source rules (imports, links, mutations)
  fix                      format the code
  test                     format, source rules, lints, tests, the simulator, and real processes that are
                           killed; the last line counts the tests: `N passed, N failed, N skipped`
     --ci                  also the slow tests, tests that need root or etcd, partitions, power cuts, and the
                           comparison with etcd's responses
     --all                 also other clients, packages, every jepsen suite, every mutation, fuzzing and
                           more; fails if a step is skipped
     --only WORD,…         only the steps, of any tier, whose name contains one of these words
     --bin PATH            the jepsen suites, the comparison with etcd, the guides and the upgrade, with this
                           raft-kv binary; the options above select other steps for it
     --filter TEXT         only the tests whose name contains this text, also slow ones
  sim --seeds N [--start S] [--bug NAME]
                           simulate one cluster for each seed; the first is random by default
     --seed X [--trace]    repeat one seed
     --mutation             check that every mutation is detected
  fuzz [--seconds N] [--target T,…]
                           run the fuzz targets for N seconds each (default 20)
     --list                list the targets
     --replay FILE         run one input again; requires --target
     --keep                minimize the known inputs and save them as the committed corpora
  soak --hours N [--dir D] alternate between simulator, jepsen suites and fuzzing with new seeds;
                           failures are saved with the command that replays them

Benchmarks
  bench compare [--quick]  compare etcd with raft-kv under the same load, for 70 minutes or for 5
     --noise               compare etcd with itself
  bench scale [--keys N]   load 100 million keys, and measure memory, compaction, a restart and a new member
  bench counts [--keep]    compare the instruction counts of the hot paths with benches/counts.txt, or
                           save them there
  bench NAME               any other benchmark; `bench --help` lists them, `bench NAME --help` their options
     --dir DIR             directory for the data and the report

Other
  build                    build the optimized raft-kv that is measured and packaged, and print its path
  package [--out DIR]      build the archive, the packages for Debian and Red Hat, the container image and the
                           software bill of materials (SBOM)
     --target T            cross-compile them, for example for aarch64-unknown-linux-gnu
  docs [--open]            check the links in the documentation and build the site; --open prints the path
                           of its first page
  setup                    install the C++ compiler and libclang, and build RocksDB
  env                      print the variables with which cargo and rust-analyzer use that RocksDB

Environment: RAFT_KV_CACHE is the directory for builds (default: raft-kv in the user's cache directory).
ROCKSDB_LIB_DIR names a RocksDB of the version in Cargo.lock, which is then not built.
";

fn main() -> ExitCode {
    match run(std::env::args().skip(1).collect()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            if !why.is_empty() {
                eprintln!("xtask: {why}");
            }
            ExitCode::FAILURE
        }
    }
}

/// Runs one command. An empty error means that the details were already printed.
fn run(args: Vec<String>) -> Result<(), String> {
    let Some((command, rest)) = args.split_first() else {
        print!("{HELP}");
        return Ok(());
    };

    if cfg!(target_os = "macos") {
        return Err(platforms::MACOS_ADVICE.to_owned());
    }
    let workspace = Workspace::find()?;

    match command.as_str() {
        "help" | "--help" | "-h" => {
            print!("{HELP}");
            Ok(())
        }
        "up" => up::up(&workspace, rest),
        "down" => up::down(rest),
        "test" => steps::test(&workspace, rest),
        "check" => {
            Arguments::parse(rest, &[], &[])?;
            check::run(&workspace)
        }
        "fix" | "fmt" => {
            Arguments::parse(rest, &[], &[])?;
            run_attached(workspace.cargo().args(["fmt", "--all"]))
        }
        "package" => package::package(&workspace, rest),
        "docs" => {
            let arguments = Arguments::parse(rest, &["--open"], &[])?;
            let first = docs::build(&workspace)?;
            if arguments.flag("--open") {
                println!("{}", first.display());
            }
            Ok(())
        }
        "sim" => run_attached(&mut sim::command(&workspace, rest)?),
        "fuzz" => fuzz::fuzz(&workspace, rest),
        "soak" => soak::soak(&workspace, rest),
        "bench" => run_attached(&mut bench::command(&workspace, rest)?),
        "build" => {
            Arguments::parse(rest, &[], &[])?;
            let program = progress::showing("building", || builds::release(&workspace))?;
            println!("{}", program.display());
            Ok(())
        }
        "setup" => {
            Arguments::parse(rest, &[], &[])?;
            progress::showing("building", || builds::prepare(&workspace, Optimize::Little))?;
            eprintln!(
                "RocksDB is ready. To let cargo use it in this shell: eval \"$(cargo xtask env)\""
            );
            Ok(())
        }
        "env" => {
            Arguments::parse(rest, &[], &[])?;
            if !workspace.rocksdb(Optimize::Little).exists() {
                return Err("RocksDB is not built yet; run `cargo xtask setup` first".to_owned());
            }
            for (name, value) in workspace.rocksdb_variables(Optimize::Little) {
                println!("export {name}='{}'", value.to_string_lossy().replace('\'', r"'\''"));
            }
            Ok(())
        }
        other => Err(format!("unknown command {other:?}; see `cargo xtask help`")),
    }
}
