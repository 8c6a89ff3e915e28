//! The endpoint `/log`, which shows the log filter and lets permitted callers change it.

use crate::grpc::{ConnectionInfo, PeerIdentity};
use crate::logging;
use axum::Extension;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use rangedb_types::text::shortened;
use serde::Deserialize;

/// Maximum length of an error, which may quote the query.
const ERROR_BYTES_MAX: usize = 256;

/// Whether a client may change the filter. Detailed logs contain keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogAccess {
    Change,
    /// With the reason.
    ReadOnly(&'static str),
}

impl LogAccess {
    /// With certificates, a client needs that of a process; otherwise it must run on this machine.
    pub(super) fn of_peer(peer: &ConnectionInfo, has_certificates: bool) -> Self {
        let is_local = || peer.address.is_some_and(|it| it.ip().to_canonical().is_loopback());
        match &peer.peer {
            Some(PeerIdentity::Process(_)) => Self::Change,
            _ if has_certificates => Self::ReadOnly(
                "only a client with the certificate of a process (node.crt) may change the log filter\n",
            ),
            _ if is_local() => Self::Change,
            _ => Self::ReadOnly("the log filter can only be changed from the same machine\n"),
        }
    }
}

/// The query string of a change.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ChangeQuery {
    /// If empty, the filter that the process started with is restored.
    filter: String,
}

/// Returns the current filter on one line.
pub(super) async fn show() -> Response {
    match logging::control() {
        Some(control) => format!("{}\n", control.filter()).into_response(),
        None => not_available(),
    }
}

/// Changes the filter until the process ends. Responds like [`show`].
pub(super) async fn change(
    Extension(access): Extension<LogAccess>,
    query: Result<Query<ChangeQuery>, QueryRejection>,
) -> Response {
    if let LogAccess::ReadOnly(reason) = access {
        return (StatusCode::FORBIDDEN, reason).into_response();
    }
    let Some(control) = logging::control() else { return not_available() };
    let changed = match query {
        Ok(Query(query)) => control.change(&query.filter).map_err(|error| error.to_string()),
        Err(rejection) => Err(rejection.body_text()),
    };
    let Err(error) = changed else { return show().await };
    (StatusCode::BAD_REQUEST, format!("{}\n", shortened(&error, ERROR_BYTES_MAX))).into_response()
}

fn not_available() -> Response {
    (StatusCode::NOT_FOUND, "the log filter of this process cannot be changed\n").into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::ProcessKinds;

    #[test]
    fn only_administrators_of_the_machine_may_change_the_filter() {
        let peer = |address: &str, peer| ConnectionInfo {
            address: address.parse().ok(),
            peer,
            ..Default::default()
        };
        let process = || Some(PeerIdentity::Process(ProcessKinds::NONE));
        let client = || Some(PeerIdentity::Client("ann".to_owned()));
        let may_change = |peer, has_certificates| {
            LogAccess::of_peer(&peer, has_certificates) == LogAccess::Change
        };
        assert!(may_change(peer("127.0.0.1:1", None), false));
        assert!(may_change(peer("10.0.0.1:1", process()), true));
        for (refused, has_certificates) in [
            (peer("10.0.0.1:1", None), false),
            (peer("127.0.0.1:1", None), true),
            (peer("127.0.0.1:1", client()), true),
        ] {
            assert!(!may_change(refused, has_certificates));
        }
    }
}
