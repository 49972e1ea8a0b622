//! `bench counts`: counts the instructions of the hot paths with callgrind and compares them with
//! the numbers saved in a file. Unlike times, these counts do not depend on other load on the
//! machine, so a regression shows immediately.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::hot_paths::{ALL, HotPath, Rounds};

/// Maximum ratio of a count to the saved one.
const MAX_RATIO: f64 = 1.1;
/// Maximum ratio if the saved counts come from another compiler.
const MAX_RATIO_OTHER_COMPILER: f64 = 1.5;
/// The prefix of the line in the file that names the compiler.
const COMPILER: &str = "# by ";

/// Counts the instructions of the hot paths
#[derive(clap::Args)]
pub struct Args {
    /// The file with the saved counts
    #[arg(long)]
    file: Option<PathBuf>,
    /// Save the current counts to the file
    #[arg(long)]
    keep: bool,
    /// Count only the paths with this in their name
    #[arg(long, conflicts_with = "keep")]
    only: Option<String>,
    /// The compiler that built this program
    #[arg(long, default_value = "an unknown compiler")]
    compiler: String,
    /// Only run this path; used under callgrind
    #[arg(long, hide = true)]
    path: Option<String>,
    #[arg(long, hide = true, default_value_t = 0)]
    run: usize,
}

/// Counts, and compares or saves the counts.
///
/// # Errors
/// A path has grown, or valgrind has failed.
pub fn run(args: Args) -> Result<(), String> {
    if let Some(name) = &args.path {
        let path = ALL.iter().find(|path| path.name == name).ok_or("unknown path")?;
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        (path.run)(Rounds { run: args.run, prepared: 2 * path.rounds }, dir.path());
        return Ok(());
    }

    let paths =
        ALL.iter().filter(|path| args.only.as_ref().is_none_or(|word| path.name.contains(word)));
    let counts =
        paths.map(|path| Ok((path.name, count(path)?))).collect::<Result<Vec<_>, String>>()?;
    if counts.is_empty() {
        return Err("no path has such a name; see benches/counts.txt".to_owned());
    }

    let Some(file) = &args.file else {
        print!("{}", written(&args.compiler, &counts));
        return Ok(());
    };
    if args.keep {
        return fs::write(file, written(&args.compiler, &counts))
            .map_err(|error| file_error(file, &error));
    }

    let saved = fs::read_to_string(file).map_err(|error| file_error(file, &error))?;
    let (text, grown) = compare(&saved, &args.compiler, &counts);
    print!("{text}");
    if grown == 0 {
        Ok(())
    } else {
        Err(format!(
            "{grown} of {} paths exceed the limit or are not saved yet; see the last column",
            counts.len()
        ))
    }
}

fn file_error(file: &Path, error: &std::io::Error) -> String {
    format!("{}: {error}", file.display())
}

/// Returns the instructions in one round, as the difference between two runs of different lengths.
fn count(path: &HotPath) -> Result<u64, String> {
    let (once, twice) =
        (collected(path.name, path.rounds)?, collected(path.name, 2 * path.rounds)?);
    Ok(twice.saturating_sub(once) / path.rounds as u64)
}

/// Instructions of this program when it runs a path `run` times.
fn collected(name: &str, run: usize) -> Result<u64, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new("valgrind");
    // Stop jemalloc from releasing memory on a timer, which would happen more often on a busy
    // machine.
    let never = "experimental_tcache_gc:false,dirty_decay_ms:-1,background_thread:false";
    command.env("MALLOC_CONF", never);

    command.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(program);
    let ended = command.args(["counts", "--path", name, "--run", &run.to_string()]).output();
    let ended = ended.map_err(|error| format!("valgrind: {error}"))?;

    let output = String::from_utf8_lossy(&ended.stderr);
    let instructions =
        output.lines().find_map(|line| line.split_once("Collected :")?.1.trim().parse().ok());
    match instructions {
        Some(count) if ended.status.success() => Ok(count),
        _ => Err(format!("{name}: {output}")),
    }
}

/// Formats the counts for the file.
fn written(compiler: &str, counts: &[(&str, u64)]) -> String {
    let mut text = format!("{COMPILER}{compiler}\n");
    for (name, count) in counts {
        let _ = writeln!(text, "{count:>10}  {name}");
    }
    text
}

/// A line for each path, and the number of paths that exceed the limit or are missing in the file.
fn compare(saved: &str, compiler: &str, counts: &[(&str, u64)]) -> (String, usize) {
    let same = saved.lines().next().and_then(|line| line.strip_prefix(COMPILER)) == Some(compiler);
    let max_ratio = if same { MAX_RATIO } else { MAX_RATIO_OTHER_COMPILER };

    let saved_counts: BTreeMap<&str, u64> = saved
        .lines()
        .filter_map(|line| line.trim().split_once("  "))
        .filter_map(|(count, name)| Some((name, count.parse().ok()?)))
        .collect();

    let (mut text, mut grown) = (String::new(), 0);
    for (name, count) in counts {
        let ratio = saved_counts.get(name).map(|saved| *count as f64 / (*saved as f64).max(1.0));
        let verdict = match ratio {
            None => "NOT SAVED YET: run `cargo xtask bench counts --keep`".to_owned(),
            Some(ratio) if ratio > max_ratio => {
                format!("{ratio:.2} times the saved count: TOO HIGH")
            }
            Some(ratio) => format!("{ratio:.2}"),
        };
        grown += usize::from(ratio.is_none_or(|ratio| ratio > max_ratio));
        let _ = writeln!(text, "{count:>10}  {name:<42}  {verdict}");
    }
    (text, grown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regressions_and_new_paths_are_reported() {
        let saved = written("one", &[("a", 1000), ("b", 1000)]);
        let check = |compiler: &str, counts: &[(&str, u64)], expect: usize| {
            let (text, grown) = compare(&saved, compiler, counts);
            assert_eq!(grown, expect, "{text}");
        };
        check("one", &[("a", 1100), ("b", 10)], 0);
        check("one", &[("a", 1101), ("b", 1000)], 1);
        check("one", &[("a", 1000), ("c", 1)], 1);
        check("another", &[("a", 1400), ("b", 1000)], 0);
        check("another", &[("a", 1600), ("b", 1000)], 1);
    }
}
