//! The one-time links to the dashboard that have not been used yet.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::user::Principal;

use crate::caller::now;
/// The right to use the dashboard under one host name, as one caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub(crate) principal: Principal,
    /// The account on a host from which root has asked for the link.
    pub(crate) account: String,
    pub(crate) host: String,
    pub(crate) expires: Timestamp,
}

/// The links that this manager has created, by their secrets, each with its end.
#[derive(Default)]
pub(crate) struct Links(Mutex<BTreeMap<String, (Session, Timestamp)>>);

impl Links {
    pub(crate) fn unexpired(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, (Session, Timestamp)>> {
        let mut links = self.0.lock();
        links.retain(|_, (_, end)| *end > now());
        links
    }

    pub(crate) fn take(&self, secret: &str) -> Option<Session> {
        self.unexpired().remove(secret).map(|(session, _)| session)
    }
}
