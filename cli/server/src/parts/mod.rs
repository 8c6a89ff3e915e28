//! A placement member, storage nodes and a gateway in one process, for `server` and `dev`.
//!
//! Invariants: they stop in reverse order, so that none waits for a stopped one; they share one deadline, and a part
//! that hangs leaves time for the next.

pub mod memory_shares;
pub mod settings;

use crate::error::ServerError;
use futures::future::{FutureExt as _, LocalBoxFuture, select_all};
use memory_shares::MemoryShares;
use rangedb_host::join_few;
use rangedb_service::data_dir::{DataDirError, StorageFormat};
use rangedb_service::server::{DirectCalls, Ports, Running, SharedPort, SharedProcess};
use rangedb_service::shutdown::STOP_LIMIT;
use rangedb_service::{Bytes, Health};
use rangedb_types::ClusterId;
use std::fs::File;
use std::future::poll_fn;
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Interval between the checks of readiness during the start.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A start that takes longer is logged.
const SLOW_START: Duration = Duration::from_secs(10);
/// The nodes and the member begin to stop at the latest so long after the drain delay. The first is the time that the
/// gateway gives to open calls.
const NODES_STOP_AFTER: Duration = Duration::from_secs(6);
const MEMBER_STOPS_AFTER: Duration = Duration::from_millis(7_500);

/// The settings of a part, and its ports if the process has opened them.
pub type Part<S> = (S, Option<Ports>);

/// What to start.
pub struct Composition {
    /// `server` runs its member by itself, because that may come and go.
    pub placement: Option<Part<rangedb_placement::Settings>>,
    pub nodes: Vec<Part<rangedb_storage_node::Settings>>,
    pub gateway: Part<rangedb_gateway::Settings>,
    /// At the advertised addresses of the member and the nodes.
    pub direct: DirectCalls,
    /// The port of `server` for other servers.
    pub peer_port: Option<SharedPort>,
    pub memory: MemoryShares,
    pub cluster_id: Option<ClusterId>,
    /// What must be ready besides the parts.
    pub conditions: Vec<Health>,
}

/// The running parts.
#[derive(Default)]
pub struct Parts {
    placement: Option<rangedb_placement::Server>,
    nodes: Vec<rangedb_storage_node::Server>,
    gateway: Option<rangedb_gateway::Server>,
    /// The readiness that the gateway reports with its own: the conditions, and the parts without an HTTP port.
    others: Vec<Health>,
}

impl Parts {
    /// If a part cannot start, those started before it are stopped.
    pub async fn start(composition: Composition) -> Result<Self, ServerError> {
        crate::container::warn_of_loopback(&composition.gateway.0.listen);
        let mut parts = Self::default();
        match parts.start_in_order(composition).await {
            Ok(()) => Ok(parts),
            Err(failure) => {
                parts.stop().await;
                Err(failure)
            }
        }
    }

    async fn start_in_order(&mut self, composition: Composition) -> Result<(), ServerError> {
        let Composition {
            placement,
            nodes,
            gateway,
            direct,
            peer_port,
            memory,
            cluster_id,
            conditions,
        } = composition;
        nodes.iter().try_for_each(|(settings, _)| check_engine(settings))?;
        let process = |ports| {
            let (usage, direct) = (Some(memory.usage.clone()), direct.clone());
            SharedProcess { ports, usage, direct, cluster_id, ..SharedProcess::default() }
        };
        if let Some((mut settings, ports)) = placement {
            settings.memory_limit = settings.memory_limit.or(memory.placement);
            let shares_ports = ports.is_some();
            let started = rangedb_placement::start_within(settings, process(ports)).await;
            let member = started.map_err(|error| failed_to_start("placement", &error))?;
            self.others.extend(shares_ports.then(|| member.health()));
            self.placement = Some(member);
        }
        for (index, (mut settings, ports)) in nodes.into_iter().enumerate() {
            settings.memory_limit = settings.memory_limit.or(memory.node);
            settings.process_memory_limit = Some(Bytes(memory.usage.limit().bytes()));
            let shares_ports = ports.is_some();
            let started = rangedb_storage_node::start_within(settings, process(ports)).await;
            let node = started.map_err(|error| failed_to_start(&node_name(index), &error))?;
            self.others.extend(shares_ports.then(|| node.health()));
            self.nodes.push(node);
        }
        self.others.extend(conditions);
        let (mut settings, ports) = gateway;
        settings.memory_limit = settings.memory_limit.or(memory.gateway);
        let process = SharedProcess { others: self.others.clone(), peer_port, ..process(ports) };
        let started = rangedb_gateway::start_within(settings, process).await;
        self.gateway = Some(started.map_err(|error| failed_to_start("gateway", &error))?);
        Ok(())
    }

    /// Prints a line on stdout once the process is ready. Resolves with the reason when a part must stop.
    pub async fn serve(&self) -> String {
        let mut endings: Vec<LocalBoxFuture<'_, String>> = Vec::new();
        if let Some(member) = &self.placement {
            endings.push(failure("placement".to_owned(), member));
        }
        for (at, node) in self.nodes.iter().enumerate() {
            endings.push(failure(node_name(at), node));
        }
        if let Some(gateway) = &self.gateway {
            endings.push(failure("the gateway".to_owned(), gateway));
            endings.push(self.announce(gateway).then(|()| std::future::pending()).boxed_local());
        }
        select_all(endings).await.0
    }

