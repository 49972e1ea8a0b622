//! Starts and stops all clients and watchers of a run, and runs the final checks.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{RunState, Runner, Workload};

/// Number of watchers.
const WATCHERS: usize = 2;

/// The running clients and watchers. Dropping it aborts them.
pub struct RunningClients {
    state: RunState,
    workloads: Vec<&'static Workload>,
    clients: JoinSet<()>,
    prepared: JoinSet<Result<(), String>>,
    watchers: JoinSet<()>,
}

impl RunningClients {
    /// Starts `clients` clients for each workload.
    ///
    /// # Errors
    /// A workload can't be prepared.
    pub async fn start(
        state: &RunState,
        workloads: &[&'static Workload],
        clients: usize,
    ) -> Result<Self, String> {
        let mut running = Self {
            state: state.clone(),
            workloads: workloads.to_vec(),
            clients: JoinSet::new(),
            prepared: JoinSet::new(),
            watchers: JoinSet::new(),
        };

        let nodes = state.directory.len();
        // Watchers start first, so that the history they need is not compacted.
        for workload in workloads {
            if let Runner::Watchers(run) = workload.runner {
                for home in 0..WATCHERS {
                    running.watchers.spawn(run(state, home));
                }
            }
        }

        for workload in workloads {
            match workload.runner {
                Runner::Clients(run) => {
                    for number in 0..clients {
                        // Every second client uses only one member.
                        let home = number % nodes;
                        let client = if number % 2 == 1 {
                            state.client_pinned_to(home)
                        } else {
                            state.client_preferring(home)
                        };
                        running.clients.spawn(run(client));
                    }
                }
                Runner::Single(run) => drop(running.clients.spawn(run(state.clone()))),
                Runner::Prepared(prepare) => {
                    drop(running.prepared.spawn(prepare(state.clone()).await?))
                }
                Runner::Watchers(_) => {}
            }
        }
        Ok(running)
    }

    /// Stops the clients and waits for them.
    ///
    /// # Errors
    /// A client panicked, or a workload failed.
    pub async fn stop(&mut self) -> Result<(), String> {
        self.state.over.store(true, Ordering::Relaxed);
        while let Some(result) = self.clients.join_next().await {
            result.map_err(|error| format!("a client: {error}"))?;
        }
        while let Some(result) = self.prepared.join_next().await {
            result.map_err(|error| format!("a workload: {error}"))??;
        }
        Ok(())
    }

    /// Runs the final check of each workload, and waits until every watcher has received
    /// everything. Each may take up to `limit`.
    ///
    /// # Errors
    /// The cluster has not recovered.
    pub async fn final_checks(&mut self, limit: Duration) -> Result<(), String> {
        for final_check in self.workloads.iter().filter_map(|workload| workload.final_check) {
            final_check(self.state.clone(), limit).await?;
        }

        let last = self.state.recorder.last_revision().max(1);
        self.state.goal.store(last, Ordering::Relaxed);
        let received = async {
            while let Some(result) = self.watchers.join_next().await {
                result.map_err(|error| format!("a watcher: {error}"))?;
            }
            Ok(())
        };
        timeout(limit, received).await.map_err(|_| {
            format!("a watcher did not receive revision {last} within {} s", limit.as_secs())
        })?
    }
}
