//! Gives each call of a controller a thread, so that a call that blocks holds up neither the
//! controller nor the manager's other tasks.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::calls::Call;
use super::{Controller, Leader, Next};
use crate::store::{Clock, KeyValueStore};

/// The number of threads for the tasks that calls spawn, such as the connections of an HTTP client.
const TASK_THREADS: usize = 2;

impl<S: KeyValueStore, C: Clock> Controller<S, C> {
    /// Runs the controller until the member stops, or the returned task is aborted.
    ///
    /// Each call runs on a separate thread of a Tokio runtime that belongs to the controller, so a
    /// call may block. However, a call can only be cancelled at an `await`. As long as it blocks
    /// beyond its [time](Self::stalled_after), its key counts as failing and the other keys go on.
    ///
    /// # Panics
    /// If it is called outside a Tokio runtime, or if no thread can be started.
    pub fn spawn<F, Fut, E>(self, reconcile: F) -> JoinHandle<()>
    where
        F: Fn(Leader<S, C>, String) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        // The task and the thread each end when the other has dropped its half.
        let (mut running, ended) = oneshot::channel::<Infallible>();
        let task = tokio::spawn(async move { drop(ended.await) });

        // The caller's runtime can't be used, because it may shut down at any time, and its timers
        // then panic in all threads that it does not own. The calls need a second runtime, because
        // the tasks that they spawn could otherwise block the timers that limit them.
        let build = |builder: &mut Builder| {
            let runtime = builder.thread_name("controller").enable_all().build();
            runtime.expect("a controller needs threads of its own")
        };
        let control = build(&mut Builder::new_current_thread());
        let calls = build(Builder::new_multi_thread().worker_threads(TASK_THREADS));

        std::thread::spawn(move || {
            let (reconcile, in_use) = (Arc::new(reconcile), self.keys_in_use.clone());
            let pool = calls.handle();
            control.block_on(async move {
                tokio::select! {
                    biased;
                    () = running.closed() => {}
                    () = self.work(|call| on_own_thread(pool, call, reconcile.clone())) => {}
                }
            });

            // A call that is still blocking may use its runtime's timers when it continues.
            control.block_on(in_use.wait_until_empty());
        });
        task
    }
}

/// Runs a call on a thread of the runtime `pool`. If the returned future is dropped, the call
/// is dropped too, as soon as it stops blocking.
async fn on_own_thread<S, C, F, Fut, E>(
    pool: &Handle,
    call: Call<S, C>,
    reconcile: Arc<F>,
) -> Result<Next, String>
where
    S: KeyValueStore,
    C: Clock,
    F: Fn(Leader<S, C>, String) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Next, E>>,
    E: Display,
{
    let (mut sender, result) = oneshot::channel();
    let run = async move || {
        let result = tokio::select! {
            biased;
            () = sender.closed() => return,
            result = call.run(&*reconcile) => result,
        };
        let _ = sender.send(result);
    };

    pool.spawn_blocking(|| Handle::current().block_on(run()));
    result.await.unwrap_or_else(|_| Err("the call's thread has panicked".into()))
}
