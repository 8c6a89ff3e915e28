//! Which kinds of processes may call which internal services.
//!
//! Invariant: a method without a rule is refused.

use crate::grpc::{ConnectionInfo, PeerIdentity, ProcessKind, ProcessKinds, Security};
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use tonic::Status;
use tonic::service::Routes;

const PLACEMENT: ProcessKinds = ProcessKinds::of(ProcessKind::Placement);
const STORAGE_NODE: ProcessKinds = ProcessKinds::of(ProcessKind::StorageNode);
const GATEWAY: ProcessKinds = ProcessKinds::of(ProcessKind::Gateway);
const NODE_OR_GATEWAY: ProcessKinds = STORAGE_NODE.and(ProcessKind::Gateway);
const ALL: ProcessKinds = NODE_OR_GATEWAY.and(ProcessKind::Placement);

/// Refuses calls of processes that have no need for them. Without certificates everybody may call everything.
pub fn restrict_callers(services: Routes, security: &Security) -> Routes {
    if !security.is_enabled() {
        return services;
    }
    services.into_axum_router().layer(from_fn(check)).into()
}

async fn check(request: Request, next: Next) -> Response {
    let connection = request.extensions().get::<ConnectionInfo>();
    let peer = connection.and_then(|connection| connection.peer.as_ref());
    match refusal(request.uri().path(), peer) {
        None => next.run(request).await,
        Some(refusal) => {
            tracing::info!(?connection, reason = refusal.message(), "refused an internal call");
            refusal.into_http::<Body>()
        }
    }
}

/// The error of a call that this peer may not make.
fn refusal(path: &str, peer: Option<&PeerIdentity>) -> Option<Status> {
    let allowed = allowed_callers(path);
    let own = match peer {
        Some(PeerIdentity::Process(kinds)) => *kinds,
        Some(PeerIdentity::Client(_)) | None => ProcessKinds::NONE,
    };
    if own.intersects(allowed) {
        return None;
    }
    let why = if allowed == ProcessKinds::NONE {
        format!("no process may call {path}")
    } else {
        format!(
            "only these processes may call {path}: {allowed}; the caller's certificate has: {own}"
        )
    };
    Some(Status::permission_denied(why))
}

/// The kinds of processes that may make a call, by its path.
fn allowed_callers(path: &str) -> ProcessKinds {
    let Some((service, method)) = path.trim_start_matches('/').split_once('/') else {
        return ProcessKinds::NONE;
    };
    match service {
        "rangedb.internal.v1.Consensus" => PLACEMENT,
        "rangedb.internal.v1.PlacementAdmin" | "rangedb.internal.v1.PlacementBackups" => GATEWAY,
        "rangedb.internal.v1.Servers" | "rangedb.internal.v1.Forwarding" => GATEWAY,
        "rangedb.internal.v1.RaftTransport" => STORAGE_NODE,
        "rangedb.internal.v1.Placement" => match method {
            "Hello" | "Timestamps" | "LookupRanges" => NODE_OR_GATEWAY,
            "NodeSession" | "SafePoint" => STORAGE_NODE,
            "WatchNodes" | "WatchRanges" | "TokenKey" | "SyncLevels" | "WatchAuth" => GATEWAY,
            _ => ProcessKinds::NONE,
        },
        "rangedb.internal.v1.Node" => match method {
            "Data"
            | "StartConsistencyCheck"
            | "TakeAbandonedIntents"
            | "Reclaim"
            | "NotifyChanges"
            | "Compact" => GATEWAY,
            "ReplicaChecksum" => NODE_OR_GATEWAY,
            "DetectDeadlocks" => STORAGE_NODE,
            _ => ProcessKinds::NONE,
        },
        "rangedb.internal.v1.Incarnations" => PLACEMENT.and(ProcessKind::StorageNode),
        "rangedb.internal.v1.Inspection" => GATEWAY,
        "grpc.health.v1.Health" => ALL,
        _ => ProcessKinds::NONE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use prost_types::FileDescriptorSet;
    use rangedb_proto::internal::v1::FILE_DESCRIPTOR_SET;

    const PACKAGE: &str = "rangedb.internal.v1";

    #[test]
    fn every_internal_method_has_a_rule() {
        let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap().file;
        let mut count = 0;
        for service in files.iter().filter(|it| it.package() == PACKAGE).flat_map(|it| &it.service)
        {
            for method in &service.method {
                let path = format!("/{PACKAGE}.{}/{}", service.name(), method.name());
                assert_ne!(allowed_callers(&path), ProcessKinds::NONE, "add a rule for {path}");
                count += 1;
            }
        }
        assert!(count > 40, "{count}");
    }

    #[test]
    fn others_are_refused() {
        let watch_auth = "/rangedb.internal.v1.Placement/WatchAuth";
        let process = |kinds| Some(PeerIdentity::Process(kinds));
        assert!(refusal(watch_auth, process(GATEWAY).as_ref()).is_none());
        let client = Some(PeerIdentity::Client("gateway".to_owned()));
        for peer in [process(STORAGE_NODE), process(PLACEMENT), client, None] {
            let refusal = refusal(watch_auth, peer.as_ref()).unwrap();
            assert!(refusal.message().contains("gateway"), "{refusal}");
        }
        for unknown in ["/rangedb.internal.v1.Placement/New", "/x.Y/Z", "/", ""] {
            assert!(refusal(unknown, process(ALL).as_ref()).is_some(), "{unknown}");
        }
    }
}
