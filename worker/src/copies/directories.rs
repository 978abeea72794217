//! Notices that the user's directory of a copy was deleted or replaced.
//!
//! Such a copy lacks all of its writes. It reports the lowest generation, like a disk that has returned to the past.

use std::path::Path;
use std::time::Duration;

use skep_host_files::identity::directory_inode;
use skep_model::managed_volume::{CopyId, CopyReport, CopyState, Generation};
use skep_model::node_path::InodeId;
use skep_model::work::{CopyOrder, CopyOrigin};

use super::CopyKeeper;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the expected and the present inode, if a current copy is a user's directory.
fn inodes(order: &CopyOrder) -> Option<(Option<InodeId>, Option<InodeId>)> {
    let CopyOrigin::Directory(path, expected) = &order.origin else { return None };
    (order.state == CopyState::Current).then(|| (*expected, directory_inode(Path::new(path))))
}

/// Returns whether the directory of a copy that a task has used is no longer in its place.
pub(super) fn is_replaced(order: &CopyOrder) -> bool {
    order.generation > Generation::default()
        && inodes(order).is_some_and(|(expected, present)| expected.is_some() && expected != present)
}

pub(super) fn add_to_reports(orders: &[CopyOrder], reports: &mut [CopyReport]) {
    for order in orders {
        let Some((_, present)) = inodes(order) else { continue };
        let Some(report) = reports.iter_mut().find(|report| report.id == order.id) else { continue };
        report.inode = present;
        if is_replaced(order) {
            report.generation = Generation::default();
        }
    }
}

impl CopyKeeper {
    /// Fails if the directory of one of these copies was replaced. That can happen at any time, so work that reads a
    /// copy asks again at its end.
    pub(crate) fn require_same_directories(&self, copies: &[CopyId]) -> Result<(), String> {
        match copies.iter().filter_map(|&copy| self.order(copy)).find(is_replaced) {
            Some(order) => Err(format!("the directory of volume {} was replaced: see 'skep why'", order.volume)),
            None => Ok(()),
        }
    }

    /// Causes a new report whenever a directory changes, or the leader expects another one. Never returns.
    pub(crate) async fn watch_directories(&self) {
        let mut orders = self.orders.subscribe();
        let mut reported = Vec::new();
        loop {
            let latest = orders.borrow_and_update().clone().unwrap_or_default();
            let found: Vec<_> = latest.iter().filter_map(|it| Some((inodes(it)?, is_replaced(it)))).collect();
            if found != reported {
                reported = found;
                self.sizes.send_modify(|_| ());
            }
            tokio::select! {
                _ = orders.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if !reported.is_empty() => {}
            }
        }
    }
}
