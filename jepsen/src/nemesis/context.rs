//! What a fault can use, and how the commands of operators are recorded in the history.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use tokio::runtime;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::history::{Event, Kind};
use crate::workload::RunState;

/// Time within which a restarted member must serve.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(40);
const PAUSE: Duration = Duration::from_millis(50);

/// Everything that a fault can act on.
pub struct FaultContext<'a> {
    /// The members.
    pub cluster: &'a mut Cluster,
    /// Random choices within a fault.
    pub rng: &'a mut ChaCha8Rng,
    /// The state of the run, with the clients and the history.
    pub state: &'a RunState,
}

impl FaultContext<'_> {
    /// Records an operator's action as an operation of a new process. `act` fills in the end event.
    ///
    /// # Errors
    /// The error from `act`. The outcome is then recorded as unknown.
    pub fn record_action<T>(
        &mut self,
        invoke: Event,
        act: impl FnOnce(&mut Cluster, &mut Event) -> Result<T, String>,
    ) -> Result<T, String> {
        let invoke = Event { process: self.state.process(), ..invoke };
        self.state.recorder.record(invoke.clone());
        let mut end = Event { kind: Kind::Ok, ..invoke };
        let result = act(self.cluster, &mut end);
        if let Err(why) = &result {
            end.kind = Kind::Info;
            end.error = Some(why.clone());
        }
        self.state.recorder.record(end);
        result
    }

    /// Blocks on a future. Faults are injected on a thread that may block.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        runtime::Handle::current().block_on(future)
    }

    /// Waits until every member serves: see [`await_serving`](Self::await_serving).
    ///
    /// # Errors
    /// One of them took longer than `CATCH_UP_TIMEOUT`.
    pub fn await_all_serving(&self) -> Result<(), String> {
        (0..self.state.directory.len()).try_for_each(|index| self.await_serving(index))
    }

    /// Waits until this member has answered a write and a linearizable read. The write goes through
    /// the log, but creates no revision that the history would lack.
    ///
    /// # Errors
    /// It took longer than `CATCH_UP_TIMEOUT`.
    pub fn await_serving(&self, index: usize) -> Result<(), String> {
        let directory = &self.state.directory;
        let served = async {
            loop {
                if let Ok(connection) = directory.connect(&[index]).await
                    && connection.delete("absent").await.is_ok()
                    && connection.get("absent").await.is_ok()
                {
                    return;
                }
                sleep(PAUSE).await;
            }
        };

        let late =
            |_| format!("{} does not serve after {CATCH_UP_TIMEOUT:?}", directory.name(index));
        self.block_on(async { timeout(CATCH_UP_TIMEOUT, served).await }).map_err(late)
    }
}
