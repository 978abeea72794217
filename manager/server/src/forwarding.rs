//! Forwards clients' commands from any manager to the leader.
//!
//! An election takes a moment, and a leader can fail while it works on a command. The command is
//! then sent to the next leader. That is safe because no command takes effect twice: a command that
//! creates an object contains the object's id, and one that changes an object contains the version
//! that it changes.

use std::time::Duration;

use skep_manager_core::control;
use skep_manager_core::control::{Command, RequestId};
use skep_manager_core::outcome::{ControlError, ControlErrorKind, Outcome};
use skep_model::encoding;
use skep_model::user::Principal;
use skep_rpc::grpc::ControlMessage;
use skep_rpc::grpc::control_client::ControlClient;
use tonic::{Code, Status};

use crate::context::{LEADER_POLL_INTERVAL, LEADER_TIMEOUT, ManagerContext};
use crate::raft_transport::MESSAGE_LEN_MAX;
use crate::transport::was_not_sent;

/// How long a manager waits for the leader to answer a forwarded request.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to keep waiting for the old leader's reply after a new leader was elected.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_millis(20);

impl ManagerContext {
    /// Executes a command on the leader. If there is no leader, waits for an election.
    pub(crate) async fn execute(&self, principal: Principal, command: Command) -> Result<Outcome, ControlError> {
        let request = RequestId::random();
        let deadline = tokio::time::Instant::now() + LEADER_TIMEOUT;
        // The error of the last attempt whose outcome is unknown, if there was one.
        let mut unknown = None;
        loop {
            let error = match self.try_execute(request, principal, &command).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            match error.reason {
                // The attempt had no effect, so it is safe to repeat.
                ControlErrorKind::NotLeader => {}
                ControlErrorKind::Unknown => unknown = Some(error),
                // An error such as "already exists" can mean that an earlier attempt has succeeded.
                // If an earlier attempt had an unknown outcome, look for its effect in the cluster
                // state.
                _ => match unknown {
                    None => return Err(error),
                    Some(unknown) => {
                        let Ok(tables) = self.read().await else { return Err(unknown) };
                        return control::outcome_after_retry(&tables, request, &command, error, unknown);
                    }
                },
            }
            if tokio::time::Instant::now() >= deadline {
                let no_leader = || ControlError::new(ControlErrorKind::Unavailable, self.explain_no_leader());
                return Err(unknown.unwrap_or_else(no_leader));
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Makes one attempt to execute a command on the manager that this one regards as the leader.
    /// The error's reason is [`NotLeader`](ControlErrorKind::NotLeader) only if the command
    /// certainly had no effect.
    async fn try_execute(
        &self,
        request: RequestId,
        principal: Principal,
        command: &Command,
    ) -> Result<Outcome, ControlError> {
        let leadership = self.store.leadership().borrow().clone();
        if leadership.is_leader {
            return match self.dispatcher() {
                Some(_) => self.execute_locally(request, principal, command.clone()).await,
                // This manager was just elected and is still catching up.
                None => Err(ControlError::not_leader()),
            };
        }
        let addr = leadership.leader_addr.ok_or_else(ControlError::not_leader)?;
        self.forward(&addr, request, principal, command).await
    }

    /// Sends a command to the leader at `addr`, and waits for its answer or for the election of another leader.
    async fn forward(
        &self,
        addr: &str,
        request: RequestId,
        principal: Principal,
        command: &Command,
    ) -> Result<Outcome, ControlError> {
        let channel =
            self.channels.to(addr).map_err(|error| ControlError::new(ControlErrorKind::Unavailable, error))?;
        let mut client = ControlClient::new(channel).max_decoding_message_size(MESSAGE_LEN_MAX);
        let message =
            ControlMessage { body: encoding::encode(&(principal, command)), request_id: request.to_bytes().to_vec() };
        let answer = tokio::select! {
            answer = tokio::time::timeout(FORWARD_TIMEOUT, client.execute(message)) => answer,
            () = async {
                self.wait_for_leader_change(addr).await;
                tokio::time::sleep(LATE_REPLY_TIMEOUT).await;
            } => return Err(unknown_outcome("another manager was elected")),
        };
        match answer {
            Ok(Ok(reply)) => encoding::decode::<Result<Outcome, ControlError>>(&reply.into_inner().body)
                .map_err(|error| ControlError::new(ControlErrorKind::Unavailable, error))?,
            Ok(Err(status)) => Err(failed_call(&status)),
            Err(_) => Err(unknown_outcome(&format!("it did not answer within {FORWARD_TIMEOUT:?}"))),
        }
    }
}

/// Converts the gRPC status of a failed call to the leader into a [`ControlError`]. The result has
/// the reason `Unknown` if the leader may have executed the command.
fn failed_call(status: &Status) -> ControlError {
    match status.code() {
        // The other manager is not the leader, or never got the command.
        Code::FailedPrecondition => ControlError::not_leader(),
        _ if was_not_sent(status) => ControlError::not_leader(),
        // It has refused the call before it looked at the command.
        Code::Unauthenticated
        | Code::PermissionDenied
        | Code::NotFound
        | Code::InvalidArgument
        | Code::Unimplemented => ControlError::new(ControlErrorKind::Unavailable, status.message()),
        _ => unknown_outcome(status.message()),
    }
}

fn unknown_outcome(reason: &str) -> ControlError {
    let message = format!(
        "lost the leader while it executed this command ({reason}): check whether the change was made before you repeat it"
    );
    ControlError::new(ControlErrorKind::Unknown, message)
}
