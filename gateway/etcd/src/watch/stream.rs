//! One stream of watches.
//!
//! The stream handles the client's requests, and decides when a watch ends. Each delivery is awaited by a task, so that
//! a client which does not read leaves no read of the past half done. A watch has at most one delivery that is not
//! sent.

use super::outbox::{Delivery, Options, Outbox};
use super::source::Source;
use crate::backend::Follow;
use crate::call::{Access, Call};
use crate::error::Error;
use crate::keys::KeySpan;
use crate::open_call::{CHECK_INTERVAL, OpenCall};
use crate::revision::Revisions;
use crate::store::Store;
use crate::wire::event::EventType;
use crate::wire::watch_create_request::FilterType;
use crate::wire::watch_request::RequestUnion;
use crate::wire::{WatchCreateRequest, WatchRequest, WatchResponse};
use futures::stream::{BoxStream, Fuse, StreamExt as _};
use rangedb_gateway_core::admission::Requester;
use rangedb_host::{Erased, boxed};
use rangedb_service::calls::{CALL_BYTES, CallReservation, ResponseReservation};
use rangedb_types::Timestamp;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};
use tonic::Code;

/// The memory that a watch reserves, besides the copies of its keys.
const WATCH_BYTES: usize = 4 << 10;
const SPAN_COPIES: usize = 4;
/// A fragment may be this much larger than a request, as in etcd.
const FRAGMENT_EXTRA_BYTES: usize = 512 << 10;
/// A client is told a revision this far above the safe point, so that it is not too old again when the client returns.
const SAFE_POINT_MARGIN_MS: u64 = 60_000;

/// etcd's reasons for a cancellation.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

struct Watch {
    span: KeySpan,
    store_id: u64,
    revisions: Revisions,
    /// `None` while `task` has it.
    source: Option<Source>,
    task: Option<AbortHandle>,
    _memory: CallReservation,
}

