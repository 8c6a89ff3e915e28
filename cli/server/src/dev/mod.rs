//! `dev`: a complete database in one process, for development.
//!
//! Invariants: only one process at a time uses the data folder; after a restart the cluster has the same identity and
//! addresses.

mod data_folder;
mod settings;
mod temporary;

use crate::error::ServerError;
use crate::parts::memory_shares::MemoryShares;
use crate::parts::settings::{GatewayArguments, SharedEngine, share_encryption};
use crate::parts::{Composition, Parts, check_engine};
use data_folder::{Addresses, DataFolder};
use rangedb_placement::Deployment;
use rangedb_service::CommonArgs;
use rangedb_service::encryption::EncryptionArgs;
use rangedb_service::memory::bounded;
use rangedb_service::server::{self, Ports, Running};
use serde::Serialize;
use settings::Settings;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use temporary::{ANY_PORT, TemporaryFolder};

#[derive(Debug, clap::Args, Serialize)]
#[command(
    after_help = "SIGTERM or Ctrl-C stops the database within 10 s, a second signal immediately. All settings \
                        of the components can be set in the --config file, under `placement`, `storage_node` and \
                        `gateway`, or in environment variables such as RANGEDB_GATEWAY__REQUEST_TIMEOUT."
)]
pub struct DevArguments {
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonArgs,

    /// Data folder [default: data]
    #[arg(long, value_name = "FOLDER")]
    data_dir: Option<PathBuf>,

    /// For tests: use free ports, and a new data folder in TMPDIR that is deleted at the stop
    #[arg(long, conflicts_with = "data_dir")]
    #[serde(skip)]
    temporary: bool,

    /// Storage engine; a data folder keeps its first one [default: rocksdb]
    #[arg(long, value_name = "ENGINE")]
    engine: Option<SharedEngine>,

    /// Number of storage nodes [default: as many as the data folder has, initially 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    nodes: Option<u32>,

    /// Address for gRPC [default: 127.0.0.1:8081]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,

    /// HTTP address for REST, metrics and health [default: 127.0.0.1:8080]
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,

    /// Permit addresses that other machines can reach, although the database has no TLS and no users
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    insecure: bool,

    #[command(flatten)]
    encryption: EncryptionArgs,

    #[command(flatten)]
    storage_node: rangedb_storage_node::SyncArgs,

    #[command(flatten)]
    gateway: GatewayArguments,
}

/// Serves until a signal arrives.
pub fn run(arguments: &DevArguments, certs_dir: Option<&Path>) -> Result<(), ServerError> {
    if certs_dir.is_some() {
        let message = "`dev` has no TLS and no users; leave out --certs-dir and RANGEDB_CERTS_DIR";
        return Err(ServerError::Usage(message.to_owned()));
    }
    let mut settings: Settings =
        rangedb_service::settings::load(arguments.common.config.as_deref(), arguments)
            .map_err(|error| ServerError::Usage(error.to_string()))?;
    let temporary = arguments.temporary.then(TemporaryFolder::create).transpose()?;
    if let Some(folder) = &temporary {
        // A folder or an address in the environment or in a file is that of a lasting database.
        folder.path().clone_into(&mut settings.data_dir);
        arguments.listen.as_deref().unwrap_or(ANY_PORT).clone_into(&mut settings.listen);
        arguments.http_listen.as_deref().unwrap_or(ANY_PORT).clone_into(&mut settings.http_listen);
    }
    if let Some(engine) = settings.engine {
        engine.apply(&mut settings.placement, &mut settings.storage_node);
    }
    let parts = [&mut settings.placement.encryption, &mut settings.storage_node.encryption];
    share_encryption(&settings.encryption, &settings.data_dir, parts)?;
    Ok(server::run(settings, async |settings| start(settings, arguments.temporary).await)?)
}

struct DevProcess {
    parts: Parts,
    is_temporary: bool,
    /// Locked until the end. Two processes with one folder would overwrite each other's addresses.
    _folder: DataFolder,
}

