//! Streams on which storage nodes tell that spans have changed.
//!
//! Invariant: after a change of a registered span its feed is notified, whatever happens to streams and leaders. A node
//! reports the state of a span whenever the span is registered, so nothing is missed while a stream is down.

use super::feed::FeedHandle;
use super::notified_spans::NotifiedSpans;
use crate::backoff::Backoff;
use crate::nodes::Nodes;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use rangedb_host::{Tasks, boxed, poll_pause};
use rangedb_proto::internal::v1::NotifyChangesRequest;
use rangedb_proto::internal::v1::node_client::NodeClient;
use rangedb_types::{NodeId, Span, Timestamp};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::DropGuard;
use tonic::Status;

/// How often streams are opened to newly listed nodes, and closed for removed ones.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of span updates that are queued for one node. On overflow the stream is reopened, and registers all
/// spans again.
const REQUESTS_QUEUED_MAX: usize = 4096;

/// Keeps the spans of all feeds registered at every storage node, and wakes a feed when a node reports a change.
pub(super) struct Notifier {
    nodes: Arc<Nodes>,
    state: Mutex<State>,
    /// Notified when the first feed is registered.
    is_used: Notify,
}

#[derive(Default)]
struct State {
    feeds: BTreeMap<u64, Arc<FeedHandle>>,
    spans: NotifiedSpans,
    /// The sending side of the open stream to each node.
    streams: HashMap<NodeId, mpsc::Sender<NotifyChangesRequest>>,
}

impl State {
    /// Sends the changes of the spans to every node. A stream whose queue is full ends, and begins again with all spans.
    fn send_changes(&mut self) {
        for request in self.spans.take_changes() {
            self.streams.retain(|_, stream| stream.try_send(request.clone()).is_ok());
        }
    }
}

impl Notifier {
    pub(super) fn new(nodes: Arc<Nodes>) -> Arc<Self> {
        Arc::new(Self { nodes, state: Mutex::default(), is_used: Notify::new() })
    }

    pub(super) fn add(&self, feed: &Arc<FeedHandle>) {
        self.state.lock().feeds.insert(feed.id, Arc::clone(feed));
        self.is_used.notify_one();
    }

    /// Replaces the spans about which a feed is notified. The spans within `old`, and within `new`, must not overlap.
    pub(super) fn replace_spans(&self, id: u64, old: &[Span], new: &[Span]) {
        let mut state = self.state.lock();
        old.iter().filter(|span| !new.contains(span)).for_each(|it| state.spans.set(id, it, false));
        new.iter().filter(|span| !old.contains(span)).for_each(|it| state.spans.set(id, it, true));
        state.send_changes();
    }

    pub(super) fn remove(&self, id: u64, spans: &[Span]) {
        self.replace_spans(id, spans, &[]);
        self.state.lock().feeds.remove(&id);
    }

    /// Keeps a stream to every node, as long as there are feeds.
    pub(super) async fn run(self: Arc<Self>, tasks: Tasks) {
        let mut running: HashMap<NodeId, DropGuard> = HashMap::new();
        loop {
            let has_feeds = !self.state.lock().feeds.is_empty();
            let listed = if has_feeds { self.nodes.ids() } else { Vec::new() };
            running.retain(|node, _| listed.contains(node));
            for node in listed {
                running.entry(node).or_insert_with(|| {
                    let end = tasks.cancel.child_token();
                    let (notifier, ended) = (Arc::clone(&self), end.clone());
                    tasks.tracker.spawn(boxed(async move {
                        ended.run_until_cancelled(notifier.follow(node)).await;
                        notifier.state.lock().streams.remove(&node);
                    }));
                    end.drop_guard()
                });
            }
            if running.is_empty() && !has_feeds {
                self.is_used.notified().await;
            } else {
                poll_pause(CHECK_INTERVAL).await;
            }
        }
    }

    /// Keeps a stream to one node.
    async fn follow(&self, node: NodeId) {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        loop {
            let began = Instant::now();
            if let Err(status) = self.receive(node).await {
                tracing::debug!(%node, %status, "the stream of change notifications broke");
            }
            if began.elapsed() > PAUSE_MAX {
                backoff.reset();
            }
            tokio::time::sleep(backoff.pause()).await;
        }
    }

    async fn receive(&self, node: NodeId) -> Result<(), Status> {
        let listed = self.nodes.get(node).ok_or_else(|| Status::not_found("no such node"))?;
        let (requests, outgoing) = mpsc::channel(REQUESTS_QUEUED_MAX);
        let all = {
            let mut state = self.state.lock();
            state.streams.insert(node, requests);
            state.spans.all()
        };
        let mut client = NodeClient::new(listed.channel());
        let opened = client.notify_changes(stream::iter(all).chain(ReceiverStream::new(outgoing)));
        let opened = timeout(OPEN_TIMEOUT, opened).await;
        let mut messages =
            opened.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner();
        while let Some(message) = messages.next().await {
            let state = self.state.lock();
            for span in message?.spans {
                let feeds = state.spans.feeds(span.id).filter_map(|id| state.feeds.get(&id));
                feeds.for_each(|feed| feed.want(Timestamp(span.version)));
            }
        }
        Ok(())
    }
}
