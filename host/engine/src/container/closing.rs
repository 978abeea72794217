//! Leaves the last close of a container's root to another thread.
//!
//! With that close, overlayfs syncs the whole file system of its upper directory. Next to a busy database, that takes
//! seconds, and the exit of a container would wait for the database's writes.

use std::collections::VecDeque;
use std::sync::{Arc, mpsc};

use parking_lot::{Mutex, MutexGuard};

/// The maximum number of threads that close roots. They all wait for the same file system.
const THREADS_MAX: usize = 16;

static QUEUE: Mutex<Queue> = Mutex::new(Queue { roots: VecDeque::new(), threads: 0 });

struct Queue {
    roots: VecDeque<Box<dyn Send>>,
    threads: usize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// The close of a root, if one is under way. Clones refer to the same close.
#[derive(Clone, Debug, Default)]
pub(crate) struct Closing(Arc<Mutex<Option<mpsc::Receiver<!>>>>);

impl Closing {
    /// Drops `root` in the background, or at once if no thread can be started.
    pub(super) fn start(&self, root: impl Send + 'static) {
        self.wait();
        let (is_open, closed) = mpsc::channel();
        *lock(&self.0) = Some(closed);
        let mut queue = lock(&QUEUE);
        // The fields of a tuple are dropped in their order.
        queue.roots.push_back(Box::new((root, is_open)));
        if queue.threads < THREADS_MAX {
            queue.threads += 1;
            drop(queue);
            if std::thread::Builder::new().name("close-root".into()).spawn(close_all).is_err() {
                close_all();
            }
        }
    }

    /// Blocks until the root is closed.
    pub(super) fn wait(&self) {
        let mut closed = lock(&self.0);
        let _ = closed.take().map(|closed| closed.recv());
    }
}

fn close_all() {
    loop {
        let mut queue = lock(&QUEUE);
        let Some(root) = queue.roots.pop_front() else {
            queue.threads -= 1;
            return;
        };
        drop(queue);
        drop(root);
    }
}

#[cfg(test)]
mod tests {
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
