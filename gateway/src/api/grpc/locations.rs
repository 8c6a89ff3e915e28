//! The public `Locations` service (`docs/internals/gateway.md#the-gateway-beside-the-leader`).
//!
//! Invariant: the bounds of ranges are made from stored keys, so a caller gets only those that it may read.

use crate::auth::Authorized;
use bytes::Bytes;
use rangedb_auth::{Action, Permissions};
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::routing::Route;
use rangedb_proto::internal::gateway::locations_server::Locations;
use rangedb_proto::v1::{LocateRequest, LocateResponse, SpanLocation};
use rangedb_proto::{LOCATED_KEY_BYTES_MAX, LOCATED_KEYS_MAX};
use rangedb_service::Health;
use rangedb_types::{NodeId, Span};
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub struct LocationsService {
    pub dispatcher: Arc<Dispatcher>,
    pub health: Health,
}

impl Locations for LocationsService {
    async fn locate(
        &self,
        request: Request<LocateRequest>,
    ) -> Result<Response<LocateResponse>, Status> {
        let (caller, request) = Authorized::check(request)?.into_parts();
        if request.keys.len() > LOCATED_KEYS_MAX {
            let message = format!("a call locates at most {LOCATED_KEYS_MAX} keys");
            return Err(Failure::invalid("keys", message).into());
        }
        if let Some(why) = self.health.reason() {
            return Err(Failure::PlacementUnavailable { why }.into());
        }
        let (session, mut response) = (caller.session(), LocateResponse::default());
        if session.rate_limit() == 0 {
            response.node_id = self.dispatcher.nodes.local().map_or(0, NodeId::get);
            response.busy_percent = rangedb_host::busy_percent().into();
            for key in &request.keys {
                let route = self.dispatcher.routes.cached_at(key);
                let found = route.and_then(|it| location(&it, key, session.permissions()));
                let new = found.filter(|it| !response.spans.contains(it));
                response.spans.extend(new);
            }
        }
        Ok(Response::new(response))
    }
}

fn location(route: &Route, key: &[u8], permissions: &Permissions) -> Option<SpanLocation> {
    let (leader, mut location) = (route.leader()?, SpanLocation::default());
    (location.start, location.end) = visible_bounds(&route.descriptor.span, key, permissions)?;
    location.leader_node_id = leader.get();
    let nodes = route.descriptor.replicas.iter().map(|replica| replica.node_id);
    location.follower_node_ids = nodes.filter(|node| *node != leader).map(NodeId::get).collect();
    Some(location)
}

fn visible_bounds(range: &Span, key: &[u8], permissions: &Permissions) -> Option<(Bytes, Bytes)> {
    let span = permissions.spans(Action::Read).find(|it| it.contains(key))?.intersect(range)?;
    let cut =
        |bound: &[u8]| Bytes::copy_from_slice(&bound[..bound.len().min(LOCATED_KEY_BYTES_MAX)]);
    let span = Span { start: cut(&span.start), end: cut(&span.end) };
    (!span.is_empty()).then_some((span.start, span.end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_auth::Grant;

    #[test]
    fn bounds_are_short_and_reveal_no_key_that_the_caller_may_not_read() {
        let grants = ["b/", "d/"].map(|it| Grant { action: Action::Read, prefix: it.into() });
        let bounds = |start: &str, end: &str, key: &str| {
            let range = Span { start: start.into(), end: end.into() };
            visible_bounds(&range, key.as_bytes(), &Permissions::new(&grants))
        };
        assert_eq!(bounds("a/secret", "c/secret", "b/1"), Some(("b/".into(), "b0".into())));
        assert_eq!(bounds("b/5", "", "b/7"), Some(("b/5".into(), "b0".into())));
        assert_eq!(bounds("b/5", "d/5", "d/1"), Some(("d/".into(), "d/5".into())));
        assert_eq!(bounds("b/5", "d/5", "c/1"), None);
        let [first, second] = [1, 2].map(|it| format!("b/{it:0200}"));
        assert_eq!(bounds("", &first, "b/").unwrap().1.len(), LOCATED_KEY_BYTES_MAX);
        assert_eq!(bounds(&first, &second, &first), None);
    }
}
