//! Runs a sequence of requests on a pair of new servers. Each step goes to both servers at once,
//! and every field of both responses is compared.
//!
//! Both servers are empty when a sequence begins, so their revisions stay equal. Any difference can
//! be reproduced from the sequence alone.

use std::sync::Arc;
use std::time::Instant;

use crate::generate::Generator;
use crate::pair::ServerPair;
use crate::report::{DifferentialConfig, SequenceReport, ServerUnderTest};
use crate::request::SequenceStep;

/// Runs the sequence of `seed` with `requests` steps on a new pair of servers.
///
/// # Errors
/// A server does not start.
pub async fn sequence(
    config: &DifferentialConfig,
    seed: u64,
    auth: bool,
    requests: usize,
) -> Result<SequenceReport, String> {
    let began = Instant::now();
    let mut pair = start_servers(config).await?;

    let mut generator = Generator::new(seed, auth);
    let mut report = SequenceReport::default();
    report.spent.insert("starting", began.elapsed());

    let mut difference_count = 0;
    while report.steps.len() < requests {
        let step = generator.next(pair.known());
        pair.step(&step, &mut report).await;
        if report.differences.len() > difference_count {
            difference_count = report.differences.len();

            // After some differences, the servers' states diverge and later steps prove nothing.
            if let Some(why) = pair.stop_reason(&report).await {
                if let Some(last) = report.differences.last_mut() {
                    last.text.push_str(&format!("\n    stopped: {why}"));
                }
                return Ok(report);
            }
        }
    }

    for step in generator.final_steps() {
        pair.step(&step, &mut report).await;
    }
    Ok(report)
}

/// Starts both servers. It tries twice, because another process may take a port after the port was
/// chosen and before the server binds it.
async fn start_servers(config: &DifferentialConfig) -> Result<ServerPair, String> {
    match ServerPair::start(config).await {
        Ok(pair) => Ok(pair),
        Err(_) => ServerPair::start(config).await,
    }
}

/// Carries out `steps` on a new pair of servers.
///
/// # Errors
/// A server does not start.
pub async fn replay(
    server: &ServerUnderTest,
    steps: &[SequenceStep],
) -> Result<SequenceReport, String> {
    let config =
        DifferentialConfig { server: server.clone(), falsify: None, request_count: Arc::default() };
    let mut pair = start_servers(&config).await?;
    let mut report = SequenceReport::default();
    for step in steps {
        pair.step(step, &mut report).await;
    }
    Ok(report)
}
