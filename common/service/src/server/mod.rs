//! The skeleton of every server: its ports and the life of its process.

mod direct;
mod ports;
mod run;
mod shared_port;

pub use direct::{DirectCalls, DirectMethod, DirectOffer, Messages, after_other_tasks};
pub use ports::{GrpcPort, Ports, PortsError};
pub use run::{ProcessSettings, RunError, Running, main, run};
pub use shared_port::{CALLEE_METADATA, SharedPort, declined, is_declined};

use crate::{Health, MemoryUsage};
use rangedb_types::{ClusterId, SupportedLevels};

/// What a process with several servers gives to one of them. The default is that of a server that runs alone.
#[derive(Default)]
pub struct SharedProcess {
    /// Ports that the process has opened; they replace those of the server's settings.
    pub ports: Option<Ports>,
    /// The memory of the whole process.
    pub usage: Option<MemoryUsage>,
    /// For tests of upgrades: the feature levels of an older release.
    pub release: Option<SupportedLevels>,
    pub direct: DirectCalls,
    /// For a gateway: the port of its node, on which it accepts the calls that other gateways forward.
    pub peer_port: Option<SharedPort>,
    /// The cluster of the process, for a server without a data folder.
    pub cluster_id: Option<ClusterId>,
    /// The servers without an HTTP port. The one that has it reports their readiness with its own.
    pub others: Vec<Health>,
}