    async fn announce(&self, gateway: &rangedb_gateway::Server) {
        let mut log_at = Instant::now() + SLOW_START;
        let not_ready =
            || self.others.iter().find_map(Health::reason).or(gateway.not_ready_reason());
        while let Some(reason) = not_ready() {
            if log_at <= Instant::now() {
                log_at += SLOW_START;
                tracing::info!(reason, "the database is not ready yet");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        let (grpc, http) = (gateway.grpc_address(), gateway.http_address());
        let etcd = gateway.etcd_address().map(|it| format!(" etcd={it}")).unwrap_or_default();
        let line = format!("ready grpc={grpc} http={http}{etcd}\n");
        // The write may block for ever, so it holds neither this task nor the lock of stdout, which the exit needs.
        let write = move || {
            let mut stdout = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
            stdout.write_all(line.as_bytes())
        };
        if let Err(error) = rangedb_host::blocking(write).await {
            tracing::info!(%error, "the database is ready, but stdout is closed");
        }
    }

    pub fn is_ready(&self) -> bool {
        self.others.iter().all(|it| it.reason().is_none())
            && self.gateway.as_ref().is_some_and(|it| it.not_ready_reason().is_none())
    }

    pub fn needs_restart(&self) -> bool {
        self.nodes.iter().any(Running::needs_restart)
    }

    pub fn is_removed(&self) -> bool {
        self.nodes.iter().any(Running::is_removed)
    }

    pub fn drain_delay(&self) -> Duration {
        self.gateway.as_ref().map_or(Duration::ZERO, Running::drain_delay)
    }

    /// Takes over a member that was started elsewhere, to stop it with the other parts.
    pub fn with_member(self, placement: Option<rangedb_placement::Server>) -> Self {
        Self { placement, ..self }
    }

    /// Stops the gateway, then the storage nodes, then placement.
    pub async fn stop(self) {
        let drained_at = Instant::now() + self.drain_delay();
        stop_in_order([
            (stop_all("gateway", self.gateway), drained_at + NODES_STOP_AFTER),
            (stop_all("storage node", self.nodes), drained_at + MEMBER_STOPS_AFTER),
            (stop_all("placement", self.placement), drained_at + STOP_LIMIT),
        ])
        .await;
    }
}

/// The name of some parts, and their stop.
type Stop = (&'static str, LocalBoxFuture<'static, ()>);

fn stop_all<R: Running + 'static>(name: &'static str, parts: impl IntoIterator<Item = R>) -> Stop {
    let mut stops = Vec::new();
    for part in parts {
        stops.push(stop_part(name, part).boxed_local());
    }
    (name, join_few(stops).map(drop).boxed_local())
}

/// Each stop has a time at which the next one begins, if not all before it have ended by then. What has not ended at the
/// last of these times is aborted.
async fn stop_in_order(stops: impl IntoIterator<Item = (Stop, Instant)>) {
    let mut running: Vec<Stop> = Vec::new();
    for (stop, next_at) in stops {
        running.push(stop);
        let all_ended = poll_fn(|context| {
            running.retain_mut(|(_, stop)| stop.as_mut().poll(context).is_pending());
            if running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        let _ = timeout_at(next_at, all_ended).await;
    }
    for &(part, _) in &running {
        tracing::warn!(part, error = "it did not stop in time", "unclean shutdown");
    }
}

/// Refuses the folder of another engine before any part starts. Placement cannot tell `memory` from `btree`.
pub fn check_engine(node: &rangedb_storage_node::Settings) -> Result<(), ServerError> {
    let storage = StorageFormat { engine: node.engine.clone(), ..StorageFormat::default() };
    match storage.check_folder(&node.data_dir, "storage-node") {
        Err(error @ DataDirError::OtherEngine { .. }) => Err(ServerError::Other(error.to_string())),
        _ => Ok(()),
    }
}

/// Only `dev` has more than one.
fn node_name(index: usize) -> String {
    if index == 0 {
        "storage node".to_owned()
    } else {
        format!("storage node in node-{}", index + 1)
    }
}

fn failure(name: String, part: &impl Running) -> LocalBoxFuture<'_, String> {
    async move { format!("{name} stopped: {}", part.failure().await) }.boxed_local()
}

pub async fn stop_part(name: &str, part: impl Running) {
    if let Err(error) = part.stop().await {
        tracing::warn!(part = name, %error, "unclean shutdown");
    }
}

pub fn failed_to_start(part: &str, error: &dyn std::error::Error) -> ServerError {
    ServerError::Other(format!("{part}: {}", rangedb_service::error_chain(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::rc::Rc;

    #[tokio::test]
    async fn a_part_that_hangs_leaves_time_for_the_next() {
        let (began, stopped) = (Instant::now(), Rc::new(Cell::new(None)));
        let (next_at, last) = (began + CHECK_INTERVAL, Rc::clone(&stopped));
        let stops = async move { last.set(Some(Instant::now())) };
        stop_in_order([
            (("hung", std::future::pending().boxed_local()), next_at),
            (("next", stops.boxed_local()), next_at + CHECK_INTERVAL),
        ])
        .await;
        assert!(stopped.get().is_some_and(|at| at >= next_at));
    }
}
