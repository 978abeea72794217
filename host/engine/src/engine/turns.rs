//! Limits how many blocking operations run at once. Otherwise, removing 500 containers would start 500 threads.

use std::io;
use std::time::Duration;

use tokio::sync::Semaphore;

const CONCURRENT_MAX: usize = 8;
/// The time after which work no longer keeps other work waiting. It may hang, for example on a network file system.
const TURN: Duration = Duration::from_secs(1);

/// The queue for one kind of work.
#[derive(Debug)]
pub(super) struct Turns(Semaphore);

impl Turns {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(CONCURRENT_MAX))
    }

    /// Runs `work` on another thread, once it is its turn.
    pub(super) async fn run(&self, work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let turn = self.0.acquire().await;
        let mut running = tokio::task::spawn_blocking(work);
        let in_time = tokio::time::timeout(TURN, &mut running).await;
        drop(turn);
        match in_time {
            Ok(result) => result?,
            Err(_) => running.await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Barrier};

    use futures::future::try_join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_few_run_at_once() {
        let (turns, running) = (Turns::new(), Arc::new(AtomicUsize::new(0)));
        let work = std::iter::repeat_n(running, 100).map(|running| {
            turns.run(move || {
                assert!(running.fetch_add(1, Ordering::SeqCst) < CONCURRENT_MAX);
                std::thread::sleep(Duration::from_millis(5));
                running.fetch_sub(1, Ordering::SeqCst);
                Ok(())
            })
        });
        try_join_all(work).await.unwrap();
    }

    #[tokio::test]
    async fn work_that_hangs_does_not_block_the_rest() {
        let (turns, barrier) = (Turns::new(), Arc::new(Barrier::new(CONCURRENT_MAX + 1)));
        let work = std::iter::repeat_n(barrier, CONCURRENT_MAX + 1).map(|barrier| {
            turns.run(move || {
                barrier.wait();
                Ok(())
            })
        });
        tokio::time::timeout(60 * TURN, try_join_all(work)).await.unwrap().unwrap();
    }
}
