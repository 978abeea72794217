//! Leaves the last close of a container's root to another thread.
//!
//! With that close, overlayfs syncs the whole file system of its upper directory. Next to a busy database, that takes
//! seconds, and the exit of a container would wait for the database's writes.

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// The thread that closes a root, if there is one. Clones refer to the same thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct Closing(Arc<Mutex<Option<JoinHandle<()>>>>);

impl Closing {
    /// Drops `root` in the background, or at once if no thread can be started.
    pub(super) fn start(&self, root: impl Send + 'static) {
        self.wait();
        let thread = std::thread::Builder::new().name("close-root".into()).spawn(move || drop(root));
        *self.0.lock().expect("no thread panics while holding the lock") = thread.ok();
    }

    /// Blocks until the root is closed.
    pub(super) fn wait(&self) {
        let mut thread = self.0.lock().expect("no thread panics while holding the lock");
        drop(thread.take().map(JoinHandle::join));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A root whose close waits for a message, and then sends one.
    struct SlowRoot(mpsc::Receiver<()>, mpsc::Sender<()>);

    impl Drop for SlowRoot {
        fn drop(&mut self) {
            self.0.recv().unwrap();
            self.1.send(()).unwrap();
        }
    }

    #[test]
    fn only_the_next_user_of_the_root_waits_for_its_close() {
        let ((allow, allowed), (report, closed)) = (mpsc::channel(), mpsc::channel());
        let closing = Closing::default();
        closing.start(SlowRoot(allowed, report));
        assert!(closed.try_recv().is_err());
        allow.send(()).unwrap();
        closing.clone().wait();
        assert!(closed.try_recv().is_ok());
    }
}
