//! Makes the builds of applications take turns on a node.

use tokio::sync::watch;

/// The builds that run or wait, oldest first. Each has a random number, and the name of its application.
#[derive(Default)]
pub(crate) struct BuildQueue(watch::Sender<Vec<(u64, String)>>);

/// The place of a build in the queue. It is given up on drop.
pub(crate) struct Turn<'a> {
    queue: &'a BuildQueue,
    number: u64,
}

impl BuildQueue {
    /// Waits until fewer than `parallel` older builds are left. If it has to wait, first calls `on_wait` with the
    /// application of the oldest one.
    pub(crate) async fn wait(&self, application: &str, parallel: usize, on_wait: impl FnOnce(&str)) -> Turn<'_> {
        let turn = Turn { queue: self, number: rand::random() };
        let is_due = |builds: &Vec<(u64, String)>| builds.iter().take(parallel).any(|build| build.0 == turn.number);
        self.0.send_modify(|builds| {
            builds.push((turn.number, application.to_owned()));
            if !is_due(builds) {
                on_wait(&builds[0].1);
            }
        });
        drop(self.0.subscribe().wait_for(is_due).await);
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.queue.0.send_modify(|builds| builds.retain(|(number, _)| *number != self.number));
    }
}
