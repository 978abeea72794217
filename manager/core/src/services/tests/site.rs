//! A simulated cluster that serves a domain, for the tests about losing and rebooting nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_model::container::Mount;
use skep_model::dns::{DnsControl, DnsProvider};
use skep_model::node::{NodeVolume, RaftMember};
use skep_model::reboot::BootId;
use skep_model::route::Route;
use skep_model::user::Principal;
use skep_model::{NetworkSpec, Node, NodeId, NodeState, SecretBytes, ServiceSpec};
use skep_tables::{Action, Transaction};

use super::{World, replicated};
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use crate::routes::dns::{self, DnsAction, DnsCommand, DnsPlanner, DnsReply};

pub(crate) const HOST: &str = "shop.example.com";

/// Three nodes with the addresses 10.9.0.1 to 10.9.0.3. The service `shop` has two replicas, and a route for [`HOST`].
pub(crate) struct Site {
    pub(crate) world: World,
    pub(crate) leader: u64,
    /// The records of [`HOST`] at the provider.
    pub(crate) records: DnsReply,
    pub(crate) dns: DnsPlanner,
}

impl Site {
    /// The first `managers` nodes are managers.
    pub(crate) fn new(managers: u8) -> Self {
        let mut world = World::new(3, replicated(0));
        world.write(vec![Action::Create(skep_model::fixtures::cluster().into())]);
        for number in 1..=3 {
            world.node(number.into(), |node| {
                node.status.addr = format!("10.9.0.{number}");
                node.description.boot = Some(BootId::random());
                node.description.routed_subnets = vec!["10.9.0.0/24".parse().unwrap()];
                node.raft = (number <= managers).then(|| RaftMember { raft_id: number.into(), addr: String::new() });
                if node.raft.is_some() {
                    node.spec.role = skep_model::NodeRole::Manager;
                }
            });
        }
        let mut site = Self { world, leader: 1, records: DnsReply::default(), dns: DnsPlanner::default() };
        site.execute(Command::CreateNetwork { application: None, spec: NetworkSpec::ingress() }).unwrap();
        site.create("shop", 2, |spec| spec.routes = vec![Route { port: 80, ..Route::at(HOST) }]);
        site
    }

    pub(crate) fn node(&self, number: u128) -> &Node {
        self.world.tables.nodes.get(NodeId::from_u128(number)).unwrap()
    }

    pub(crate) fn quorum(&self) -> Quorum {
        let members = |is_counted: fn(&Node) -> bool| {
            let nodes = self.world.tables.nodes.iter().filter(|node| is_counted(node));
            nodes.filter_map(|node| Some(node.raft.as_ref()?.raft_id)).collect()
        };
        let reachable = members(|node| node.status.state == NodeState::Ready);
        Quorum { leader: self.leader, voters: members(|_| true), reachable, ..Quorum::default() }
    }

    pub(crate) fn write(&mut self, transaction: Transaction) {
        if !transaction.is_empty() {
            self.world.write(transaction.actions);
        }
    }

    pub(crate) fn execute(&mut self, command: Command) -> Result<(), String> {
        let World { tables, now, .. } = &self.world;
        let changed = change(tables, &self.quorum(), RequestId::random(), Principal::Root, command, *now);
        self.write(changed.map_err(|error| error.message)?.0);
        Ok(())
    }

    pub(crate) fn create(&mut self, name: &str, replicas: u64, edit: impl FnOnce(&mut ServiceSpec)) {
        let mut spec = ServiceSpec { name: name.into(), ..replicated(replicas) };
        Arc::make_mut(&mut spec.task_template).container.image = "app:1".into();
        edit(&mut spec);
        self.execute(Command::CreateService { application: None, spec }).unwrap();
        self.pass(10);
    }

    /// Creates the service `db` with the volume `data`. Returns the number of its node.
    pub(crate) fn create_database(&mut self) -> u128 {
        let mount = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
        self.create("db", 1, |spec| Arc::make_mut(&mut spec.task_template).container.mounts.push(mount));
        let number = self.nodes_of("db")[0];
        let volume = NodeVolume { name: "data".into(), created: self.world.now, ..NodeVolume::default() };
        self.world.node(number, |node| node.description.volumes = vec![volume]);
        self.pass(1);
        number
    }

    /// Returns the numbers of the nodes on which a service runs, in ascending order.
    pub(crate) fn nodes_of(&self, service: &str) -> Vec<u128> {
        let tables = &self.world.tables;
        let tasks = tables.tasks_of_service(tables.services.by_name(service).unwrap().id);
        let running = tasks.filter(|task| task.is_runnable() && task.status.state == skep_model::TaskState::Running);
        let mut nodes: Vec<_> = running.map(|task| u128::from_be_bytes(task.node_id.unwrap().to_bytes())).collect();
        nodes.sort_unstable();
        nodes
    }

    pub(crate) fn connect_dns(&mut self) {
        let provider = DnsProvider::Command { script: SecretBytes::default() };
        self.execute(Command::Dns { command: DnsCommand::Connect { provider, ttl_seconds: None } }).unwrap();
        self.pass(1);
    }

    /// Lets somebody else point [`HOST`] at these nodes.
    pub(crate) fn point_by_hand(&mut self, nodes: &[u8]) {
        let addresses = nodes.iter().map(|&number| IpAddr::from([10, 9, 0, number])).collect();
        self.records = DnsReply { control: DnsControl::Foreign, addresses };
        self.dns = DnsPlanner::default();
        self.pass(1);
    }

    /// Returns the last byte of each address of [`HOST`].
    pub(crate) fn in_dns(&self) -> Vec<u8> {
        let last_byte = |address: &IpAddr| address.to_string().rsplit('.').next().unwrap().parse().unwrap();
        self.records.addresses.iter().map(last_byte).collect()
    }

    pub(crate) fn set_state(&mut self, number: u128, state: NodeState) {
        let now = self.world.now;
        self.world.node(number, |node| (node.status.state, node.status.since) = (state, now));
    }

    /// Lets the orchestrator, the workers and the DNS provider take their steps.
    pub(crate) fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.world.pass(Duration::from_secs(1));
            let (transaction, plan) = self.dns.plan(&self.world.tables, self.world.now);
            self.write(transaction);
            for request in plan.requests {
                let reply = Ok(self.answer(&request.action));
                self.write(dns::record(&self.world.tables, &request, &reply, self.world.now));
                self.dns.handle_end(request, true, self.world.now);
            }
        }
    }

    fn answer(&mut self, action: &DnsAction) -> DnsReply {
        match action {
            DnsAction::Resolve => return DnsReply { control: DnsControl::Unknown, ..self.records.clone() },
            DnsAction::Publish { may_adopt: false, .. } if self.records.control == DnsControl::Foreign => {}
            DnsAction::Publish { addresses, .. } if addresses.is_empty() => {}
            DnsAction::Publish { addresses, .. } => {
                self.records = DnsReply { control: DnsControl::Managed, addresses: BTreeSet::clone(addresses) };
            }
            DnsAction::Delete { .. } => self.records = DnsReply::default(),
        }
        self.records.clone()
    }
}
