//! The gRPC services of a manager. [`GrpcServices::guard`] checks callers before the body of a call
//! is read.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;

use futures::StreamExt as _;
use skep_manager_core::control::{Command, RequestId};
use skep_manager_core::outcome::ControlErrorKind;
use skep_model::encoding;
use skep_model::user::Principal;
use skep_raft_store::{Frames, RpcKind};
use skep_rpc::grpc::control_server::Control;
use skep_rpc::grpc::node_ca_server::NodeCa;
use skep_rpc::grpc::raft_server::Raft;
use skep_rpc::grpc::{
    CertificateRequest, ControlMessage, FreeSpaceReply, FreeSpaceRequest, IssuedCertificate, JoinRaftReply,
    JoinRaftRequest, RaftMessage, ReadIndexReply, ReadIndexRequest, RootCertificate, RootCertificateRequest,
};
use tonic::{Request, Response, Status, Streaming};

use crate::authorization::Permission;
use crate::ca_server::{self, CertificateDecision};
use crate::context::{ManagerContext, REACHABLE_WITHIN, ReadError};
use crate::raft_transport::Envelope;
use crate::transport::PeerInfo;

/// The implementation of all gRPC services of a manager.
#[derive(Clone)]
pub(crate) struct GrpcServices(pub(crate) Arc<ManagerContext>);

impl GrpcServices {
    /// Returns an interceptor that rejects callers without the `required` permission. It runs
    /// before the service reads the body of a call.
    pub(crate) fn guard(
        &self,
        required: Permission,
    ) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone + use<> {
        let context = self.0.clone();
        move |request| {
            context.check(&info(&request)?, required)?;
            Ok(request)
        }
    }

    async fn raft(&self, kind: RpcKind, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let info = info(&request)?;
        let message = request.into_inner();
        let store = &self.0.store;
        let envelope = Envelope { to: message.to, incarnation: message.incarnation };
        if let Some(incarnation) = envelope.other_incarnation(store) {
            return Ok(Response::new(RaftMessage { incarnation, ..RaftMessage::default() }));
        }
        self.0.check(&info, Permission::Manager)?;
        let answered = store.handle_rpc(envelope.to, kind, &message.body).await;
        let body = answered.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(RaftMessage { body, incarnation: message.incarnation, to: 0 }))
    }
}

/// Adds the caller's IP address to an address without a host, such as `:2377`.
fn complete_addr(addr: String, caller: IpAddr) -> String {
    let port = addr.strip_prefix(':').and_then(|port| port.parse().ok());
    port.map_or(addr, |port| SocketAddr::new(caller.to_canonical(), port).to_string())
}

fn info<T>(request: &Request<T>) -> Result<PeerInfo, Status> {
    request
        .extensions()
        .get::<PeerInfo>()
        .cloned()
        .ok_or_else(|| Status::internal("the connection has no peer information"))
}

#[tonic::async_trait]
impl NodeCa for GrpcServices {
    async fn get_root_certificate(
        &self,
        _request: Request<RootCertificateRequest>,
    ) -> Result<Response<RootCertificate>, Status> {
        // Prefer the root certificate in the store, because join tokens contain its digest. After a
        // CA rotation, this manager's TLS configuration may still have the old one.
        let root_pem = self.0.store.view().cluster().map(|cluster| cluster.root_ca.certificate_pem.clone());
        let certificate_pem = root_pem.unwrap_or_else(|| self.0.tls.identity().root_pem).into_bytes();
        Ok(Response::new(RootCertificate { certificate_pem }))
    }

    async fn issue_certificate(
        &self,
        request: Request<CertificateRequest>,
    ) -> Result<Response<IssuedCertificate>, Status> {
        let info = info(&request)?;
        let request = request.into_inner();
        // Read the latest cluster state (a linearizable read), so that rotated join tokens and
        // changed roles take effect on all managers immediately.
        let unavailable = |error: ReadError| Status::unavailable(error.to_string());
        let tables = self.0.read().await.map_err(unavailable)?;
        let decision = if request.expired_certificates.is_empty() {
            ca_server::decide(&request, info.identity.as_ref(), &tables, SystemTime::now())?
        } else {
            ca_server::decide_return(&request, &self.0.tls, &tables, SystemTime::now())?
        };
        let (subject, generation, tables) = match decision {
            CertificateDecision::Renew { subject, generation } => (subject, generation, tables),
            CertificateDecision::Admit { command, subject } => {
                self.0.execute(Principal::Root, *command).await.map_err(|error| match error.reason {
                    ControlErrorKind::Forbidden => Status::permission_denied(error.message),
                    _ => Status::unavailable(error.message),
                })?;
                // Read the cluster state again. The certificate contains the log index of that
                // state, and the new node must already exist at that index.
                (subject, 0, self.0.read().await.map_err(unavailable)?)
            }
        };
        let certificate = ca_server::sign(&request, subject, generation, &tables, SystemTime::now())?;
        tracing::info!(node = %subject.node, role = subject.role.as_str(), "issued a certificate");
        Ok(Response::new(certificate))
    }
}

