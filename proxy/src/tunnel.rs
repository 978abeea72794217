//! Copies data in both directions after a task has switched protocols, as for a WebSocket.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep, timeout};

use crate::tasks::Lease;

/// Runs a tunnel until both sides have closed it, one has failed, or it has been idle for too long.
/// It counts as an open request for that time, but ends when the last task of its service is withdrawn.
pub(crate) async fn run(client: OnUpgrade, task: OnUpgrade, lease: Lease, idle_timeout: Duration) {
    let upgrades = timeout(idle_timeout, async { tokio::try_join!(client, task) });
    let Ok(Ok((client, task))) = upgrades.await else { return };
    let mut client = TokioIo::new(client);
    let mut task = TokioIo::new(task);
    let mut copy = pin!(tokio::io::copy_bidirectional(&mut client, &mut task));
    let mut idle = pin!(sleep(idle_timeout));
    let copied = poll_fn(|cx| {
        if copy.as_mut().poll(cx).is_ready() || idle.is_elapsed() {
            return Poll::Ready(());
        }
        // Apart from the timer, only progress on one of the sockets wakes this future.
        idle.as_mut().reset(Instant::now() + idle_timeout);
        idle.as_mut().poll(cx)
    });
    lease.task.end_streams.run_until_cancelled(copied).await;
}
