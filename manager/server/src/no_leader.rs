//! Explains to a user why a manager has no leader.

use std::time::Duration;

use skep_manager_core::outcome::NO_LEADER;
use skep_model::condition::SLOW_SYNC;

/// The state of the other managers, as seen by a manager that has no leader.
#[derive(Debug, Default)]
pub(crate) struct Contacts {
    /// The address under which the others know this manager.
    pub(crate) own_addr: String,
    /// The addresses of the other voting managers that answer this one.
    pub(crate) answering: Vec<String>,
    /// The addresses of the other voting managers that do not answer.
    pub(crate) silent: Vec<String>,
    /// The address of a manager that has run a disaster recovery without this one.
    pub(crate) recovered: Option<String>,
    /// Whether this manager has just started or voted.
    pub(crate) is_electing: bool,
    pub(crate) sync_time: Duration,
}

impl Contacts {
    /// Returns the error message for a read or write that found no leader.
    ///
    /// Suggests a disaster recovery only if no other manager answers. It discards all changes that
    /// this manager has not received.
    pub(crate) fn explain(&self) -> String {
        let Self { own_addr, answering, silent, recovered, is_electing, sync_time } = self;
        let has_majority = answering.len() + 1 > silent.len();
        let is_alone = answering.is_empty();
        let answering = answering.join(", ");
        let silent = silent.join(", ");
        match recovered {
            Some(addr) => format!(
                "This node is no longer a manager: the cluster was recovered without it on {addr}. Run the command there."
            ),
            None if is_alone && silent.is_empty() => NO_LEADER.to_owned(),
            None if is_alone => format!(
                "{NO_LEADER} No other manager answers: {silent}. Check these hosts, and this host's network. If \
                 their addresses have changed, run 'skep swarm reconnect' with the new ones. Only if \
                 they are lost for good, run 'skep swarm init --force-new-cluster' here."
            ),
            None if has_majority && *is_electing && *sync_time >= SLOW_SYNC => format!(
                "The managers are electing a leader: try again in some seconds. An election needs several syncs, and \
                 this manager's disk takes {:.1} s for each.",
                sync_time.as_secs_f64()
            ),
            None if has_majority && *sync_time >= SLOW_SYNC => format!(
                "This manager hears from no leader, and its disk takes {:.1} s for each sync, which slows elections: try \
                 again in a minute. If a command works on {answering} but not here, check that they can connect to {own_addr}.",
                sync_time.as_secs_f64()
            ),
            None if has_majority => format!(
                "This manager hears from no leader, although other managers answer it: {answering}. Run the command on \
                 one of them. If it works there, they cannot connect to {own_addr}: check the firewall, and that this \
                 host still has that address."
            ),
            None => format!("{NO_LEADER} Answering: {answering}. Not answering: {silent}."),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_on_a_slow_disk_is_not_blamed_on_the_firewall() {
        let (answering, sync_time) = (vec!["a".to_owned()], Duration::from_millis(1040));
        let contacts = Contacts { answering, is_electing: true, sync_time, ..Contacts::default() };
        assert!(contacts.explain().ends_with("this manager's disk takes 1.0 s for each."));
        let between_elections = Contacts { is_electing: false, ..contacts };
        assert!(between_elections.explain().contains("its disk takes 1.0 s"));
        assert!(Contacts { sync_time: Duration::ZERO, ..between_elections }.explain().contains("firewall"));
    }

    #[test]
    fn recovery_is_only_suggested_if_no_other_manager_answers() {
        for (answering, silent, expected) in [
            (0, 2, "--force-new-cluster"),
            (2, 0, "still has that address"),
            (1, 1, "still has that address"),
            (1, 3, "Not answering: s"),
            (1, 2, "Not answering: s"),
        ] {
            let (answering, silent) = (vec!["a".to_owned(); answering], vec!["s".to_owned(); silent]);
            let contacts = Contacts { answering, silent, ..Contacts::default() };
            let message = contacts.explain();
            assert!(message.contains(expected), "{message}");
            assert_eq!(message.contains("--force-new-cluster"), contacts.answering.is_empty(), "{message}");
            let message = Contacts { recovered: Some("r".into()), ..contacts }.explain();
            assert!(!message.contains("--force-new-cluster"), "{message}");
        }
    }
}
