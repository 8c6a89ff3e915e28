//! A member, a node and a gateway in one process, connected as in `rangedb-cli server`: they share the peer port, and call
//! each other directly. The members are fixed, so the seats of `server` are left out.

use super::settings::{Installation, PEER_PORT};
use anyhow::Result;
use rangedb_host::Tasks;
use rangedb_service::grpc::{Port, Security, serve_port};
use rangedb_service::server::{DirectCalls, GrpcPort, Ports, Running, SharedPort, SharedProcess};
use std::io;
use std::sync::Arc;

pub struct WholeServer {
    member: rangedb_placement::Server,
    node: rangedb_storage_node::Server,
    gateway: rangedb_gateway::Server,
    peer_port: Tasks,
}

impl WholeServer {
    pub async fn start(
        installed: &Installation,
        id: u64,
        host: &str,
        folder: &str,
    ) -> Result<Self> {
        std::fs::create_dir_all(folder)?;
        let release = Some(installed.release.get());
        let address = format!("{host}:{PEER_PORT}");
        let listener = rangedb_host::net::listen(&address)?;
        let (grpc_address, shared) = (listener.local_addr()?, SharedPort::default());
        let (peer_port, direct) = (Tasks::default(), DirectCalls::at([address.clone()]));
        let (service, stop) = (Arc::new(shared.clone()), peer_port.cancel.clone());
        peer_port.tracker.spawn(serve_port(
            service,
            listener,
            Port::Internal,
            Security::default(),
            stop,
        ));
        let behind_peer_port = || {
            let (grpc, security) = (GrpcPort::Shared(shared.clone()), Security::default());
            let ports =
                Ports { grpc, grpc_address, http: None, http_address: grpc_address, security };
            SharedProcess {
                ports: Some(ports),
                direct: direct.clone(),
                release,
                ..Default::default()
            }
        };
        let mut settings = installed.member(id, address.clone(), &format!("{folder}/placement"));
        settings.advertise = Some(address.clone());
        let member = rangedb_placement::start_within(settings, behind_peer_port()).await?;
        let settings = installed.node(id, address, &format!("{folder}/node"));
        let node = rangedb_storage_node::start_within(settings, behind_peer_port()).await?;
        let others = vec![member.health(), node.health()];
        let process = SharedProcess {
            direct,
            others,
            release,
            peer_port: Some(shared),
            ..Default::default()
        };
        let gateway = rangedb_gateway::start_within(installed.gateway(host), process).await?;
        Ok(Self { member, node, gateway, peer_port })
    }

    /// As its HTTP port reports it.
    pub fn is_ready(&self) -> bool {
        self.member.is_ready() && self.node.is_ready() && self.gateway.is_ready()
    }
}

impl Running for WholeServer {
    async fn failure(&self) -> String {
        tokio::select! {
            reason = self.member.failure() => reason,
            reason = self.node.failure() => reason,
            reason = self.gateway.failure() => reason,
        }
    }

    async fn stop(self) -> Result<(), impl std::error::Error> {
        let gateway = self.gateway.stop().await.map_err(|it| io::Error::other(it.to_string()));
        let are_clean = [self.node.stop().await.is_ok(), self.member.stop().await.is_ok()];
        self.peer_port.cancel.cancel();
        if are_clean.contains(&false) {
            Err(io::Error::other("a part was aborted"))
        } else {
            gateway
        }
    }
}
