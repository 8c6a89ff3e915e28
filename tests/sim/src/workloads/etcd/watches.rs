//! Watches of all keys: those of clients, which resume, and those that replay the history before it is compacted.

use super::history::{Event, Response};
use super::keys::GROUPS;
use super::store::{Caller, Failure, Store, entry, prefix_range, revision_between};
use crate::journal;
use anyhow::{Result, bail, ensure};
use rangedb_etcd::wire::{self, watch_client::WatchClient, watch_request::RequestUnion};
use rangedb_sim_world::{now, random};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

/// A silent stream is asked for progress at this interval, and given up after so many requests.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const SILENT_REQUESTS_MAX: usize = 10;

/// Follows the store until it has all that was answered during the workload. It also leaves streams that are healthy.
pub async fn watch(caller: Caller<'_>) -> Result<()> {
    let (store, mut watch) = (caller.store, Watch::new(caller));
    let responses_per_stream = *random::pick(&[10, 50, 1000]);
    let record = |response| store.history.borrow_mut().responses.push(response);
    while store.context.is_working() {
        watch.next().await?.into_iter().for_each(record);
        if random::one_in(responses_per_stream) {
            watch.stream = None;
            sleep(random::millis(0..=5000)).await;
        }
    }
    watch.catch_up().await?.into_iter().for_each(record);
    Ok(())
}

/// Collects all events of the store from the history on the storage nodes.
pub struct Replayer<'a> {
    watch: Watch<'a>,
    pub events: Vec<Event>,
}

impl<'a> Replayer<'a> {
    pub fn new(store: &'a Store) -> Self {
        Self { watch: Watch::new(Caller::patient(store)), events: Vec::new() }
    }

    /// Compacts only what it has replayed.
    pub async fn replay_and_compact(&mut self) -> Result<()> {
        let caller = self.watch.caller;
        let (store, workloads_end) = (caller.store, &caller.store.context.workloads_end);
        let pause_ms_max = *random::pick(&[8_000, 30_000, 200_000]);
        while workloads_end.run_until_cancelled(store.goes_on(pause_ms_max)).await == Some(true) {
            self.catch_up().await?;
            let (earlier, replayed) =
                (store.maybe_compacted.get().max(store.first), self.watch.after);
            let revision = *random::pick(&[replayed, revision_between(earlier, replayed)]);
            store.maybe_compacted.set(revision);
            let request = wire::CompactionRequest { revision, physical: false };
            match caller.attempt(caller.kv().compact(request)).await {
                Ok(_) => store.compacted.set(revision),
                Err(Failure::Unknown | Failure::Refused) => {}
                Err(Failure::Compacted) if revision == earlier => {}
                Err(failure) => bail!("{failure:?}: Compact of {revision} after {earlier}"),
            }
        }
        Ok(())
    }

    pub async fn catch_up(&mut self) -> Result<()> {
        self.events.extend(self.watch.catch_up().await?.into_iter().flat_map(|it| it.events));
        Ok(())
    }
}

/// A watch that continues on a new stream when its stream breaks or is silent.
struct Watch<'a> {
    caller: Caller<'a>,
    /// The revision of the last response.
    after: i64,
    stream: Option<Stream>,
}

impl<'a> Watch<'a> {
    const fn new(caller: Caller<'a>) -> Self {
        Self { caller, after: caller.store.first, stream: None }
    }

    /// Reads up to the newest revision that any client has seen, and closes the stream.
    async fn catch_up(&mut self) -> Result<Vec<Response>> {
        let store = self.caller.store;
        let (newest, mut responses) = (store.newest.get(), Vec::new());
        while self.after < newest {
            ensure!(!store.context.is_overdue(), "a watch stays at {} of {newest}", self.after);
            responses.extend(self.next().await?);
        }
        self.stream = None;
        Ok(responses)
    }

    /// `None` if this step has brought neither events nor progress.
    async fn next(&mut self) -> Result<Option<Response>> {
        let (store, start) = (self.caller.store, self.after + 1);
        let Some(mut stream) = self.stream.take() else {
            sleep(random::millis(0..=500)).await;
            self.stream = Stream::open(self.caller, start).await;
            return Ok(None);
        };
        let Some(response) = stream.next().await else {
            journal::reached("etcd: a stream of watches breaks");
            return Ok(None);
        };
        if response.canceled {
            let is_compacted =
                (start + 1..=store.maybe_compacted.get()).contains(&response.compact_revision);
            ensure!(is_compacted, "a watch from revision {start} was cancelled: {response:?}");
            journal::reached("etcd: a watch is compacted");
            self.after = response.compact_revision - 1;
            return Ok(None);
        }
        self.stream = Some(stream);
        if response.created || response.watch_id > 0 {
            return Ok(None);
        }
        let revision = store.observe(response.header);
        let after = std::mem::replace(&mut self.after, revision);
        let events: Vec<_> = response.events.into_iter().map(event).collect();
        for Event { entry, .. } in &events {
            journal::record(&entry.key, format_args!("watched after {after}: {entry:?}"));
        }
        Ok(Some(Response { received: now(), after, revision, events }))
    }
}

struct Stream {
    requests: mpsc::UnboundedSender<wire::WatchRequest>,
    responses: Streaming<wire::WatchResponse>,
}

impl Stream {
    /// The watch of all keys has the id 0. Some streams have a second watch, with which it shares its progress.
    async fn open(caller: Caller<'_>, start_revision: i64) -> Option<Self> {
        let (requests, sent) = mpsc::unbounded_channel();
        let mut client = WatchClient::new(caller.channel());
        let responses =
            caller.attempt(client.watch(UnboundedReceiverStream::new(sent))).await.ok()?;
        let stream = Self { requests, responses };
        stream.create("", start_revision);
        if random::one_in(2) {
            stream.create(GROUPS[0], 0);
        }
        Some(stream)
    }

    fn create(&self, prefix: &str, start_revision: i64) {
        let (key, range_end) = prefix_range(prefix);
        let request = wire::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        self.send(RequestUnion::CreateRequest(request));
    }

    /// The responses tell if the stream has ended.
    fn send(&self, request: RequestUnion) {
        let _sent = self.requests.send(wire::WatchRequest { request_union: Some(request) });
    }

    async fn next(&mut self) -> Option<wire::WatchResponse> {
        for silent in 0..=SILENT_REQUESTS_MAX {
            if silent > 0 || random::one_in(8) {
                self.send(RequestUnion::ProgressRequest(wire::WatchProgressRequest {}));
            }
            if let Ok(response) = timeout(PROGRESS_INTERVAL, self.responses.message()).await {
                return response.map_err(|status| Failure::of(&status)).ok()?;
            }
        }
        None
    }
}

fn event(event: wire::Event) -> Event {
    Event { entry: entry(event.kv.unwrap_or_default()), previous: event.prev_kv.map(entry) }
}
