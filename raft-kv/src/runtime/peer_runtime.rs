//! The runtime of the Raft thread. The Raft loop and the connections with other members are tasks
//! on it. So a frame reaches the loop, and the response reaches the network, without waking another
//! thread.

use std::thread::JoinHandle;

use raft_kv_types::error::Error;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use super::threads::spawn;

/// A thread with a runtime of its own. It ends when this value is dropped, and drops its tasks.
pub struct PeerRuntime {
    handle: Handle,
    /// Dropped to end the thread.
    running: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl PeerRuntime {
    /// Starts the thread.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the system has no resources left.
    pub fn start() -> Result<Self, Error> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(|error| {
            Error::Stopped(format!(
                "failed to start: {error}; free some file descriptors or memory"
            ))
        })?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel::<()>();
        let thread = spawn("raft-kv raft", move || {
            // Nothing is ever sent.
            let _ = runtime.block_on(ended);
            // Looking up a name can take long, and nobody needs the result.
            runtime.shutdown_background();
        });
        Ok(Self { handle, running: Some(running), thread: Some(thread) })
    }

    /// Starts tasks on the thread. They must never block for long.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Whether this is called on the thread.
    pub(super) fn is_current(&self) -> bool {
        self.thread
            .as_ref()
            .is_some_and(|thread| thread.thread().id() == std::thread::current().id())
    }
}

impl Drop for PeerRuntime {
    fn drop(&mut self) {
        let is_current = self.is_current();
        drop(self.running.take());
        // A task of the thread may hold the last reference for a moment.
        if let Some(thread) = self.thread.take().filter(|_| !is_current) {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn nothing_is_left_of_the_tasks_when_the_thread_has_ended() {
        let (runtime, held) = (PeerRuntime::start().unwrap(), Arc::new(()));
        let (begun, started) = std::sync::mpsc::channel();
        let by_task = held.clone();
        runtime.handle().spawn(async move {
            begun.send(std::thread::current().name().map(str::to_owned)).unwrap();
            std::future::pending::<()>().await;
            drop(by_task);
        });
        assert_eq!(started.recv().unwrap().as_deref(), Some("raft-kv raft"));
        drop(runtime);
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[test]
    fn a_task_can_end_its_own_thread() {
        let runtime = PeerRuntime::start().unwrap();
        let (ended, end) = std::sync::mpsc::channel();
        let handle = runtime.handle().clone();
        handle.spawn(async move {
            drop(runtime);
            ended.send(()).unwrap();
        });
        end.recv().unwrap();
    }
}
