//! A backend in memory, for tests. It keeps all versions, checks commits as storage nodes do, and records its calls.

use crate::backend::{
    Backend, ChangeStream, Commit, ConditionalWrite, Expected, Follow, Record, Scan,
};
use crate::call::Call;
use crate::error::Error;
use crate::keys::{KeySpan, Keys};
use crate::records::Metadata;
use crate::store::{Limits, Store};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use rangedb_gateway_core::transaction::{ReservationGuard, ReservationPlan};
use rangedb_service::calls::CallMemory;
use rangedb_service::memory::{MemoryLimit, MemoryUsage};
use rangedb_types::etcd::KeyHeader;
use rangedb_types::{Span, Timestamp};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub const PREFIX: Bytes = Bytes::from_static(b"p/");

/// What happens to a commit.
pub enum Fault {
    /// Another transaction writes this native key first.
    Overtaken(Bytes, Bytes),
    /// It is applied, and the answer is lost.
    AnswerLost,
}

#[derive(Default)]
pub struct Data {
    now: Timestamp,
    versions: BTreeMap<Bytes, Vec<(Timestamp, Option<Bytes>)>>,
    /// The names of the methods that were called.
    pub calls: Vec<&'static str>,
    /// The records that scans and counts have visited, and that commits have checked in spans.
    pub records_read: u64,
    /// One for each of the next commits.
    pub faults: VecDeque<Fault>,
    pub is_placement_down: bool,
    pub lacks_conditional_writes: bool,
}

pub struct Fake {
    pub data: Mutex<Data>,
    memory: CallMemory,
}

/// An empty store.
pub fn store() -> (Store, Arc<Fake>) {
    let limit = MemoryLimit::resolve(Some(rangedb_service::settings::Bytes(1 << 30)), 1).unwrap();
    let mut data = Data { now: Timestamp(1 << 40), ..Data::default() };
    let metadata = Metadata::new(data.now).encode();
    data.write([(Keys::new(PREFIX).metadata(), Some(metadata))]);
    let memory = CallMemory::new(limit, MemoryUsage::new(limit));
    let fake = Arc::new(Fake { data: Mutex::new(data), memory });
    (Store::new(Arc::clone(&fake) as Arc<dyn Backend>, PREFIX, Limits::default()), fake)
}

impl Data {
    /// Leaves a gap in the revisions, as the oracle does.
    pub fn write(&mut self, writes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) -> Timestamp {
        self.now = Timestamp(self.now.align_down().0 + 3 * 4096);
        for (key, value) in writes {
            self.versions.entry(key).or_default().push((self.now, value));
        }
        self.now
    }

    pub fn read(&self, span: &KeySpan, at: Timestamp) -> Vec<Record> {
        let at = if at.is_zero() { Timestamp::MAX } else { at };
        let keys = self.versions.range::<Bytes, _>(&span.start..&span.end);
        keys.filter_map(|(key, versions)| {
            let (version, value) = versions.iter().rfind(|it| it.0 <= at)?.clone();
            Some(Record { key: key.clone(), value: value?, version })
        })
        .collect()
    }

    fn commit(&mut self, commit: Commit) -> Result<Timestamp, Error> {
        let checked = commit.read_spans.iter().map(|span| self.read(span, commit.snapshot).len());
        self.records_read += checked.sum::<usize>() as u64;
        let fault = self.faults.pop_front();
        if let Some(Fault::Overtaken(key, value)) = &fault {
            self.write([(key.clone(), Some(value.clone()))]);
        }
        let matters = |key: &Bytes| {
            commit.writes.iter().any(|write| write.key == *key)
                || commit.read_keys.contains(key)
                || commit.read_spans.iter().any(|span| span.contains(key))
        };
        let mut changed =
            self.versions.iter().filter(|it| it.1.last().unwrap().0 > commit.snapshot);
        if changed.any(|(key, _)| matters(key)) {
            return Err(Error::Conflict);
        }
        let version = self.write(commit.writes.into_iter().map(|write| (write.key, write.value)));
        if matches!(fault, Some(Fault::AnswerLost)) { Err(Error::Timeout) } else { Ok(version) }
    }
}

