//! The Snapshot call: sends the store at one revision as a file of etcd.
//!
//! That file is ordered by revision, and the store by key. So the store is read twice at one version: a scan lists the
//! keys with their revisions and sizes, and gets then fetch the values in the order of the file. Only the list stays in
//! memory, and nothing is written to the gateway's disk.

use crate::backend::Record;
use crate::call::{Access, Call};
use crate::error::Error;
use crate::keys::KeySpan;
use crate::open_call::{OpenCall, StreamOptions};
use crate::records::LeaseRecord;
use crate::revision::Revisions;
use crate::store::Store;
use crate::wire::{self, SnapshotResponse};
use bytes::Bytes;
use futures::stream::{self, BoxStream, TryStreamExt as _};
use rangedb_etcd_snapshot::{HASH_BYTES, KeyValue, Lease, Logins, PAGE_BYTES, Writer};
use rangedb_service::calls::CallReservation;
use rangedb_types::Timestamp;
use rangedb_types::key::next_key;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;

/// The memory of a listed key besides its bytes, and that of a lease.
const ENTRY_BYTES: u64 = 100;
/// Limits of the keys that are fetched together. A single value may be larger.
const PART_KEYS_MAX: usize = 1024;
const PART_BYTES_MAX: usize = 1 << 20;
/// As in etcd.
const BLOB_BYTES_MAX: usize = 32 << 10;
/// A step is repeated for this time while the cluster is overloaded or unavailable, because a client cannot resume.
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl Store {
    /// `logins` are those of a store that requires a login.
    pub fn snapshot(
        self: &Arc<Self>,
        call: &Call,
        logins: Option<Logins>,
        options: StreamOptions,
    ) -> BoxStream<'static, Result<SnapshotResponse, Error>> {
        let open = OpenCall::new(self, call, options.requires_leader);
        let next = |mut transfer: Transfer| async move {
            Ok::<_, Error>(transfer.next_response().await?.map(|response| (response, transfer)))
        };
        let transfer = stream::once(Transfer::begin(open.clone(), logins));
        open.guard(transfer.map_ok(move |it| stream::try_unfold(it, next)).try_flatten(), None)
    }
}

/// A key without its value. The order is that of the file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    revision: i64,
    key: Box<[u8]>,
    record_bytes: usize,
}

impl Entry {
    fn of(key: &KeyValue) -> Self {
        Self {
            revision: key.mod_revision,
            key: key.key[..].into(),
            record_bytes: key.record_bytes(),
        }
    }
}

/// A file on its way to the client.
struct Transfer {
    view: View,
    /// The keys that the writer still needs.
    entries: std::vec::IntoIter<Entry>,
    /// `None` after the end of the file.
    writer: Option<Writer>,
    output: Bytes,
    output_memory: CallReservation,
    unsent_bytes: u64,
}

impl Transfer {
    async fn begin(open: OpenCall, logins: Option<Logins>) -> Result<Self, Error> {
        let store = Arc::clone(&open.store);
        let mut view = View::of_present(open).await?;
        let leases = view.list(store.keys.all_leases(), View::lease).await?;
        let entry = |view: &View, record| view.key_value(record).map(|key| Entry::of(&key));
        let mut entries = view.list(store.keys.all_keys(), entry).await?;
        let (steps, revision) = (entries.len() + leases.len(), view.revision());
        let plan = || {
            entries.sort_unstable();
            let sizes = entries.iter().map(|it| it.record_bytes);
            Writer::new(PAGE_BYTES, revision, logins.as_ref(), leases, sizes)
        };
        let writer = store.computations.run(steps, plan).await;
        Ok(Self {
            view,
            entries: entries.into_iter(),
            unsent_bytes: writer.file_bytes(),
            writer: Some(writer),
            output: Bytes::new(),
            output_memory: CallReservation::default(),
        })
    }

