//! A cluster of the real servers on simulated machines, which find each other by names such as `a-node-2`.

pub mod admin;
mod copies;
mod server;
mod settings;
mod whole;

pub use copies::Copies;
pub use server::{Claim, Exit, Role, Server};

use crate::distances;
use crate::journal::announce;
use crate::plan::{Plan, Shape, Workload};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_client::proto::SetConfigRequest;
use rangedb_client::{Client, Credentials, Options};
use rangedb_sim_disk::SimDisk;
use rangedb_sim_world::{Machine, now};
use settings::{CLIENT_PORT, ETCD_PORT, Installation};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

const START_LIMIT: Duration = Duration::from_secs(30);
const START_INTERVAL: Duration = Duration::from_millis(100);
const SECOND_CLUSTER: Shape = Shape { members: 1, nodes: 3, gateways: 2, replicas: 3 };

pub struct Cluster {
    pub name: &'static str,
    /// The replication factor.
    pub replicas: usize,
    pub installation: Rc<Installation>,
    /// Held while a server is added, moved or replaced. So at most one data folder is missing at a time.
    pub membership: Mutex<()>,
    servers: RefCell<Vec<Rc<Server>>>,
    split_keys: RefCell<BTreeSet<Bytes>>,
}

impl Cluster {
    /// Returns when all servers are ready, and the first range has its replicas.
    pub async fn start_all(plan: &Plan) -> Result<Vec<Self>> {
        plan.distances.apply();
        let mut clusters = vec![Self::new("a", plan)];
        if plan.workloads.contains(&Workload::Links) {
            let plan = Plan { shape: SECOND_CLUSTER, has_whole_servers: false, ..plan.clone() };
            clusters.push(Self::new("b", &plan));
        }
        try_join_all(clusters.iter().map(Self::found)).await?;
        Ok(clusters)
    }

    fn new(name: &'static str, plan: &Plan) -> Self {
        let shape = plan.shape;
        let (membership, servers, split_keys) = Default::default();
        let installation = Rc::new(Installation::new(plan));
        let cluster = Self {
            name,
            replicas: shape.replicas as usize,
            installation,
            membership,
            servers,
            split_keys,
        };
        for _ in 0..shape.members {
            let member =
                cluster.add(if plan.has_whole_servers { Role::Whole } else { Role::Member });
            cluster.installation.members.borrow_mut().insert(member.number, member.address());
        }
        for (role, count) in [(Role::Node, shape.nodes), (Role::Gateway, shape.gateways)] {
            for _ in cluster.servers_of(role).len() as u64..count {
                cluster.add(role);
            }
        }
        cluster
    }

    async fn found(&self) -> Result<()> {
        self.servers().iter().for_each(Server::start);
        until_started(async || self.check_ready()).await?;
        let (client, factor) = (self.client(), ("replication_factor", self.replicas.to_string()));
        let leases = self.installation.plan.lease_reads.then(|| ("lease_reads", "true".to_owned()));
        for (name, value) in
            [factor].into_iter().chain(leases).chain(self.installation.cluster_settings())
        {
            let request = SetConfigRequest { name: name.to_owned(), value, expected_version: 0 };
            client.admin().set_config(request).await.context(name)?;
        }
        until_started(async || admin::check_voters(&client, self.replicas).await).await?;
        announce(format_args!("cluster {} is ready", self.name));
        Ok(())
    }

    pub fn check_ready(&self) -> Result<()> {
        for server in self.servers() {
            ensure!(server.is_ready(), "{server} is not ready");
        }
        Ok(())
    }

    /// Those that belong to it now, whether they run or not.
    pub fn servers(&self) -> Vec<Rc<Server>> {
        self.servers.borrow().clone()
    }

    pub fn servers_of(&self, role: Role) -> Vec<Rc<Server>> {
        let has_role = |server: &Rc<Server>| [role, Role::Whole].contains(&server.role);
        self.servers().into_iter().filter(has_role).collect()
    }

    /// Adds a server with an empty folder, which the caller starts.
    pub fn add(&self, role: Role) -> Rc<Server> {
        let (machine, number) = self.new_machine(role);
        let (host, disk) = (machine.name(), SimDisk::new(machine.name()));
        let (installation, state) = (Rc::clone(&self.installation), Default::default());
        self.adopt(Server { machine, role, number, host, disk, installation, state })
    }

    /// Copies a data folder to a new machine. The result does not run, and does not belong to the cluster.
    pub fn copy(&self, original: &Server) -> Server {
        let Server { role, number, .. } = *original;
        let (machine, _) = self.new_machine(role);
        let (host, disk) = (machine.name(), original.disk.copy_to(machine.name()));
        let (installation, state) = (Rc::clone(&self.installation), Default::default());
        Server { machine, role, number, host, disk, installation, state }
    }

    fn new_machine(&self, role: Role) -> (Machine, u64) {
        let prefix = format!("{}-{}-", self.name, <&str>::from(role));
        let number = Machine::all().filter(|it| it.name().starts_with(&prefix)).count() as u64 + 1;
        let machine = Machine::new(format!("{prefix}{number}"));
        distances::place(machine, number);
        (machine, number)
    }

    pub fn adopt(&self, server: Server) -> Rc<Server> {
        let server = Rc::new(server);
        self.servers.borrow_mut().push(Rc::clone(&server));
        server
    }

    /// Ends a server for good. Placement is not told.
    pub fn retire(&self, server: Claim) {
        server.kill();
        server.state.is_retired.set(true);
        self.servers.borrow_mut().retain(|other| other.machine != server.machine);
    }

    /// A client of all gateways, for the calling machine. It begins with a random one.
    pub fn client(&self) -> Client {
        connect(self.endpoints())
    }

    /// A client of one gateway, for the calling machine. The index wraps around.
    pub fn client_of(&self, gateway: usize) -> Client {
        let endpoints = self.endpoints();
        connect(vec![endpoints[gateway % endpoints.len()].clone()])
    }

    /// A client of these gateways, for the calling machine. It begins with the first one.
    pub fn client_in_order(gateways: &[Rc<Server>]) -> Client {
        let endpoints = gateways.iter().map(|it| format!("{}:{CLIENT_PORT}", it.host));
        let options = Options { prefer_first: true, ..Options::default() };
        Client::connect_lazy(endpoints, &Credentials::default(), options)
            .expect("the endpoints are valid")
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.gateway_ports(CLIENT_PORT)
    }

    pub fn etcd_endpoints(&self) -> Vec<String> {
        self.gateway_ports(ETCD_PORT)
    }

    fn gateway_ports(&self, port: u16) -> Vec<String> {
        self.servers_of(Role::Gateway).iter().map(|it| format!("{}:{port}", it.host)).collect()
    }

    /// Names a key at which the administrator splits and merges ranges.
    pub fn offer_split_key(&self, key: impl Into<Bytes>) {
        self.split_keys.borrow_mut().insert(key.into());
    }

    pub fn split_keys(&self) -> Vec<Bytes> {
        self.split_keys.borrow().iter().cloned().collect()
    }
}

async fn until_started(check: impl AsyncFn() -> Result<()>) -> Result<()> {
    let deadline = now() + START_LIMIT;
    loop {
        match timeout(START_LIMIT, check()).await? {
            Err(_) if now() < deadline => sleep(START_INTERVAL).await,
            result => return result,
        }
    }
}

pub fn connect(endpoints: Vec<String>) -> Client {
    let options = Options { timeout: crate::pace::patient_timeout(), ..Options::default() };
    Client::connect_lazy(endpoints, &Credentials::default(), options)
        .expect("the endpoints are valid")
}
