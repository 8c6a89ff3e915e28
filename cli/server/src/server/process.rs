//! A running `server`: its parts, the peer port, and its way into a new quorum.
//!
//! Invariant: a member's place is stored only after it belongs to its quorum.

use super::discovery::find_role;
use super::folder::{NODE_DIR, ServerFolder};
use super::listeners::{InternalPorts, Listeners};
use super::role::{Applicant, Members, Membership, Role};
use super::seat::Seat;
use super::settings::Settings;
use super::siblings;
use crate::error::ServerError;
use crate::parts::memory_shares::MemoryShares;
use crate::parts::{CHECK_INTERVAL, Composition, Parts, check_engine};
use rangedb_host::net::Listener;
use rangedb_host::{Tasks, boxed};
use rangedb_placement::Deployment;
use rangedb_placement::process::founding::former_cluster;
use rangedb_service::grpc::{Port, ProcessKind, serve_port};
use rangedb_service::server::{DirectCalls, GrpcPort, Ports, Running};
use rangedb_service::{Health, error_chain, http};
use std::cell::Cell;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// A new cluster of this many servers or more is ready when its first range has as many voters …
const FIRST_VOTERS: usize = 3;
/// … or after this time: a server may have failed, or its disk may be too full for a replica.
const FIRST_VOTERS_WAIT_MAX: Duration = Duration::from_secs(20);
/// How long the connections of the peer port may take to end, after the parts have stopped.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_millis(200);

pub struct ServerProcess {
    parts: Parts,
    /// Locked by the one call of `failure`.
    seat: tokio::sync::Mutex<Seat>,
    role: Role,
    /// Not ready while a candidate's cluster is being founded.
    founding: Health,
    has_outdated_members: Cell<bool>,
    peer_port: Tasks,
}

