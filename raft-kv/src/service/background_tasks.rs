//! The tasks that run for as long as a member does.

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Tasks with their names. They are aborted on drop.
#[derive(Default)]
pub(super) struct BackgroundTasks(Vec<(&'static str, JoinHandle<()>)>);

impl BackgroundTasks {
    pub(super) fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(&Handle::current(), name, task);
    }

    pub(super) fn spawn_on(
        &mut self,
        runtime: &Handle,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.0.push((name, runtime.spawn(task)));
    }

    /// Aborts all tasks and waits for them, because a task keeps the state open until it has ended.
    pub(super) async fn stop(&mut self) {
        for (name, task) in &mut self.0 {
            task.abort();
            if task.await.is_err_and(|error| error.is_panic()) {
                tracing::error!(task = *name, "a background task has panicked");
            }
        }
        self.0.clear();
    }
}

impl Drop for BackgroundTasks {
    fn drop(&mut self) {
        self.0.iter().for_each(|(_, task)| task.abort());
    }
}
