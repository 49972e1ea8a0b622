//! `cargo xtask soak`: a long test run. It alternates between new seeds of the simulator, jepsen
//! suites with new seeds, and fuzzing, until the time is up. Failures are recorded with the command
//! that replays them, and the run continues. After each round a summary is saved as a table and as
//! JSON.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::arguments::Arguments;
use crate::fuzz::{self, Fuzzer};
use crate::suites::Suites;
use crate::workspace::{Workspace, now};
use crate::{files, sim};

/// The number of simulator seeds in a round. The simulator checks that every relevant event
/// occurred in a run, which takes this many seeds.
const SEEDS: u64 = 400;
/// Fuzz targets in a round, and seconds for each.
const TARGETS: usize = 4;
const FUZZ_SECONDS: u64 = 60;

/// The total of one kind of test.
#[derive(Default)]
struct Total {
    rounds: u64,
    seconds: f64,
    /// Counters by name.
    counts: BTreeMap<String, u64>,
    /// Commands that replay the failures.
    failed: Vec<String>,
}

struct Soak<'a> {
    workspace: &'a Workspace,
    /// The directory for all results.
    dir: PathBuf,
    began: Instant,
    totals: BTreeMap<&'static str, Total>,
    round: usize,
}

/// Runs `cargo xtask soak`.
pub fn soak(workspace: &Workspace, args: &[String]) -> Result<(), String> {
    let arguments = Arguments::parse(args, &[], &["--hours", "--dir"])?;
    let hours = hours(arguments.value("--hours"))?;

    let dir = arguments
        .value("--dir")
        .map_or_else(|| workspace.cache.join("soak").join(now().to_string()), PathBuf::from);
    files::create(&dir)?;

    let suites =
        Suites::build(workspace, crate::tiers::Tier::Ci, crate::builds::release(workspace)?)?;
    let targets = fuzz::targets(&workspace.root)?;
    let fuzzer = Fuzzer::build(workspace)?;

    let mut soak =
        Soak { workspace, dir, began: Instant::now(), totals: BTreeMap::new(), round: 0 };
    println!("soak: {:.2} h, results in {}", hours.as_secs_f64() / 3600.0, soak.dir.display());
    let is_over = |soak: &Soak| soak.began.elapsed() >= hours;

    while !is_over(&soak) {
        soak.simulate()?;
        if !is_over(&soak) {
            soak.run_suite(&suites);
        }
        if !is_over(&soak) {
            soak.run_fuzzing(&fuzzer, &targets);
        }
        soak.round += 1;
        soak.save_summary()?;
    }

    if soak.totals.values().all(|total| total.failed.is_empty()) {
        Ok(())
    } else {
        Err(String::new())
    }
}

fn hours(given: Option<&str>) -> Result<Duration, String> {
    let given = given.ok_or("--hours N is required")?;
    let hours: f64 = given.parse().map_err(|_| format!("--hours takes a number, not {given:?}"))?;
    let seconds = Duration::try_from_secs_f64(hours * 3600.0);
    seconds.map_err(|_| format!("--hours takes a number of hours, not {given:?}"))
}

impl Soak<'_> {
    fn add(
        &mut self,
        what: &'static str,
        began: Instant,
        counts: &[(&str, u64)],
        failed: Vec<String>,
    ) {
        for line in &failed {
            println!("FAILED {what}: {line}");
        }

        let total = self.totals.entry(what).or_default();
        total.rounds += 1;
        total.seconds += began.elapsed().as_secs_f64();
        for (name, count) in counts {
            *total.counts.entry((*name).to_owned()).or_default() += count;
        }
        total.failed.extend(failed);
    }

    /// Runs the simulator with seeds that are derived from the current time. No machine runs a
    /// thousand seeds per second, so no seed is repeated.
    fn simulate(&mut self) -> Result<(), String> {
        let (began, start) = (Instant::now(), now() * 1000);
        let log = self.dir.join(format!("sim-{start}.log"));
        let failed = |error: std::io::Error| format!("{}: {error}", log.display());
        let output = File::create(&log).map_err(failed)?;

        let args = [
            "--keep-going",
            "--json",
            "--seeds",
            &SEEDS.to_string(),
            "--start",
            &start.to_string(),
        ];
        let status = sim::command(self.workspace, &args)?.stdout(output).status();
        let status = status.map_err(|error| format!("cargo: {error}"))?;

        let text = fs::read_to_string(&log).map_err(failed)?;
        let (counts, mut lines) = read_simulation(&text);
        if status.success() {
            fs::remove_file(&log).map_err(failed)?;
        } else if lines.is_empty() {
            lines.push(format!("{status}; its output is in {}", log.display()));
        }

        let counts: Vec<(&str, u64)> =
            counts.iter().map(|(name, count)| (name.as_str(), *count)).collect();
        self.add("simulator", began, &counts, lines);
        Ok(())
    }

    fn run_suite(&mut self, suites: &Suites) {
        let (began, seed) = (Instant::now(), now());
        let name = &suites.names[self.round % suites.names.len()];
        let dir = self.dir.join(format!("{name}-{seed}"));
        let log = self.dir.join(format!("{name}-{seed}.log"));

        let (activity, ended) = suites.run(name, seed, &dir, Some(&log));
        if ended.is_ok() {
            let _ = fs::remove_file(log);
        }

        let counts = [
            ("operations", activity.operations),
            ("faults", activity.faults),
            ("power cuts", activity.power_cuts),
        ];
        self.add("real members", began, &counts, ended.err().into_iter().collect());
    }

    fn run_fuzzing(&mut self, fuzzer: &Fuzzer, targets: &[String]) {
        let began = Instant::now();
        let from = self.round * TARGETS;
        let chosen: Vec<String> =
            (from..from + TARGETS).map(|at| targets[at % targets.len()].clone()).collect();

        let runs = fuzzer.run_all(&chosen, FUZZ_SECONDS, 2);
        let executions = runs.iter().map(|run| run.executions).sum();
        let failed = runs.iter().filter(|run| run.failure.is_some()).map(fuzz::Run::line).collect();
        let counts =
            [("executions", executions), ("target seconds", FUZZ_SECONDS * runs.len() as u64)];
        self.add("fuzzing", began, &counts, failed);
    }

    /// Prints the summary and saves it.
    fn save_summary(&self) -> Result<(), String> {
        let table = table(&self.totals, self.began.elapsed());
        println!("{table}");
        for (name, text) in
            [("summary.txt", table), ("summary.json", as_json(&self.totals).to_string())]
        {
            files::write(&self.dir.join(name), &text)?;
        }
        Ok(())
    }
}