    /// As in etcd, the hash has a response of its own, and does not count among the remaining bytes.
    async fn next_response(&mut self) -> Result<Option<SnapshotResponse>, Error> {
        while self.output.is_empty() {
            let Some(mut writer) = self.writer.take() else { return Ok(None) };
            if self.entries.as_slice().is_empty() {
                self.output = writer.finish().into();
            } else {
                self.write_part(&mut writer).await?;
                self.writer = Some(writer);
            }
        }
        let remaining = |unsent: u64| unsent.saturating_sub(HASH_BYTES as u64);
        let bytes = remaining(self.unsent_bytes).clamp(HASH_BYTES as u64, BLOB_BYTES_MAX as u64);
        let blob = self.output.split_to(self.output.len().min(bytes as usize));
        self.unsent_bytes -= blob.len() as u64;
        let header = Some(self.view.open.store.header(self.view.revision()));
        Ok(Some(SnapshotResponse { header, remaining_bytes: remaining(self.unsent_bytes), blob }))
    }

    async fn write_part(&mut self, writer: &mut Writer) -> Result<(), Error> {
        let (mut part, mut bytes) = (Vec::new(), 0);
        while part.len() < PART_KEYS_MAX
            && bytes < PART_BYTES_MAX
            && let Some(entry) = self.entries.next()
        {
            bytes += entry.record_bytes;
            part.push(entry);
        }
        self.output_memory = CallReservation::default();
        let (view, store) = (&self.view, &self.view.open.store);
        let keys = &part.iter().map(|entry| store.keys.key(&entry.key)).collect::<Vec<_>>();
        let fetched = view.step(|call| async move {
            // For the writer's copies of the values, and for a response.
            call.reserve(store.backend.memory(), 2 * (bytes + BLOB_BYTES_MAX) as u64).await?;
            let records = store.backend.get(&call, keys, view.version).await?;
            Ok((records, call.take_memory()))
        });
        let (records, memory) = fetched.await?;
        for (entry, record) in part.iter().zip(records) {
            let key = record.map(|record| view.key_value(record)).transpose()?;
            writer.push(&key.filter(|key| Entry::of(key) == *entry).ok_or_else(replaced)?);
        }
        (self.output, self.output_memory) = (writer.take_output().into(), memory);
        Ok(())
    }
}

/// The store at the version of the snapshot.
struct View {
    open: OpenCall,
    store_id: u64,
    revisions: Revisions,
    version: Timestamp,
    /// The memory of what was listed.
    memory: CallReservation,
}

impl View {
    async fn of_present(open: OpenCall) -> Result<Self, Error> {
        let (call, store) = (open.step()?, &open.store);
        call.may(Access::Read, &store.keys.all_keys())?;
        let store_id = store.backend.store_id()?;
        let revisions = store.revisions(&call).await?;
        let version = store.backend.timestamp(&call).await?;
        Ok(Self { open, store_id, revisions, version, memory: CallReservation::default() })
    }

    const fn revision(&self) -> i64 {
        self.revisions.revision(self.version)
    }

    /// Converts all records of a span. The lists may take half of the memory for large calls.
    async fn list<T>(
        &mut self,
        mut span: KeySpan,
        convert: fn(&Self, Record) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let (backend, version) = (&Arc::clone(&self.open.store.backend), self.version);
        let mut list = Vec::new();
        loop {
            let (rest, held) = (&span, self.memory.bytes());
            let read = self.step(|call| async move {
                let page = backend.first_page(&call, rest.clone(), version).await?;
                let bytes: u64 = page.iter().map(|it| it.key.len() as u64 + ENTRY_BYTES).sum();
                let bytes_max = backend.memory().large_bytes_max() / 2;
                if held + bytes > bytes_max {
                    return Err(too_many_keys(bytes_max));
                }
                let memory = backend.memory().wait_for(held + bytes, held, call.deadline).await?;
                Ok((page, call.take_memory(), memory))
            });
            let (page, _page_memory, memory) = read.await?;
            let Some(last) = page.last() else { return Ok(list) };
            span.start = next_key(&last.key).into();
            self.memory.merge(memory);
            for record in page {
                list.push(convert(self, record)?);
            }
        }
    }

