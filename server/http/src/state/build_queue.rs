//! Makes the builds of applications take turns on a node.

use tokio::sync::watch;

/// The builds that run or wait, oldest first.
#[derive(Default, Debug)]
pub struct BuildQueue(watch::Sender<Vec<Build>>);

#[derive(Debug)]
struct Build {
    /// A random number.
    number: u64,
    application: String,
    is_preview: bool,
}

/// The place of a build in the queue. It is given up on drop.
#[derive(Debug)]
pub struct Turn<'a> {
    queue: &'a BuildQueue,
    number: u64,
}

impl BuildQueue {
    /// Waits until fewer than `parallel` older builds are left. Those of previews only count for other previews, so
    /// that no branch can delay a fix. If it has to wait, first calls `on_wait` with the application of the oldest one.
    pub async fn wait(
        &self,
        application: &str,
        is_preview: bool,
        parallel: usize,
        on_wait: impl FnOnce(&str),
    ) -> Turn<'_> {
        let turn = Turn { queue: self, number: rand::random() };
        let counts = |build: &&Build| is_preview || !build.is_preview;
        let is_due =
            |builds: &Vec<Build>| builds.iter().filter(counts).take(parallel).any(|it| it.number == turn.number);
        self.0.send_modify(|builds| {
            builds.push(Build { number: turn.number, application: application.to_owned(), is_preview });
            if let Some(oldest) = builds.iter().find(counts).filter(|_| !is_due(builds)) {
                on_wait(&oldest.application);
            }
        });
        drop(self.0.subscribe().wait_for(is_due).await);
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.queue.0.send_modify(|builds| builds.retain(|build| build.number != self.number));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn previews_wait_for_all_builds_but_delay_only_each_other() {
        let queue = BuildQueue::default();
        let start = |is_preview| queue.wait("shop", is_preview, 1, |_| {}).now_or_never();
        let preview = start(true).unwrap();
        assert!(start(true).is_none());
        let _production = start(false).unwrap();
        drop(preview);
        assert!(start(true).is_none() && start(false).is_none());
    }
}