/// Reads the counters from the simulator's JSON, and the commands that replay failures.
fn read_simulation(text: &str) -> (BTreeMap<String, u64>, Vec<String>) {
    let summary: Option<Value> = text
        .lines()
        .filter(|line| line.starts_with('{'))
        .find_map(|line| serde_json::from_str(line).ok());
    let mut counts = BTreeMap::new();
    for name in ["seeds", "simulated_seconds", "ok"] {
        let count = summary.as_ref().and_then(|summary| summary.get(name)?.as_u64());
        counts.extend(
            count.map(|count| (name.replace('_', " ").replace("ok", "requests done"), count)),
        );
    }

    let replay = |line: &str| line.trim().strip_prefix("replay: ").map(str::to_owned);
    let vacuous = |line: &str| line.strip_prefix("FAILED: ").map(str::to_owned);
    (counts, text.lines().filter_map(|line| replay(line).or_else(|| vacuous(line))).collect())
}

fn table(totals: &BTreeMap<&'static str, Total>, took: Duration) -> String {
    let mut text = format!("\nsoak, {:.2} h:\n", took.as_secs_f64() / 3600.0);
    for (what, total) in totals {
        let counts: Vec<String> =
            total.counts.iter().map(|(name, count)| format!("{count} {name}")).collect();
        text += &format!(
            "  {what:13} {:>4} rounds {:>8.0} s  {:>3} failed  {}\n",
            total.rounds,
            total.seconds,
            total.failed.len(),
            counts.join(", ")
        );
    }
    for line in totals.values().flat_map(|total| &total.failed) {
        text += &format!("  FAILED {line}\n");
    }
    text
}

fn as_json(totals: &BTreeMap<&'static str, Total>) -> Value {
    let one = |total: &Total| {
        let Total { rounds, seconds, counts, failed } = total;
        json!({ "rounds": rounds, "seconds": seconds, "counts": counts, "failed": failed })
    };
    Value::Object(totals.iter().map(|(what, total)| ((*what).to_owned(), one(total))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulator_output_is_parsed() {
        let text = "{\"seeds\": 400, \"failed\": 1, \"simulated_seconds\": 9000, \"ok\": 77, \
                    \"counts\": {}}\n\
                    FAILED seed 7: elections: two leaders\n  \
                    replay: cargo xtask sim --seed 7\n\
                    FAILED: in 400 seeds too little happened: elections\n";
        let (counts, failed) = read_simulation(text);
        assert_eq!(counts["seeds"], 400);
        assert_eq!(counts["simulated seconds"], 9000);
        assert_eq!(counts["requests done"], 77);
        assert_eq!(
            failed,
            ["cargo xtask sim --seed 7", "in 400 seeds too little happened: elections"]
        );
        assert_eq!(read_simulation("error: it does not compile").1, Vec::<String>::new());
    }

    #[test]
    fn the_summary_lists_failures() {
        let failed = vec!["cargo xtask sim --seed 7".to_owned()];
        let counts = BTreeMap::from([("seeds".to_owned(), 400)]);
        let totals =
            BTreeMap::from([("simulator", Total { rounds: 1, seconds: 2.0, counts, failed })]);
        let text = table(&totals, Duration::from_secs(3600));
        assert!(
            text.contains("1.00 h")
                && text.contains("400 seeds")
                && text.contains("FAILED cargo xtask")
        );
        assert_eq!(as_json(&totals)["simulator"]["counts"]["seeds"], 400);
    }

    #[test]
    fn hours_are_a_number() {
        assert_eq!(hours(Some("0.5")), Ok(Duration::from_secs(1800)));
        assert!(hours(None).is_err() && hours(Some("long")).is_err() && hours(Some("-1")).is_err());
    }
}
