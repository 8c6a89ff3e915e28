//! Follows placement. One loop, [`Cluster::follow`], keeps each of these feeds connected to placement's leader:
//!
//! | feed | goes to |
//! |---|---|
//! | addresses of nodes | [`Nodes`] |
//! | changes of ranges | [`Routes`] |
//! | the listing of jobs, links and etcd stores | [`Cluster::listings`], [`Cluster::contact_age`], [`HistoryStart`] |
//! | feature levels | [`FeatureLevelSync`] |
//! | users and roles | access control, which implements [`StreamFeed`] |
//!
//! While placement is unavailable, the last received state stays in use.
//!
//! Invariant: the first listing, which opens the keys to callers, follows the first feature levels. Otherwise a new
//! gateway would answer by the rules of the previous release for a moment.

pub mod closed;
mod feature_levels;
mod feed;
mod history_start;
mod topology;

pub use closed::{ClosedPrefixes, CopyTime};
pub use feature_levels::FeatureLevelSync;
pub use feed::{FeedEnd, PlacementFeed, StreamFeed};
pub use history_start::{HistoryStart, Takeover};

use crate::backoff::Backoff;
use crate::costs::CallCosts;
use crate::nodes::Nodes;
use crate::routing::Routes;
use parking_lot::RwLock;
use rangedb_host::Tasks;
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1::placement_backups_client::PlacementBackupsClient;
use rangedb_proto::internal::v1::{CallerReport, ListJobsRequest, ListJobsResponse};
use rangedb_types::{NodeId, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use topology::{AddressFeed, RangeFeed};

/// The time limit for opening a stream, and the pauses between attempts.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time limit of one call for the listing of jobs, including the search for placement's leader.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// What placement has last reported to this gateway.
pub struct Cluster {
    pub placement: Arc<PlacementClient>,
    pub closed: ClosedPrefixes,
    pub history_start: HistoryStart,
    has_levels: watch::Sender<bool>,
    listing: watch::Sender<Option<Arc<ListJobsResponse>>>,
    last_contact: RwLock<Option<Instant>>,
}

impl Cluster {
    pub fn new(placement: Arc<PlacementClient>) -> Arc<Self> {
        Arc::new(Self {
            placement,
            closed: ClosedPrefixes::default(),
            history_start: HistoryStart::default(),
            has_levels: watch::Sender::new(false),
            listing: watch::Sender::default(),
            last_contact: RwLock::default(),
        })
    }

    /// Starts the feeds of nodes, ranges and the listing.
    pub fn start(self: &Arc<Self>, nodes: &Arc<Nodes>, routes: &Arc<Routes>, tasks: &Tasks) {
        let (nodes, placement) = (Arc::clone(nodes), Arc::clone(&self.placement));
        tasks.run(self.follow(AddressFeed { nodes, placement }));
        tasks.run(self.follow(RangeFeed { routes: Arc::clone(routes), revision: 0 }));
        tasks.run(self.follow(ListingFeed(Arc::clone(self))));
    }

    /// Tells the members of placement once a second which nodes this gateway, at `address`, cannot call, and what its
    /// callers cost.
    pub fn start_checks(
        &self,
        address: String,
        nodes: Arc<Nodes>,
        costs: Arc<CallCosts>,
        tasks: &Tasks,
    ) {
        tasks.run(Arc::clone(&self.placement).check_members(move || {
            let unreached = nodes.ids().into_iter().filter(|node_id| !nodes.is_up(*node_id));
            CallerReport {
                address: address.clone(),
                is_gateway: true,
                unreached_node_ids: unreached.map(NodeId::get).collect(),
                costs: Some(costs.take_report()),
                ..CallerReport::default()
            }
        }));
    }

    /// Connects a feed again whenever it ends. The pauses have jitter, so that gateways do not reconnect at the same time.
    pub fn follow<F: PlacementFeed>(
        &self,
        mut feed: F,
    ) -> impl Future<Output = ()> + Send + use<F> {
        let placement = Arc::clone(&self.placement);
        async move {
            let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
            loop {
                match feed.connect(&placement).await {
                    FeedEnd::Failed => {}
                    FeedEnd::Interrupted => backoff.reset(),
                    FeedEnd::Final => return,
                }
                tokio::time::sleep(backoff.pause()).await;
            }
        }
    }

    /// The jobs, links and etcd stores, as placement sends them after each change, and otherwise once a second. `None`
    /// before its first answer.
    pub fn listings(&self) -> watch::Receiver<Option<Arc<ListJobsResponse>>> {
        self.listing.subscribe()
    }

    /// The time since placement's leader sent the last listing; `Duration::MAX` before the first one.
    pub fn contact_age(&self) -> Duration {
        self.last_contact.read().map_or(Duration::MAX, |at| at.elapsed())
    }

    fn publish(&self, listing: ListJobsResponse) {
        // Raise the history start before publishing the listing, on which a subscriber may reopen restored keys.
        self.history_start.raise(Timestamp(listing.history_start));
        *self.last_contact.write() = Some(Instant::now());
        self.listing.send_replace(Some(Arc::new(listing)));
    }
}

/// Gets the listing of jobs, links and etcd stores from placement by long polling.
struct ListingFeed(Arc<Cluster>);

impl PlacementFeed for ListingFeed {
    async fn connect(&mut self, placement: &PlacementClient) -> FeedEnd {
        let mut has_levels = self.0.has_levels.subscribe();
        has_levels.wait_for(|it| *it).await.map(drop).expect("the cluster keeps the sender");
        let mut end = FeedEnd::Failed;
        let error = loop {
            let after_revision = self.0.listing.borrow().as_ref().map_or(0, |last| last.revision);
            let list = |channel| async move {
                PlacementBackupsClient::new(channel)
                    .list_jobs(ListJobsRequest { after_revision })
                    .await
            };
            match placement.call_channel(list, Instant::now() + LISTING_TIMEOUT).await {
                Ok(listing) => self.0.publish(listing),
                Err(error) => break error,
            }
            end = FeedEnd::Interrupted;
        };
        tracing::debug!(%error, "could not list the backup jobs");
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ends as scripted, and records when it was connected.
    struct Scripted<'a>(std::vec::IntoIter<FeedEnd>, &'a mut Vec<Instant>);

    impl PlacementFeed for Scripted<'_> {
        async fn connect(&mut self, _: &PlacementClient) -> FeedEnd {
            self.1.push(Instant::now());
            self.0.next().unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_until_a_feed_has_worked_and_a_final_end_is_not_retried() {
        let ends = vec![FeedEnd::Failed, FeedEnd::Failed, FeedEnd::Interrupted, FeedEnd::Final];
        let (cluster, mut times) = (Cluster::new(PlacementClient::new(Vec::new())), Vec::new());
        cluster.follow(Scripted(ends.into_iter(), &mut times)).await;
        let pauses: Vec<_> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(matches!(pauses[..], [first, grown, reset] if first < grown && reset < grown));
    }

    #[tokio::test(start_paused = true)]
    async fn contact_does_not_depend_on_a_subscriber() {
        let cluster = Cluster::new(PlacementClient::new(Vec::new()));
        assert_eq!(cluster.contact_age(), Duration::MAX);
        cluster.publish(ListJobsResponse { revision: 3, history_start: 7, ..Default::default() });
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(cluster.contact_age(), Duration::from_secs(2));
        assert_eq!(cluster.history_start.get(), Timestamp(7));
        assert_eq!(cluster.listings().borrow().as_ref().map(|it| it.revision), Some(3));
    }
}