    /// Makes a read with the permissions that the caller has at that time.
    async fn step<T, F>(&self, read: impl Fn(Call) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (store, end) = (&self.open.store, Instant::now() + RETRY_TIME_MAX);
        loop {
            let call = self.open.step()?;
            call.may(Access::Read, &store.keys.all_keys())?;
            match read(call).await {
                Err(
                    Error::TooManyRequests | Error::Timeout | Error::NoLeader | Error::Conflict,
                ) if Instant::now() < end => {}
                Err(Error::VersionTooOld { .. }) => return Err(too_slow()),
                Ok(_) if store.backend.store_id()? != self.store_id => return Err(replaced()),
                done => return done,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn key_value(&self, record: Record) -> Result<KeyValue, Error> {
        let wire::KeyValue { key, create_revision, mod_revision, version, value, lease } =
            self.open.store.key_value(self.revisions, record)?;
        Ok(KeyValue { key, create_revision, mod_revision, version, value, lease })
    }

    /// A lease whose revocation has begun is included, so that its remaining keys expire.
    fn lease(&self, record: Record) -> Result<Lease, Error> {
        let id =
            self.open.store.keys.lease_of(&record.key).ok_or(Error::Corrupt { of: "a lease" })?;
        Ok(Lease { id: id.0, ttl_seconds: LeaseRecord::decode(&record.value)?.ttl_seconds })
    }
}

fn too_many_keys(bytes_max: u64) -> Error {
    let why = format!(
        "the list of keys for a snapshot exceeds {} MiB; use a gateway with a higher memory_limit, or `rangedb-cli admin backup create`",
        bytes_max >> 20
    );
    Error::other(Code::ResourceExhausted, why)
}

fn too_slow() -> Error {
    let why = "the snapshot has taken longer than the store's retention; raise that with `rangedb-cli admin etcd create --retention`";
    Error::other(Code::OutOfRange, why)
}

fn replaced() -> Error {
    Error::other(Code::Aborted, "the store was replaced during the snapshot; save it again")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;
    use crate::records::Envelope;
    use rangedb_etcd_snapshot::Snapshot;

    fn begin(store: &Arc<Store>) -> BoxStream<'static, Result<SnapshotResponse, Error>> {
        store.snapshot(&Call::new(None, Instant::now()), None, StreamOptions::default())
    }

    #[tokio::test]
    async fn a_snapshot_has_one_revision_whatever_is_written_meanwhile() {
        let (store, fake) = fake::store();
        let store = Arc::new(store);
        let write = |key: u8, byte: Option<u8>| {
            let value = byte.map(|byte| Bytes::from(vec![byte; PART_BYTES_MAX]));
            let record = value.map(|value| Envelope { version: 1, value, ..Envelope::default() });
            fake.data.lock().write([(store.keys.key(&[key]), record.map(|it| it.encode()))]);
        };
        for key in [3, 1, 2] {
            write(key, Some(key));
        }
        let mut responses = begin(&store);
        let first = responses.try_next().await.unwrap().unwrap();
        for (key, byte) in [(1, None), (2, Some(9)), (4, Some(9))] {
            write(key, byte);
        }
        let rest: Vec<_> = responses.map_ok(|it| it.blob).try_collect().await.unwrap();
        assert_eq!(rest.last().unwrap().len(), HASH_BYTES);
        assert_eq!(rest.concat().len(), first.remaining_bytes as usize + HASH_BYTES);
        let file = [&first.blob[..], &rest.concat()].concat();
        let snapshot = Snapshot::open(std::io::Cursor::new(file)).unwrap();
        assert_eq!(snapshot.revision(), first.header.unwrap().revision);
        let keys: Vec<_> =
            snapshot.map(Result::unwrap).map(|it| (it.key[0], it.value[0])).collect();
        assert_eq!(keys, [(1, 1), (2, 2), (3, 3)]);
    }

    #[tokio::test]
    async fn a_list_beyond_its_share_of_the_memory_is_refused() {
        let (store, fake) = fake::store();
        let store = Arc::new(store);
        fake.data.lock().write([(store.keys.key(b"a"), Some(Envelope::default().encode()))]);
        let mut view = View::of_present(OpenCall::of_gateway(&store)).await.unwrap();
        let memory = store.backend.memory();
        let share = memory.large_bytes_max() / 2;
        memory.try_grow(&mut view.memory, share).unwrap();
        assert_eq!(
            view.list(store.keys.all_keys(), View::key_value).await,
            Err(too_many_keys(share))
        );
    }
}
