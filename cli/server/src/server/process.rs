//! A running `server`: its parts, the peer port, and its way into a new quorum.
//!
//! Invariant: a member's place is stored only after it belongs to its quorum.

use super::admission::take_place;
use super::discovery::FounderPort;
use super::folder::{NODE_DIR, ServerFolder};
use super::listeners::Listeners;
use super::role::{Membership, Role};
use super::seat::{FIRST_VOTERS, FIRST_VOTERS_WAIT_MAX, Seat};
use super::settings::Settings;
use super::siblings;
use crate::error::ServerError;
use crate::parts::memory_shares::MemoryShares;
use crate::parts::{CHECK_INTERVAL, Composition, Parts, check_engine};
use rangedb_host::{Tasks, boxed};
use rangedb_service::grpc::{Port, PortService, ProcessKind, serve_port};
use rangedb_service::memory::bounded;
use rangedb_service::server::{DirectCalls, Ports, Running};
use rangedb_service::{Health, error_chain};
use std::cell::Cell;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long the connections of the peer port may take to end, after the parts have stopped.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_millis(200);

/// The process of `rangedb-cli server`.
pub struct ServerProcess {
    parts: Parts,
    /// Locked by the one call of `failure`.
    seat: tokio::sync::Mutex<Seat>,
    role: Role,
    /// Not ready while the cluster is being founded, or grows to three copies, with this server.
    founding: Health,
    has_outdated_members: Cell<bool>,
    peer_port: Tasks,
}

impl ServerProcess {
    /// Returns once the parts run, which may have to wait for other servers.
    pub async fn start(settings: Settings) -> Result<Self, ServerError> {
        let memory = MemoryShares::of(bounded(settings.memory_limit), 1)?;
        let Listeners { peer, gateway, early_http, internal } =
            Listeners::open(&settings).map_err(|error| ServerError::Other(error_chain(&error)))?;
        siblings::check(&settings)?;
        let folder = Arc::new(ServerFolder::open(settings.data_dir())?);
        let (peer_port, security) = (Tasks::default(), internal.security.clone());
        let (shared, stop) = (Arc::new(internal.shared.clone()), peer_port.cancel.clone());
        let service: Arc<dyn PortService> =
            if settings.is_founder() { Arc::new(FounderPort(shared)) } else { shared };
        peer_port.tracker.spawn(boxed(serve_port(service, peer, Port::Internal, security, stop)));
        let node_ports = internal.of(ProcessKind::StorageNode)?;
        let data_dir = folder.path.join(NODE_DIR);
        check_engine(&rangedb_storage_node::Settings {
            data_dir,
            ..settings.storage_node.clone()
        })?;
        let direct = DirectCalls::at([settings.peer_address().to_owned()]);
        let health = Health::new();
        health.set_ready(true);
        let mut seat =
            Seat { member: None, folder, settings, ports: internal, memory, direct, health };
        let (role, gateway) = take_place(&mut seat, early_http, gateway).await?;
        let founding = Health::new();
        match &role {
            Role::Settled(it) if it.member_id.is_none() && it.members.len() < FIRST_VOTERS => {
                founding.set_not_ready("placement and the first range are being replicated");
            }
            Role::Settled(_) => founding.set_ready(true),
            Role::Candidate { .. } => founding.set_not_ready("the first range is being replicated"),
        }
        let composition = compose(&seat, &role, (node_ports, gateway), founding.clone());
        let parts = match Parts::start(composition).await {
            Ok(parts) => parts,
            Err(failure) => {
                seat.stop_member().await;
                return Err(failure);
            }
        };
        let (seat, has_outdated_members) = (seat.into(), Cell::new(false));
        Ok(Self { parts, seat, role, founding, has_outdated_members, peer_port })
    }

    /// As its HTTP port reports it.
    pub fn is_ready(&self) -> bool {
        self.parts.is_ready()
    }

    /// Follows a candidate into its quorum, and then placement's decisions about its seat. Resolves only if the process
    /// must end.
    async fn follow_seat(&self) -> String {
        let mut seat = self.seat.lock().await;
        let settled = tokio::select! {
            settled = self.follow_founding(&seat) => settled,
            reason = seat.member_failure(), if !matches!(self.role, Role::Settled(_)) => Err(reason),
        };
        match settled {
            Ok(membership) => seat.keep(membership, &self.founding).await,
            Err(reason) => reason,
        }
    }

