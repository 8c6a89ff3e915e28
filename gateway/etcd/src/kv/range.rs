//! Reads a Range: only the keys of the answer if it is in the order of keys, and otherwise the whole span.

use super::select::{self, select};
use crate::backend::{Record, Scan};
use crate::call::Call;
use crate::error::Error;
use crate::keys::KeySpan;
use crate::records::Envelope;
use crate::revision::Revisions;
use crate::store::Store;
use crate::wire::range_request::SortOrder;
use crate::wire::{KeyValue, RangeRequest, RangeResponse};
use rangedb_service::budget::halfway;
use rangedb_types::Timestamp;
use rangedb_types::key::next_key;
use std::time::Duration;
use tokio::time::Instant;

/// A serializable read waits so long for a timestamp, and then takes the newest one of the gateway.
const SERIALIZABLE_TIMESTAMP_TIMEOUT: Duration = Duration::from_millis(250);
/// It waits longer until placement has been silent for this time, because placement may only be distant.
const PLACEMENT_SILENCE_MIN: Duration = Duration::from_secs(2);

/// The timestamp of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Present {
    pub revisions: Revisions,
    pub version: Timestamp,
}

impl Present {
    pub const fn revision(self) -> i64 {
        self.revisions.revision(self.version)
    }
}

/// One Range at one version.
struct RangeRead<'a> {
    store: &'a Store,
    call: &'a Call,
    span: &'a KeySpan,
    request: &'a RangeRequest,
    revisions: Revisions,
    version: Timestamp,
}

impl Store {
    pub(super) async fn present(&self, call: &Call, accepts_older: bool) -> Result<Present, Error> {
        let revisions = self.revisions(call).await?;
        let version = if accepts_older {
            Box::pin(self.timestamp_or_newest(call)).await?
        } else {
            self.backend.timestamp(call).await?
        };
        Ok(Present { revisions, version })
    }

    async fn timestamp_or_newest(&self, call: &Call) -> Result<Timestamp, Error> {
        if self.backend.newest_timestamp().is_zero() {
            return self.backend.timestamp(call).await;
        }
        let until_lost = PLACEMENT_SILENCE_MIN.saturating_sub(self.backend.placement_silence());
        let timeout = until_lost.max(SERIALIZABLE_TIMESTAMP_TIMEOUT);
        let brief = Call::new(None, halfway(call.deadline).min(Instant::now() + timeout));
        match self.backend.timestamp(&brief).await {
            Err(Error::NoLeader) => Ok(self.backend.newest_timestamp()),
            fetched => fetched,
        }
    }

    /// The answer to a Range, without its header.
    pub(super) async fn read_range(
        &self,
        call: &Call,
        present: Present,
        span: &KeySpan,
        request: &RangeRequest,
    ) -> Result<RangeResponse, Error> {
        let Present { revisions, version } = present;
        let read = RangeRead { store: self, call, span, request, revisions, version };
        match request.revision {
            ..=0 => read.run().await,
            revision if revision > present.revision() => Err(Error::FutureRevision),
            revision => Box::pin(read.run_at(revision)).await,
        }
    }
}

impl RangeRead<'_> {
    async fn run_at(mut self, revision: i64) -> Result<RangeResponse, Error> {
        self.version = self.revisions.version(revision);
        let check = async {
            let metadata = self.store.metadata(self.call).await?;
            if revision < metadata.compacted { Err(Error::Compacted) } else { Ok(()) }
        };
        match futures::future::try_join(check, self.run()).await {
            Err(Error::VersionTooOld { .. }) => Err(Error::Compacted),
            done => done.map(|((), response)| response),
        }
    }

    async fn run(&self) -> Result<RangeResponse, Error> {
        let (span, request) = (self.span, self.request);
        if span.is_empty() {
            return Ok(RangeResponse::default());
        }
        if span.is_one_key() {
            let record = self.store.record(self.call, span.start.clone(), self.version).await?;
            return Ok(select(request, self.decode(record)?));
        }
        Box::pin(self.read_span()).await
    }

    async fn read_span(&self) -> Result<RangeResponse, Error> {
        let Self { store, call, span, request, version, .. } = *self;
        if request.count_only {
            let count = store.backend.count(call, span.clone(), version).await?;
            return Ok(select::respond(request, Vec::new(), false, count.cast_signed()));
        }
        let value_bytes_max = (!select::needs_values(request)).then_some(Envelope::HEADER_BYTES);
        let all = Scan { value_bytes_max, ..Scan::all(span.clone(), version) };
        let Some(limit) = select::limit(request).filter(|_| select::is_in_key_order(request))
        else {
            let records = store.backend.scan(call, all).await?;
            let count = records.len();
            let answer = || Ok(select(request, self.decode(records)?));
            return store.computations.run_until(call.deadline, count, answer).await;
        };
        let reverse = request.sort_order() == SortOrder::Descend;
        let scan = Scan { limit: Some(limit as u64), reverse, ..all };
        let records = store.backend.scan(call, scan).await?;
        let rest = match records.last() {
            Some(last) if records.len() == limit => {
                self.count_rest(last, limit as u64, reverse).await?
            }
            _ => 0,
        };
        let count = (records.len() as u64 + rest).cast_signed();
        let steps = records.len();
        let answer = || Ok(select::respond(request, self.decode(records)?, rest > 0, count));
        store.computations.run_until(call.deadline, steps, answer).await
    }

    /// Counts the keys behind a full page. The result is kept for the request of the next page.
    async fn count_rest(&self, last: &Record, page: u64, reverse: bool) -> Result<u64, Error> {
        let KeySpan { start, end } = self.span.clone();
        // The copies do not keep the page in memory.
        let rest = if reverse {
            KeySpan { start, end: last.key.to_vec().into() }
        } else {
            KeySpan { start: next_key(&last.key).into(), end }
        };
        if rest.is_empty() {
            return Ok(0);
        }
        let counts = &self.store.counts;
        let at = self.revisions.version(self.revisions.revision(self.version));
        let count = match counts.take(at, self.span).and_then(|all| all.checked_sub(page)) {
            Some(count) => count,
            None => self.store.backend.count(self.call, rest.clone(), self.version).await?,
        };
        if count > 0 {
            counts.insert(at, rest, count);
        }
        Ok(count)
    }

    fn decode(&self, records: impl IntoIterator<Item = Record>) -> Result<Vec<KeyValue>, Error> {
        let records = records.into_iter();
        let mut keys = Vec::with_capacity(records.size_hint().0);
        for record in records {
            keys.push(self.store.key_value(self.revisions, record)?);
        }
        Ok(keys)
    }
}
