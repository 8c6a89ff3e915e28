//! The public interface over gRPC.

mod admin;
mod auth;
mod backups;
mod diagnostics;
mod forwarded;
mod key_value;
mod locations;
mod pipeline;
mod queries;
mod replication;
mod request_memory;
mod responses;
mod router;
mod short_errors;
mod transactions;
mod watch;

pub use admin::AdminService;
pub use auth::AuthService;
pub use backups::BackupsService;
pub use diagnostics::DiagnosticsService;
pub use forwarded::ForwardingService;
pub use key_value::{KeyValueService, ServiceLimits};
pub use locations::LocationsService;
pub use pipeline::PipelineLimits;
pub use replication::ReplicationService;
pub use responses::{CLUSTER_ID_METADATA, LEADS_METADATA, SEEN_VERSION_METADATA};
pub use router::GrpcRouter;
pub use watch::{REQUIRE_PLACEMENT_METADATA, flag_of};
