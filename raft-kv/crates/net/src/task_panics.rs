//! Detects panics in tasks that nobody awaits. Without this, only the task would stop, and its
//! owner would carry on without it.

use tokio::sync::watch;

/// Records which of an owner's tasks has panicked.
#[derive(Clone, Default)]
pub(crate) struct TaskPanics(watch::Sender<Option<&'static str>>);

impl TaskPanics {
    /// Runs `task`, and logs and records its panic.
    pub(crate) fn guard<F: Future>(
        &self,
        name: &'static str,
        task: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let panics = self.clone();
        async move {
            let _guard = ReportOnPanic { name, panics };
            task.await
        }
    }

    /// Waits for a panic, and returns the name of the task.
    pub(crate) async fn wait(self) -> &'static str {
        let name = self.0.subscribe().wait_for(Option::is_some).await.ok().and_then(|name| *name);
        name.expect("this value is a sender")
    }
}

/// Runs `task`, and logs an error with its name if it panics. Use this for long-running tasks that
/// do not belong to a member, such as a client's background tasks.
pub fn log_panic<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    TaskPanics::default().guard(name, task)
}

struct ReportOnPanic {
    name: &'static str,
    panics: TaskPanics,
}

impl Drop for ReportOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(
                task = self.name,
                "a background task has panicked; restart the program"
            );
            self.panics.0.send_replace(Some(self.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_panic_is_recorded() {
        let panics = TaskPanics::default();
        tokio::spawn(panics.guard("ends", async {})).await.unwrap();
        let aborted = tokio::spawn(panics.guard("aborted", std::future::pending::<()>()));
        tokio::task::yield_now().await;
        aborted.abort();
        aborted.await.unwrap_err();
        assert_eq!(*panics.0.borrow(), None);

        tokio::spawn(panics.guard("buggy", async { panic!("a bug") }));
        assert_eq!(panics.wait().await, "buggy");
    }
}