impl Watch {
    fn newest_revision(&self, store: &Store) -> i64 {
        self.revisions.revision(store.backend.newest_timestamp()).max(1)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// The id of a watch, its source, and what that has returned.
type Step = (i64, Source, Result<Delivery, Error>);

pub(super) struct WatchStream {
    open: OpenCall,
    /// For the tasks in `steps`, whose watches may read the history.
    requester: Requester,
    requests: Fuse<BoxStream<'static, WatchRequest>>,
    memory: ResponseReservation,
    outbox: Outbox,
    watches: HashMap<i64, Watch>,
    /// Each returns a [`Step`].
    steps: JoinSet<Erased>,
    /// The version that all sources are asked to reach.
    wanted: watch::Sender<Timestamp>,
    checks: Interval,
}

impl WatchStream {
    pub fn new(
        open: OpenCall,
        requests: BoxStream<'static, WatchRequest>,
        memory: ResponseReservation,
    ) -> Self {
        let fragment_bytes_max = open.store.limits.request_bytes_max + FRAGMENT_EXTRA_BYTES;
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            outbox: Outbox::new(open.store.header(0), fragment_bytes_max),
            open,
            requester: Requester::current(),
            requests: requests.fuse(),
            memory,
            watches: HashMap::new(),
            steps: JoinSet::new(),
            wanted: watch::Sender::new(Timestamp::ZERO),
            checks,
        }
    }

    /// The next response. An error ends all watches.
    pub async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            if let Some((response, memory)) = self.outbox.responses.pop_front() {
                self.memory.add(memory);
                return Ok(response);
            }
            self.advance().await.map_err(|error| self.open.ending(error))?;
        }
    }

    async fn advance(&mut self) -> Result<(), Error> {
        self.start_steps();
        if self.outbox.needs_revision() {
            return self.begin_progress().await;
        }
        tokio::select! {
            Some(request) = self.requests.next() => self.serve(request).await,
            Some(step) = self.steps.join_next_with_id() => self.receive(step),
            _ = self.checks.tick() => self.check_all(),
        }
    }

    fn start_steps(&mut self) {
        for id in self.outbox.ready.drain(..) {
            let Some(watch) = self.watches.get_mut(&id) else { continue };
            let mut source = watch.source.take().expect("a watch is ready once for each delivery");
            let next = self.requester.scope(async move {
                let delivery = source.next().await;
                let step: Step = (id, source, delivery);
                Erased::new(step)
            });
            watch.task = Some(self.steps.spawn(boxed(next)));
        }
    }

    async fn serve(&mut self, request: WatchRequest) -> Result<(), Error> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => Box::pin(self.create(create)).await?,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id, ""),
            Some(RequestUnion::ProgressRequest(_)) => self.outbox.is_progress_requested = true,
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Error> {
        let (call, store) = (self.open.step()?, Arc::clone(&self.open.store));
        let store_id = store.backend.store_id()?;
        let revisions = store.revisions(&call).await?;
        // Without placement the watch begins earlier, as it does at an etcd member without a leader.
        let now = match store.backend.timestamp(&call).await {
            // A native watch after version zero would begin later, and miss events.
            Err(Error::NoLeader) if !store.backend.newest_timestamp().is_zero() => {
                store.backend.newest_timestamp()
            }
            fetched => fetched?,
        };
        let (call, present) = (self.open.step()?, revisions.revision(now));
        let (id, span, memory) = match self.admit(&call, &request)? {
            Ok(admitted) => admitted,
            Err(reason) => {
                self.outbox.refuse(reason, present);
                return Ok(());
            }
        };
        let start = if request.start_revision == 0 { present + 1 } else { request.start_revision };
        let compacted = if start <= present { store.metadata(&call).await?.compacted } else { 0 };
        let WatchCreateRequest { progress_notify, fragment, prev_kv, .. } = request;
        self.outbox.create(
            id,
            Options { start, progress_notify, fragment },
            present,
            Instant::now(),
        );
        if start < compacted {
            self.outbox.cancel_as_compacted(id, compacted, Instant::now());
            return Ok(());
        }
        // A watch that starts in the future follows its keys from now on, and leaves out what is too early.
        let after = revisions.version(start).prev().min(now);
        let wanted = self.wanted.subscribe();
        let follow = Follow { span: span.clone(), after, previous_values: prev_kv, wanted };
        let source = Some(Source::new(&store, revisions, follow, start, skipped_types(&request)));
        let watch = Watch { span, store_id, revisions, source, task: None, _memory: memory };
        self.watches.insert(id, watch);
        Ok(())
    }

    /// The id, the keys and the memory of a new watch, or why it is refused.
    fn admit(
        &mut self,
        call: &Call,
        request: &WatchCreateRequest,
    ) -> Result<Result<(i64, KeySpan, CallReservation), String>, Error> {
        let store = &self.open.store;
        let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        // The end of a span may be a longest key with one more byte.
        let bytes = key.len().max(request.range_end.len().saturating_sub(1));
        let bytes_max = store.keys.key_bytes_max();
        if bytes > bytes_max {
            return Ok(Err(Error::KeyTooLong { bytes, bytes_max }.to_string()));
        }
        if request.start_revision < 0 {
            return Ok(Err(Error::Compacted.to_string()));
        }
        let span = store.keys.span(key, &request.range_end);
        if span.is_empty() {
            return Ok(Err(EMPTY_RANGE.to_owned()));
        }
        match call.may(Access::Read, &span) {
            Err(Error::PermissionDenied) => return Ok(Err(DENIED.to_owned())),
            checked => checked?,
        }
        let mut memory = CallReservation::default();
        let bytes = WATCH_BYTES + SPAN_COPIES * (span.start.len() + span.end.len());
        if !store.backend.memory().try_grow_spare(&mut memory, bytes as u64) {
            let spare_bytes = store.backend.memory().calls_max() * CALL_BYTES as usize / 2;
            return Ok(Err(format!(
                "rangedb: the gateway's memory_limit allows {} such watches, and fewer beside other calls; raise memory_limit, or use another gateway",
                spare_bytes / bytes.next_multiple_of(1 << 10)
            )));
        }
        let id = self.outbox.take_id(request.watch_id);
        Ok(id.map(|id| (id, span, memory)).ok_or_else(|| DUPLICATE_ID.to_owned()))
    }

    /// An unknown id gets no answer.
    fn cancel(&mut self, id: i64, reason: &str) {
        let Some(watch) = self.watches.remove(&id) else { return };
        let present = watch.newest_revision(&self.open.store);
        self.outbox.cancel(id, reason.to_owned(), present, Instant::now());
    }

    /// `oldest`: the safe point, if that is the reason. Otherwise the client must read the present keys.
    fn cancel_as_compacted(&mut self, id: i64, oldest: Option<Timestamp>) {
        let Some(watch) = self.watches.remove(&id) else { return };
        let kept = oldest.map_or(i64::MAX, |oldest| {
            let safe = Timestamp::new(oldest.physical_ms() + SAFE_POINT_MARGIN_MS, 0);
            watch.revisions.revision(safe).max(1)
        });
        let revision = kept.min(watch.newest_revision(&self.open.store));
        self.outbox.cancel_as_compacted(id, revision, Instant::now());
    }

    /// Without a timestamp the request is dropped, as etcd drops those that it cannot answer.
    async fn begin_progress(&mut self) -> Result<(), Error> {
        let (call, store) = (self.open.step()?, Arc::clone(&self.open.store));
        let revisions = store.revisions(&call).await;
        let now = store.backend.timestamp(&call).await;
        // The answer must not pass the writes of a restore.
        self.check_all()?;
        let (Ok(revisions), Ok(now)) = (revisions, now) else {
            self.outbox.is_progress_requested = false;
            return Ok(());
        };
        self.wanted.send_replace(now);
        self.outbox.begin_progress(revisions.revision(now), Instant::now());
        Ok(())
    }

    fn receive(&mut self, step: Result<(Id, Erased), JoinError>) -> Result<(), Error> {
        let (task, (id, source, delivery)) = match step {
            Ok((task, step)) => (task, step.restore::<Step>()),
            Err(error) if error.is_cancelled() => return Ok(()),
            Err(error) => return Err(Error::other(Code::Internal, error)),
        };
        // The id may belong to a later watch by now.
        let is_own = |it: &&mut Watch| it.task.as_ref().is_some_and(|own| own.id() == task);
        let Some(watch) = self.watches.get_mut(&id).filter(is_own) else { return Ok(()) };
        (watch.source, watch.task) = (Some(source), None);
        self.check(&self.open.step()?, id)?;
        match delivery {
            Ok(delivery) => self.outbox.deliver(id, delivery, Instant::now()),
            Err(Error::VersionTooOld { oldest }) => self.cancel_as_compacted(id, Some(oldest)),
            Err(Error::Compacted) => self.cancel_as_compacted(id, None),
            Err(error) => self.cancel(id, &error.to_string()),
        }
        Ok(())
    }

    fn check_all(&mut self) -> Result<(), Error> {
        let call = self.open.step()?;
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            self.check(&call, id)?;
        }
        self.outbox.release_overdue(Instant::now());
        Ok(())
    }

    /// Ends a watch if its store was closed or replaced, or its caller may no longer read its keys.
    fn check(&mut self, call: &Call, id: i64) -> Result<(), Error> {
        let Some(watch) = self.watches.get(&id) else { return Ok(()) };
        let allowed = call.may(Access::Read, &watch.span);
        if self.open.store.backend.store_id() != Ok(watch.store_id) {
            self.cancel_as_compacted(id, None);
        } else if allowed == Err(Error::PermissionDenied) {
            self.cancel(id, DENIED);
        } else {
            allowed?;
        }
        Ok(())
    }
}

fn skipped_types(request: &WatchCreateRequest) -> Vec<EventType> {
    let types = [(FilterType::Noput, EventType::Put), (FilterType::Nodelete, EventType::Delete)];
    let skipped = types.into_iter().filter(|(filter, _)| request.filters().any(|it| it == *filter));
    skipped.map(|(_, event_type)| event_type).collect()
}
