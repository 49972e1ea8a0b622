//! The runtime of the Raft thread. Both the Raft loop and the connections to other members run as
//! tasks on it. A frame therefore reaches the loop, and its response reaches the network, without
//! waking another thread.

use std::thread::JoinHandle;

use raft_kv_types::error::Error;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use super::shared::spawn;

/// A thread with its own runtime. When this value is dropped, the thread drops its tasks and exits.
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
    /// [`Error::Stopped`] if the system has run out of file descriptors or memory.
    pub fn start() -> Result<Self, Error> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(|error| {
            let why = format!("failed to start: {error}; free some file descriptors or memory");
            Error::Stopped(why.into())
        })?;

        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel::<()>();
        let thread = spawn("raft-kv raft", move || {
            // This returns when the sender is dropped.
            let _ = runtime.block_on(ended);
            // Do not wait for pending DNS lookups, which can be slow and are no longer needed.
            runtime.shutdown_background();
        });
        Ok(Self { handle, running: Some(running), thread: Some(thread) })
    }

    /// The handle with which tasks are spawned on the thread. They must never block for long.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Whether the caller is running on this runtime's thread.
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
        // A task on this thread may briefly hold the last reference, and a thread cannot join
        // itself.
        if let Some(thread) = self.thread.take()
            && !is_current
        {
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
