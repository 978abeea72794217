//! The sender of a request.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use skep_api_types::team::AuditEntry;
use skep_model::user::{Principal, Role};
use skep_model::{Timestamp, User};
use skep_raft_store::Tables;

use crate::ApiError;
/// The place from which a request comes.
#[derive(Debug, Default)]
pub struct Source {
    /// The process at the other end of a Unix socket, and its user ID.
    process: Option<(i32, u32)>,
    /// The account on the host, which may be empty, and the origin.
    described: OnceLock<(String, String)>,
}

impl Source {
    #[must_use]
    pub fn process(pid: i32, uid: u32) -> Arc<Self> {
        Arc::new(Self { process: Some((pid, uid)), described: OnceLock::new() })
    }

    #[must_use]
    pub fn named(account: String, origin: String) -> Arc<Self> {
        Arc::new(Self { process: None, described: (account, origin).into() })
    }

    /// Returns the account and the origin. For a process, these are the login that has led to it, also
    /// through `sudo`, and the address in its SSH session.
    pub fn describe(&self) -> &(String, String) {
        self.described.get_or_init(|| {
            let Some((pid, uid)) = self.process else { return Default::default() };
            let read = |path: String| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
            let login =
                read(format!("/proc/{pid}/loginuid")).parse().ok().filter(|&id: &u32| id != u32::MAX && uid == 0);
            let id = login.unwrap_or(uid).to_string();
            let accounts = read("/etc/passwd".into());
            let account =
                accounts.lines().find(|line| line.split(':').nth(2) == Some(&id)).and_then(|it| it.split(':').next());
            let variables = read(format!("/proc/{pid}/environ"));
            let ssh = variables
                .split('\0')
                .find_map(|it| it.strip_prefix("SSH_CONNECTION=")?.split(' ').next()?.parse().ok());
            let origin = ssh.map_or_else(|| "local".to_owned(), |address: IpAddr| format!("{address} (SSH)"));
            (account.unwrap_or(&id).to_owned(), origin)
        })
    }
}

/// The sender of a request. As an argument of a handler, it fails a request that has none.
#[derive(Clone, Debug)]
pub struct Caller {
    pub identity: Identity,
    pub source: Arc<Source>,
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, ApiError> {
        head.extensions.get().cloned().ok_or_else(|| ApiError::forbidden("the sender of this request is not known"))
    }
}

impl Caller {
    #[must_use]
    pub fn principal(&self) -> Principal {
        match &self.identity {
            Identity::Root => Principal::Root,
            Identity::User(user) => Principal::User(user.id),
        }
    }

    /// Returns the name of the user, or `root` with the account on the host.
    #[must_use]
    pub fn name(&self) -> String {
        match (&self.identity, self.source.describe().0.as_str()) {
            (Identity::User(user), _) => user.spec.name.clone(),
            (Identity::Root, "" | "root") => "root".to_owned(),
            (Identity::Root, account) => format!("root ({account})"),
        }
    }

    #[must_use]
    pub fn role(&self) -> Role {
        match &self.identity {
            Identity::Root => Role::Admin,
            Identity::User(user) => user.spec.role,
        }
    }

    /// Returns whether the caller may see the variables, commands, labels and configs of an owner.
    pub fn may_see_details(&self, tables: &Tables, owner: skep_model::Owner) -> bool {
        match &self.identity {
            Identity::Root => true,
            Identity::User(user) => skep_manager_core::access::may_see_details(tables, user, owner),
        }
    }

    pub(crate) fn entry(&self, action: String) -> AuditEntry {
        let origin = self.source.describe().1.clone();
        AuditEntry { time: now(), user: self.name(), origin, action, ..AuditEntry::default() }
    }
}

/// Who a caller is.
#[derive(Clone, Debug)]
pub enum Identity {
    Root,
    User(Arc<User>),
}

pub fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}