    /// Returns the stored place of the server, or why the process must end.
    async fn follow_founding(&self, seat: &Seat) -> Result<Membership, String> {
        let (member_id, expected) = match &self.role {
            Role::Settled(membership) => return Ok(membership.clone()),
            Role::Candidate { member_id, members, .. } => (member_id, members),
        };
        let member = &seat.member.as_ref().expect("a candidate has started its member").server;
        let (cluster_id, members) = loop {
            let members = member.members();
            match member.cluster_id() {
                Some(id) if member.is_ready() && members.contains_key(member_id) => {
                    break (id, members);
                }
                _ => sleep(CHECK_INTERVAL).await,
            }
        };
        let is_outdated =
            members.iter().any(|(id, at)| expected.get(id).is_some_and(|it| it != at));
        let wanted = if members.len() >= FIRST_VOTERS { FIRST_VOTERS } else { 1 };
        let membership = Membership { cluster_id, member_id: Some(*member_id), members };
        seat.store(membership.clone()).await.map_err(|error| error.to_string())?;
        if is_outdated {
            self.has_outdated_members.set(true);
            return Err("--peers of the founder has changed since this server started".to_owned());
        }
        let replicated = async {
            while member.first_range_voters() < wanted {
                sleep(CHECK_INTERVAL).await;
            }
        };
        if timeout(FIRST_VOTERS_WAIT_MAX, replicated).await.is_err() {
            tracing::info!(
                "the first range has too few replicas; `rangedb-cli admin cluster status` says why"
            );
        }
        self.founding.set_ready(true);
        Ok(membership)
    }
}

impl Running for ServerProcess {
    async fn failure(&self) -> String {
        tokio::select! {
            reason = self.parts.serve() => reason,
            reason = self.follow_seat() => reason,
        }
    }

    fn needs_restart(&self) -> bool {
        self.has_outdated_members.get() || self.parts.needs_restart()
    }

    fn is_removed(&self) -> bool {
        self.parts.is_removed()
    }

    fn drain_delay(&self) -> Duration {
        self.parts.drain_delay()
    }

    async fn stop(self) -> Result<(), impl std::error::Error> {
        let mut seat = self.seat.into_inner();
        self.parts.with_member(seat.member.take().map(|member| member.server)).stop().await;
        // What is still open belongs to no part any more.
        let _late = timeout(CONNECTIONS_TIMEOUT, self.peer_port.stop()).await;
        Ok::<_, Infallible>(())
    }
}

fn compose(
    seat: &Seat,
    role: &Role,
    (node_ports, gateway_ports): (Ports, Ports),
    founding: Health,
) -> Composition {
    let (settings, (_, members, cluster_id)) = (&seat.settings, role.place());
    let (address, certs_dir) = (settings.peer_address().to_owned(), &settings.certs_dir);
    let node = rangedb_storage_node::Settings {
        data_dir: settings.data_dir().join(NODE_DIR),
        listen: address.clone(),
        advertise: Some(address),
        placement: members.values().cloned().collect(),
        locality: settings.locality(),
        tier: settings.tier.unwrap_or(settings.storage_node.tier),
        certs_dir: certs_dir.clone(),
        ..settings.storage_node.clone()
    };
    let gateway = rangedb_gateway::Settings {
        listen: settings.client_address.clone(),
        http_listen: gateway_ports.http_address.to_string(),
        advertise: settings.gateway.advertise.clone().or(client_address(settings, &gateway_ports)),
        placement: node.placement.clone(),
        certs_dir: certs_dir.clone(),
        insecure: settings.insecure,
        etcd_create_store: settings.gateway.etcd_create_store.or(Some(true)),
        ..settings.gateway.clone()
    };
    Composition {
        placement: None,
        nodes: vec![(node, Some(node_ports))],
        gateway: (gateway, Some(gateway_ports)),
        direct: seat.direct.clone(),
        peer_port: Some(seat.ports.shared.clone()),
        memory: seat.memory.clone(),
        cluster_id,
        conditions: vec![seat.health.clone(), founding],
    }
}

/// The client address with a host name that others can use, and that the certificate is likely to have.
fn client_address(settings: &Settings, ports: &Ports) -> Option<String> {
    let is_everywhere = ports.grpc_address.ip().is_unspecified();
    let named = if is_everywhere { settings.peer_address() } else { &settings.client_address };
    Some(format!("{}:{}", named.rsplit_once(':')?.0, ports.grpc_address.port()))
}