impl ServerProcess {
    /// Returns once the parts run, which may have to wait for other servers.
    pub async fn start(settings: Settings) -> Result<Self, ServerError> {
        let memory = MemoryShares::of(settings.memory_limit, 1)?;
        let Listeners { peer, gateway, early_http, internal } =
            Listeners::open(&settings).map_err(|error| ServerError::Other(error_chain(&error)))?;
        siblings::check(&settings)?;
        let folder = Arc::new(ServerFolder::open(settings.data_dir())?);
        let (peer_port, security) = (Tasks::default(), internal.security.clone());
        let (shared, stop) = (Arc::new(internal.shared.clone()), peer_port.cancel.clone());
        peer_port.tracker.spawn(boxed(serve_port(shared, peer, Port::Internal, security, stop)));
        let role = settle_role(&settings, &folder, &internal, early_http).await?;
        let founding = Health::new();
        match role {
            Role::Settled(_) => founding.set_ready(true),
            Role::Candidate { .. } => founding.set_not_ready("the first range is being replicated"),
        }
        let direct = DirectCalls::at([settings.peer_address().to_owned()]);
        let health = Health::new();
        health.set_ready(true);
        let composition = Composition {
            direct: direct.clone(),
            conditions: vec![health.clone(), founding.clone()],
            ..compose(&settings, &role, (&internal, gateway), memory.clone())?
        };
        composition.nodes.iter().try_for_each(|(node, _)| check_engine(node))?;
        let mut seat =
            Seat { member: None, folder, settings, ports: internal, memory, direct, health };
        start_own_member(&mut seat, &role).await?;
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

    /// Follows a candidate into its quorum, and then placement's decisions about its seat. Resolves only if the process
    /// must end.
    async fn follow_seat(&self) -> String {
        let mut seat = self.seat.lock().await;
        let settled = tokio::select! {
            settled = self.follow_founding(&seat) => settled,
            reason = seat.member_failure(), if !matches!(self.role, Role::Settled(_)) => Err(reason),
        };
        match settled {
            Ok(membership) => seat.keep(membership).await,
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

/// Determines the role, and in the meantime answers health checks and asks clients to try again.
async fn settle_role(
    settings: &Settings,
    folder: &ServerFolder,
    ports: &InternalPorts,
    http_port: Listener,
) -> Result<Role, ServerError> {
    let (stored, others) = (folder.membership()?, settings.others());
    let shown = folder.path.display().to_string();
    let own = Applicant {
        address: settings.peer_address(),
        founds: settings.cluster_init,
        others: &others,
        starting: &[],
        wanted_id: settings.member_id,
        folder: &shown,
        stored: stored.as_ref(),
        has_member_data: folder.has_member_data(),
    };
    let (health, stop, security) =
        (Health::new(), CancellationToken::new(), ports.security.clone());
    let routes = http::router(&health).merge(rangedb_gateway::starting_routes(&settings.gateway));
    // It ends by itself once it has answered its open requests.
    drop(http::serve_clients(http_port, routes, http::ClientKind::Servers, security, stop.clone()));
    let _stops = stop.drop_guard();
    let role = find_role(&own, folder.placement_generation(), &ports.security, &health).await?;
    if own.founds && own.stored.is_none() && !own.has_member_data {
        let port = GrpcPort::Shared(ports.shared.clone());
        if let Some(calls) = former_cluster(port, own.address, &ports.security).await {
            let address = own.address;
            return Err(ServerError::Other(format!(
                "{calls}, but the data folder {shown} does not have its data; correct --data-dir, or if the data is lost, run `rangedb-cli admin servers remove {address} --lost`, and start this server again with --join in place of --cluster-init; to found a new cluster, stop the servers of the old one first"
            )));
        }
    }
    match &role {
        Role::Settled(membership) => {
            // Only the first write must succeed, so that a full disk does not prevent a restart.
            if stored.as_ref() != Some(membership) {
                folder.store(membership).or_else(|why| stored.as_ref().map(drop).ok_or(why))?;
            }
            let Membership { cluster_id, member_id, members } = membership;
            tracing::info!(%cluster_id, ?member_id, folder = shown, "this server belongs to a cluster");
            if own.founds && others.len() >= members.len() {
                tracing::warn!(
                    "the cluster exists already, so --peers adds no placement members; `rangedb-cli admin placement grow` does"
                );
            }
        }
        Role::Candidate { members, .. } if own.founds => {
            tracing::info!(
                folder = shown,
                ?members,
                "the data folder belongs to no cluster: founding a new one"
            );
        }
        Role::Candidate { member_id, .. } => {
            tracing::info!(folder = shown, member_id, "joining as a placement member");
        }
    }
    Ok(role)
}

fn compose(
    settings: &Settings,
    role: &Role,
    (internal, gateway_ports): (&InternalPorts, Ports),
    memory: MemoryShares,
) -> Result<Composition, ServerError> {
    let (_, members, cluster_id) = place_of(role);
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
    Ok(Composition {
        placement: None,
        nodes: vec![(node, Some(internal.of(ProcessKind::StorageNode)?))],
        gateway: (gateway, Some(gateway_ports)),
        direct: DirectCalls::default(),
        peer_port: Some(internal.shared.clone()),
        memory,
        cluster_id,
        conditions: Vec::new(),
    })
}

/// The own member, all members, and the cluster.
const fn place_of(role: &Role) -> (Option<u64>, &Members, Option<rangedb_types::ClusterId>) {
    match role {
        Role::Settled(it) => (it.member_id, &it.members, Some(it.cluster_id)),
        Role::Candidate { member_id, members, cluster_id } => {
            (Some(*member_id), members, *cluster_id)
        }
    }
}

/// Starts the member that the role has, if any.
async fn start_own_member(seat: &mut Seat, role: &Role) -> Result<(), ServerError> {
    let (Some(id), members, cluster_id) = place_of(role) else { return Ok(()) };
    let peers = if matches!(role, Role::Settled(_)) { &Members::new() } else { members };
    let deployment =
        if members.len() == 1 { Deployment::SingleServer } else { Deployment::Cluster };
    let health = seat.start_member(id, peers, deployment, cluster_id).await?.health();
    seat.health.follow(Some(health));
    Ok(())
}

/// The client address with a host name that others can use, and that the certificate is likely to have.
fn client_address(settings: &Settings, ports: &Ports) -> Option<String> {
    let is_everywhere = ports.grpc_address.ip().is_unspecified();
    let named = if is_everywhere { settings.peer_address() } else { &settings.client_address };
    Some(format!("{}:{}", named.rsplit_once(':')?.0, ports.grpc_address.port()))
}