impl Fake {
    pub fn take_calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.data.lock().calls)
    }

    fn answer<T>(
        &self,
        name: &'static str,
        work: impl FnOnce(&mut Data) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut data = self.data.lock();
        data.calls.push(name);
        work(&mut data)
    }
}

#[tonic::async_trait]
impl Backend for Fake {
    fn store_id(&self) -> Result<u64, Error> {
        Ok(1)
    }

    async fn timestamp(&self, _: &Call) -> Result<Timestamp, Error> {
        self.answer("timestamp", |data| {
            data.now = data.now.next();
            if data.is_placement_down { Err(Error::NoLeader) } else { Ok(data.now) }
        })
    }

    async fn reserve(
        &self,
        call: &Call,
        _: ReservationPlan,
    ) -> Result<(Timestamp, ReservationGuard), Error> {
        Ok((self.timestamp(call).await?, ReservationGuard::default()))
    }

    fn newest_timestamp(&self) -> Timestamp {
        self.data.lock().now
    }

    async fn get(
        &self,
        _: &Call,
        keys: &[Bytes],
        version: Timestamp,
    ) -> Result<Vec<Option<Record>>, Error> {
        self.answer("get", |data| {
            Ok(keys.iter().map(|key| data.read(&Span::of_key(key).into(), version).pop()).collect())
        })
    }

    async fn scan(&self, _: &Call, scan: Scan) -> Result<Vec<Record>, Error> {
        self.answer("scan", |data| {
            let mut records = data.read(&scan.span, scan.version);
            data.records_read += records.len() as u64;
            if scan.reverse {
                records.reverse();
            }
            records.truncate(scan.limit.map_or(usize::MAX, |limit| limit as usize));
            for record in &mut records {
                record.value.truncate(scan.value_bytes_max.unwrap_or(usize::MAX));
            }
            Ok(records)
        })
    }

    async fn first_page(
        &self,
        call: &Call,
        span: KeySpan,
        version: Timestamp,
    ) -> Result<Vec<Record>, Error> {
        self.scan(call, Scan { limit: Some(2), ..Scan::all(span, version) }).await
    }

    async fn count(&self, _: &Call, span: KeySpan, version: Timestamp) -> Result<u64, Error> {
        self.answer("count", |data| {
            let count = data.read(&span, version).len() as u64;
            data.records_read += count;
            Ok(count)
        })
    }

    async fn commit(&self, _: &Call, commit: Commit) -> Result<Timestamp, Error> {
        self.answer("commit", |data| data.commit(commit))
    }

    fn has_conditional_writes(&self) -> bool {
        !self.data.lock().lacks_conditional_writes
    }

    async fn write_if(
        &self,
        _: &Call,
        ConditionalWrite { mut write, expected, .. }: ConditionalWrite,
    ) -> Result<Option<Timestamp>, Error> {
        self.answer("write_if", |data| {
            let current = data.read(&Span::of_key(&write.key).into(), Timestamp::ZERO).pop();
            let holds = match expected {
                Expected::Absent => current.is_none(),
                Expected::Version(version) => current.is_some_and(|it| it.version == version),
                Expected::SameLease(_) if write.value.is_none() => {
                    current.is_some_and(|it| KeyHeader::decode(&it.value).unwrap().lease == 0)
                }
                Expected::SameLease(revisions) => {
                    let record = write.value.as_mut().unwrap();
                    let own = KeyHeader::decode(record).unwrap();
                    let header = current.map_or(KeyHeader { lease: 0, ..own }, |it| {
                        KeyHeader::decode(&it.value)
                            .unwrap()
                            .successor(revisions.revision(it.version))
                    });
                    *record = header.encode(&record[KeyHeader::BYTES..]);
                    header.lease == own.lease
                }
            };
            if !holds {
                return Ok(None);
            }
            match data.commit(Commit::at(data.now, vec![write])) {
                Err(Error::Conflict) => Ok(None),
                done => done.map(Some),
            }
        })
    }

    fn follow(&self, _: Follow) -> ChangeStream {
        stream::pending().boxed()
    }

    fn placement_silence(&self) -> Duration {
        Duration::ZERO
    }

    fn memory(&self) -> &CallMemory {
        &self.memory
    }
}
