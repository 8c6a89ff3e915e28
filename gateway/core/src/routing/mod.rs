//! Finds the range of a key, and the node that leads it.
//!
//! Invariants: at most one lookup is in flight for the same gap in the cache, however many callers wait; a failed
//! lookup removes no route, so cached routes stay usable while placement is unavailable.

mod cache;
mod route;
#[cfg(test)]
mod tests;

pub use route::Route;

use crate::metrics;
use bytes::Bytes;
use cache::RouteCache;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, RwLock};
use rangedb_placement_client::{PlacementClient, PlacementError, PlacementRpc};
use rangedb_proto::internal::v1::LookupRangesRequest;
use rangedb_service::traces::{self, TraceSpan};
use rangedb_types::{NodeId, RangeDescriptor, RangeId, Span};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of routes that one lookup at placement returns.
const LOOKUP_ROUTES_MAX: u32 = 256;
/// Maximum number of lookups in the search for one route, which may have to page through a large gap in the cache.
const LOOKUPS_MAX: usize = 4096;
/// Time limit of a lookup. Callers wait only until their own deadline.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for refreshing a cached route, which may still work.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The pauses of [`repeat_while_missing`] double between these two.
const LAG_PAUSE_FIRST: Duration = Duration::from_millis(5);
const LAG_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The result of a search for a route. `None`: placement has answered, but without a usable route.
type Search = Result<Option<Arc<Route>>, PlacementError>;

/// Identifies a route lookup in flight, so that callers can share it. Holds the end of the cached range that precedes
/// the wanted key, and whether the lookup refreshes cached routes.
type LookupKey = (Vec<u8>, bool);
type Lookup = Shared<BoxFuture<'static, Result<Range<Bytes>, PlacementError>>>;

/// Selects a range by a key or by an upper bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPosition {
    /// The range that contains this key.
    At(Bytes),
    /// The range that contains the keys just below this bound; empty: the last range.
    Below(Bytes),
}

/// The gateway's knowledge of all ranges.
pub struct Routes {
    cache: RwLock<RouteCache>,
    lookups: Mutex<HashMap<LookupKey, Lookup>>,
    placement: Arc<PlacementClient>,
}