impl Running for DevProcess {
    async fn failure(&self) -> String {
        self.parts.serve().await
    }

    fn needs_restart(&self) -> bool {
        // A restart would leave a temporary folder behind, and serve an empty one.
        self.parts.needs_restart() && !self.is_temporary
    }

    fn drain_delay(&self) -> Duration {
        self.parts.drain_delay()
    }

    async fn stop(self) -> Result<(), impl std::error::Error> {
        self.parts.stop().await;
        Ok::<_, Infallible>(())
    }
}

async fn start(settings: Settings, is_temporary: bool) -> Result<DevProcess, ServerError> {
    migrate(&settings)?;
    let mut folder = DataFolder::open(&settings.data_dir)?;
    let (addresses, opened) = if is_temporary {
        temporary::open_ports(settings.nodes.unwrap_or(1))?
    } else {
        (folder.addresses(settings.nodes)?, Vec::new())
    };
    let parts = Parts::start(compose(&settings, &addresses, opened)?).await?;
    Ok(DevProcess { parts, is_temporary, _folder: folder })
}

/// All components stop and start together, so an older folder needs no command.
fn migrate(settings: &Settings) -> Result<(), ServerError> {
    let path = &settings.data_dir;
    if !rangedb_migrate::needs_migration(path) {
        return Ok(());
    }
    // A start with the wrong engine leaves the folder to its release.
    let data_dir = path.join("node-1");
    check_engine(&rangedb_storage_node::Settings { data_dir, ..settings.storage_node.clone() })?;
    rangedb_migrate::migrate(path).map_err(|error| ServerError::Other(error.to_string()))?;
    tracing::info!(folder = %path.display(), "migrated the data folder of an older release");
    Ok(())
}

/// `opened` has the ports of placement and of the nodes, or is empty if the parts open them.
fn compose(
    settings: &Settings,
    ports: &Addresses,
    opened: Vec<Ports>,
) -> Result<Composition, ServerError> {
    let mut opened = opened.into_iter();
    let loopback = |port: u16| format!("127.0.0.1:{port}");
    let member = loopback(ports.placement.grpc);
    let placement = rangedb_placement::Settings {
        id: 1,
        data_dir: settings.data_dir.join("placement"),
        listen: member.clone(),
        http_listen: loopback(ports.placement.http),
        peers: vec![format!("1={member}")],
        advertise: None,
        deployment: Deployment::Dev,
        ..settings.placement.clone()
    };
    let nodes = (1..).zip(&ports.nodes).map(|(number, ports)| rangedb_storage_node::Settings {
        data_dir: settings.data_dir.join(format!("node-{number}")),
        listen: loopback(ports.grpc),
        http_listen: loopback(ports.http),
        placement: vec![member.clone()],
        advertise: None,
        is_dev: true,
        ..settings.storage_node.clone()
    });
    let gateway = rangedb_gateway::Settings {
        listen: settings.listen.clone(),
        http_listen: settings.http_listen.clone(),
        insecure: settings.insecure,
        placement: vec![member.clone()],
        advertise: None,
        // A development database has no load balancer that must be drained.
        drain_delay: settings.gateway.drain_delay.or(Some(Duration::ZERO.into())),
        etcd_create_store: settings.gateway.etcd_create_store.or(Some(true)),
        ..settings.gateway.clone()
    };
    Ok(Composition {
        placement: Some((placement, opened.next())),
        nodes: nodes.map(|node| (node, opened.next())).collect(),
        gateway: (gateway, None),
        direct: rangedb_service::server::DirectCalls::at(
            ports.nodes.iter().chain([&ports.placement]).map(|it| loopback(it.grpc)),
        ),
        memory: MemoryShares::of(bounded(settings.memory_limit), ports.nodes.len())?,
        peer_port: None,
        cluster_id: None,
        conditions: Vec::new(),
    })
}