#[tonic::async_trait]
impl Raft for GrpcServices {
    type ReplicateStream = Frames<Result<RaftMessage, Status>>;

    async fn replicate(
        &self,
        request: Request<Streaming<RaftMessage>>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        let (info, context) = (info(&request)?, self.0.clone());
        // The stream may outlast the sender's role, so each message is checked. Heartbeats tell the sender why it has ended.
        let requests = tokio_stream::StreamExt::map_while(request.into_inner(), move |message| {
            let RaftMessage { body, incarnation, to } = message.ok()?;
            context.check(&info, Permission::Manager).ok()?;
            Envelope { to, incarnation }.other_incarnation(&context.store).is_none().then_some((to, body))
        });
        let replies = self.0.store.handle_stream(requests.boxed()).take_until(self.0.stop.clone().cancelled_owned());
        Ok(Response::new(replies.map(|body| Ok(RaftMessage { body, ..RaftMessage::default() })).boxed()))
    }

    async fn append_entries(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.raft(RpcKind::AppendEntries, request).await
    }
    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.raft(RpcKind::Vote, request).await
    }
    async fn pre_vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.raft(RpcKind::PreVote, request).await
    }
    async fn transfer_leader(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.raft(RpcKind::TransferLeader, request).await
    }
    async fn hash_state(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.raft(RpcKind::HashState, request).await
    }
}

#[tonic::async_trait]
impl Control for GrpcServices {
    async fn execute(&self, request: Request<ControlMessage>) -> Result<Response<ControlMessage>, Status> {
        let message = request.into_inner();
        let (principal, command): (Principal, Command) =
            encoding::decode(&message.body).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let id =
            RequestId::from_bytes(&message.request_id).ok_or_else(|| Status::invalid_argument("invalid request id"))?;
        if self.0.dispatcher().is_none() {
            return Err(Status::failed_precondition("this manager is not the leader"));
        }
        let result = self.0.execute_locally(id, principal, command).await;
        if let Err(error) = &result
            && error.reason == ControlErrorKind::NotLeader
        {
            return Err(Status::failed_precondition(&error.message));
        }
        Ok(Response::new(ControlMessage { body: encoding::encode(&result), ..ControlMessage::default() }))
    }

    async fn read_index(&self, _request: Request<ReadIndexRequest>) -> Result<Response<ReadIndexReply>, Status> {
        let index = self.0.store.read_index().await.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let reachable = self.0.store.reachable(REACHABLE_WITHIN).into_iter().collect();
        Ok(Response::new(ReadIndexReply { index, reachable }))
    }

    async fn free_space(&self, _request: Request<FreeSpaceRequest>) -> Result<Response<FreeSpaceReply>, Status> {
        let bytes = self.0.store.free_bytes().map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(FreeSpaceReply { bytes }))
    }

    async fn join_raft(&self, request: Request<JoinRaftRequest>) -> Result<Response<JoinRaftReply>, Status> {
        let info = info(&request)?;
        let peer = self.0.check(&info, Permission::Manager)?;
        let request = request.into_inner();
        let addr = complete_addr(request.addr, info.addr.ip());
        self.0.join_raft(peer.node(), request.raft_id, &addr).await?;
        let managers = self.0.store.members().into_iter().map(|(_, addr)| addr).collect();
        Ok(Response::new(JoinRaftReply { managers }))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn address_without_a_host_gets_the_ip_of_the_caller() {
        for (caller, expected) in [("fd00::1", "[fd00::1]:2377"), ("::ffff:10.0.0.1", "10.0.0.1:2377")] {
            assert_eq!(super::complete_addr(":2377".into(), caller.parse().unwrap()), expected);
        }
    }
}