impl Routes {
    pub fn new(placement: Arc<PlacementClient>, routes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            cache: RwLock::new(RouteCache::new(routes_max)),
            lookups: Mutex::new(HashMap::new()),
            placement,
        })
    }

    /// The cluster of the ranges; `None` until placement has answered.
    pub fn cluster_id(&self) -> Option<rangedb_types::ClusterId> {
        self.placement.cluster_id()
    }

    /// The cached route for a position.
    pub fn cached(&self, position: &KeyPosition) -> Option<Arc<Route>> {
        Self::count(self.cache.read().find(position))
    }

    /// The cached route of a key.
    pub fn cached_at(&self, key: &[u8]) -> Option<Arc<Route>> {
        Self::count(self.cache.read().at(key).inspect(|route| route.mark_used()))
    }

    /// The cached route of a range.
    pub fn cached_range(&self, range: RangeId) -> Option<Arc<Route>> {
        self.cache.read().by_id(range).cloned()
    }

    /// The cached routes that overlap a span, in key order. There may be gaps between them.
    pub fn cached_in(&self, span: &Span) -> Vec<Arc<Route>> {
        let mut routes: Vec<_> = self.cache.read().overlapping(span).cloned().collect();
        routes.reverse();
        routes
    }

    /// True if the node leads more than half of a sample of the cached ranges.
    pub fn are_mostly_led_by(&self, node: NodeId) -> bool {
        const SAMPLE_MAX: usize = 64;
        let (cache, all) = (self.cache.read(), Span::all());
        let votes = cache.overlapping(&all).take(SAMPLE_MAX);
        votes.map(|route| if route.leader() == Some(node) { 1 } else { -1 }).sum::<i32>() > 0
    }

    fn count(found: Option<&Arc<Route>>) -> Option<Arc<Route>> {
        found.map_or(&metrics::ROUTE_MISSES, |_| &metrics::ROUTE_HITS).inc();
        found.cloned()
    }

    /// The route for a position, from the cache or from placement. Waits briefly if placement's map lacks the range.
    pub async fn find(
        self: &Arc<Self>,
        position: &KeyPosition,
        deadline: Instant,
    ) -> Result<Arc<Route>, PlacementError> {
        let found = repeat_while_missing(|| self.try_find(position, deadline), deadline).await?;
        found.ok_or_else(|| PlacementError::NoLeader {
            reason: "placement's map has no range for the key".into(),
        })
    }

    /// As [`Self::find`], but returns `None` instead of waiting. For callers that have retry rules of their own.
    pub(crate) async fn try_find(
        self: &Arc<Self>,
        position: &KeyPosition,
        deadline: Instant,
    ) -> Search {
        if let Some(route) = self.cached(position) {
            return Ok(Some(route));
        }
        let first_wanted_key = || match position {
            KeyPosition::At(key) => key.clone(),
            KeyPosition::Below(_) => Bytes::from(self.cache.read().gap_start(position)),
        };
        for _ in 0..LOOKUPS_MAX {
            let from = first_wanted_key();
            let Range { start, end } = self.lookup(from.clone(), false, deadline).await?;
            if let Some(route) = self.cache.read().find(position).cloned() {
                return Ok(Some(route));
            }
            // Another lookup helps in two cases: the shared one was for other keys of the gap, or a search for the
            // range below a bound is paging through many uncached ranges.
            let was_asked = start == from || (start < from && (end.is_empty() || from < end));
            if was_asked && from == first_wanted_key() {
                break;
            }
        }
        Ok(None)
    }

    /// The route of a range, from the cache or by scanning placement's map. `None` if there is no such range.
    pub async fn find_range(self: &Arc<Self>, range: RangeId, deadline: Instant) -> Search {
        repeat_while_missing(|| self.try_find_range(range, deadline), deadline).await
    }

    async fn try_find_range(self: &Arc<Self>, range: RangeId, deadline: Instant) -> Search {
        let (mut from, cached) = (Bytes::new(), || self.cached_range(range));
        for _ in 0..LOOKUPS_MAX {
            if let Some(route) = cached() {
                return Ok(Some(route));
            }
            let end = self.lookup(from.clone(), true, deadline).await?.end;
            if end <= from {
                break; // The last range is unbounded.
            }
            from = end;
        }
        Ok(cached())
    }

    /// Fetches a route from placement again because it seems stale. The cached route stays if the lookup fails.
    pub async fn refresh(self: &Arc<Self>, position: &KeyPosition, deadline: Instant) {
        let from = match position {
            KeyPosition::At(key) => key.clone(),
            KeyPosition::Below(_) => match self.cache.read().find(position) {
                Some(route) => Bytes::copy_from_slice(&route.descriptor.span.start),
                None => return,
            },
        };
        let deadline = deadline.min(Instant::now() + REFRESH_TIMEOUT);
        if let Err(error) = self.lookup(from, true, deadline).await {
            tracing::debug!(%error, "could not refresh a route");
        }
    }

    /// Looks up the ranges from a key on, together with other callers that need the same gap. Returns the key at
    /// which that lookup began, and the end of the last range found.
    async fn lookup(
        self: &Arc<Self>,
        from: Bytes,
        again: bool,
        deadline: Instant,
    ) -> Result<Range<Bytes>, PlacementError> {
        let span = TraceSpan::client("route_lookup");
        let lookup = traces::enter(span.context(), || self.share_lookup(from, again));
        tokio::time::timeout_at(deadline, lookup).await.unwrap_or_else(|_| {
            Err(PlacementError::NoLeader { reason: "no answer to a range lookup in time".into() })
        })
    }

    fn share_lookup(self: &Arc<Self>, from: Bytes, again: bool) -> Lookup {
        // All callers that miss in the same gap share one lookup. It starts at the first caller's key, so its answer
        // may lack the keys of the other callers.
        let known_end = self.cache.read().gap_start(&KeyPosition::At(from.clone()));
        let lookup_key = (known_end, again);
        let mut lookups = self.lookups.lock();
        if let Some(lookup) = lookups.get(&lookup_key).filter(|lookup| lookup.peek().is_none()) {
            return lookup.clone();
        }
        let routes = Arc::clone(self);
        let key = lookup_key.clone();
        let lookup = async move {
            let result = routes.fetch(from.clone()).await.map(|end| from..end);
            routes.lookups.lock().remove(&key);
            result
        };
        // A task drives the lookup to its end. If only its callers polled it and all of them were cancelled, it would
        // keep the lock of the search for placement's leader.
        let task = tokio::spawn(traces::follow(lookup));
        let lookup = async move { task.await.unwrap_or(Err(PlacementError::Stopped)) };
        let lookup = lookup.boxed().shared();
        lookups.insert(lookup_key, lookup.clone());
        lookup
    }

    /// Reads the ranges from a key on without changing the cache, whose routes may have been updated by replicas
    /// since.
    pub async fn lookup_uncached(
        &self,
        start: Bytes,
        limit: u32,
        deadline: Instant,
    ) -> Result<Vec<Route>, PlacementError> {
        let request = LookupRangesRequest { start, end: Bytes::new(), limit };
        let lookup = |mut rpc: PlacementRpc| {
            let request = request.clone();
            async move { rpc.lookup_ranges(request).await }
        };
        Ok(Route::all_of(&self.placement.call(lookup, deadline).await?.routes))
    }

    async fn fetch(&self, from: Bytes) -> Result<Bytes, PlacementError> {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let answer = self.lookup_uncached(from.clone(), LOOKUP_ROUTES_MAX, deadline).await;
        let result = if answer.is_ok() { "ok" } else { "failed" };
        metrics::ROUTE_FETCHES.with_label_values(&[result]).inc();
        let routes = answer?;
        let end = routes.last().map(|last| Bytes::copy_from_slice(&last.descriptor.span.end));
        Self::insert_all(&mut self.cache.write(), routes);
        Ok(end.unwrap_or(from))
    }

    fn insert_all(cache: &mut RouteCache, routes: impl IntoIterator<Item = Route>) {
        for route in routes {
            let leader = route.leader();
            cache.insert(route.descriptor, leader);
        }
        metrics::ROUTES_CACHED.set(i64::try_from(cache.len()).unwrap_or(i64::MAX));
    }

    /// Inserts the routes that placement has sent. A full cache accepts only routes that overlap a cached one.
    pub(crate) fn apply_changes(&self, mut routes: Vec<Route>) {
        let mut cache = self.cache.write();
        // Compare all new routes with the cache before inserting any. After a split into three, inserting the first
        // part would remove the old route, which the other two parts must still be compared with.
        let updates = routes.iter().filter(|route| cache.is_outdated_by(&route.descriptor)).count();
        if cache.is_full() {
            routes.retain(|route| cache.overlapping(&route.descriptor.span).next().is_some());
        }
        Self::insert_all(&mut cache, routes);
        metrics::ROUTE_UPDATES.inc_by(updates as u64);
    }

    /// Inserts a descriptor returned by a replica, unless a newer one is cached.
    pub fn insert(&self, descriptor: RangeDescriptor, leader: Option<NodeId>) {
        Self::insert_all(&mut self.cache.write(), [Route::new(descriptor, leader)]);
    }
}

/// Repeats a search for about a second, because a route can be missing just after a split. A replica may report one
/// part before placement knows of the split. The cache then refuses placement's older route, and has none for the other
/// part. Placement's own map has such a gap until both parts have reported to it.
async fn repeat_while_missing<F: Future<Output = Search>>(
    search: impl Fn() -> F,
    deadline: Instant,
) -> Search {
    let mut pause = LAG_PAUSE_FIRST;
    loop {
        let found = search().await?;
        if found.is_some() || pause > LAG_PAUSE_MAX || Instant::now() + pause >= deadline {
            return Ok(found);
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
}
