//! The prefix into which an import writes, with the record of its progress.
//!
//! Invariant: every write is a transaction that checks and replaces that record. So an import that another one has taken
//! over, or whose store was created, writes nothing more.

use crate::support::exit::Failure;
use crate::support::output::escape;
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::{Client, Conditional, Operations, RangeQuery};
use rangedb_etcd::wire::KeyValue;
use rangedb_etcd::{Envelope, KeySpan, Keys, LeaseId, LeaseRecord};
use rangedb_host::SystemRandom;
use rangedb_types::Random as _;
use rangedb_types::limits::VALUE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};

/// Limits of one transaction. A single value may be larger.
const TRANSACTION_KEYS_MAX: usize = 4_096;
const TRANSACTION_BYTES_MAX: usize = 2 << 20;

/// New records by their native keys; `None` deletes one.
pub(super) type Writes = BTreeMap<Bytes, Option<Bytes>>;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct ImportRecord {
    /// The cluster id of the etcd, or the start of the hash of the snapshot file.
    etcd_cluster: u64,
    /// Identifies the command that may write.
    owner: u64,
    /// The prefix has every change up to this revision, and may have later ones. 0: the first copy is not complete.
    revision: i64,
}

impl ImportRecord {
    async fn read(database: &Client, key: Bytes) -> Result<Option<Self>, Failure> {
        Ok(database.get(key).await?.and_then(|it| serde_json::from_slice(&it.value).ok()))
    }

    fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("plain records serialise").into()
    }
}

/// What was written to the prefix.
#[derive(Default)]
pub(super) struct Changed {
    pub has_puts: bool,
    /// Native keys.
    pub deleted: HashSet<Bytes>,
}

/// A prefix whose import this command continues.
pub(super) struct ImportTarget {
    database: Client,
    pub keys: Keys,
    record: ImportRecord,
    /// The records that this command has written or deleted.
    pub written: u64,
    /// Since it was last taken.
    pub changed: Changed,
}

/// What a command has left in the prefix.
pub(super) struct Copied {
    pub target: ImportTarget,
    pub keys: u64,
    pub leases: usize,
    pub source_requires_login: bool,
}

impl ImportTarget {
    /// Begins an import on an empty prefix, or takes over an unfinished one from the same etcd or file.
    pub(super) async fn claim(
        database: Client,
        keys: Keys,
        etcd_cluster: u64,
    ) -> Result<Self, Failure> {
        let refused =
            |why| Failure::not_met(format!("the prefix `{}` {why}", escape(keys.prefix())));
        let revision = match ImportRecord::read(&database, keys.import_progress()).await? {
            Some(record) if record.etcd_cluster == etcd_cluster => record.revision,
            Some(_) => {
                return Err(refused(
                    "has an unfinished import from another etcd or file; choose another prefix, or delete its keys if they are no longer needed",
                ));
            }
            None => {
                let first = RangeQuery::prefix(keys.prefix().clone()).keys_only().limit(1);
                if database.range(first).await?.try_next().await?.is_some() {
                    return Err(refused(
                        "has keys, and an import begins empty; choose another prefix, or delete them if they are no longer needed",
                    ));
                }
                0
            }
        };
        let record = ImportRecord { etcd_cluster, owner: SystemRandom.next_u64(), revision };
        database.put(keys.import_progress(), record.encode()).await?;
        Ok(Self { database, keys, record, written: 0, changed: Changed::default() })
    }

    pub(super) const fn revision(&self) -> i64 {
        self.record.revision
    }

    /// The native key and the record of a key of the etcd.
    pub(super) fn record_of(&self, kv: KeyValue) -> Result<(Bytes, Bytes), Failure> {
        check_size(&self.keys, &kv.key, kv.value.len())?;
        Ok((self.keys.key(&kv.key), Envelope::from(kv).encode()))
    }

    /// Makes these the leases of the prefix. Each begins its time to live anew, as after an election in etcd.
    pub(super) async fn replace_leases(
        &mut self,
        ttls_seconds: &[(LeaseId, i64)],
        attachments: Writes,
        revision: i64,
    ) -> Result<(), Failure> {
        self.replace(self.keys.all_attachments(), attachments).await?;
        // An earlier attempt may have written equal records, whose time to live has begun then.
        self.replace(self.keys.all_leases(), Writes::new()).await?;
        let record = |ttl_seconds| Some(LeaseRecord { ttl_seconds, revoking: false }.encode());
        let mut records = Writes::new();
        for &(id, ttl) in ttls_seconds {
            records.insert(self.keys.lease(id), record(ttl));
        }
        self.write(records, revision).await
    }

    /// Makes `wanted` the records of a span. Writes only the differences.
    pub(super) async fn replace(
        &mut self,
        span: KeySpan,
        mut wanted: Writes,
    ) -> Result<(), Failure> {
        let mut present = self.database.range(RangeQuery::between(span.start, span.end)).await?;
        while let Some(entry) = present.try_next().await? {
            match wanted.get(&entry.key) {
                Some(value) if value.as_ref() == Some(&entry.value) => {
                    drop(wanted.remove(&entry.key))
                }
                Some(_) => {}
                // A copy does not keep the whole page in memory.
                None => drop(wanted.insert(Bytes::copy_from_slice(&entry.key), None)),
            }
        }
        if wanted.is_empty() { Ok(()) } else { self.write(wanted, self.record.revision).await }
    }

    /// Writes records, and with the last of them the revision that the prefix has reached.
    pub(super) async fn write(&mut self, mut writes: Writes, revision: i64) -> Result<(), Failure> {
        loop {
            let (mut operations, mut count, mut bytes) = (Operations::new(), 0, 0);
            while count < TRANSACTION_KEYS_MAX
                && bytes < TRANSACTION_BYTES_MAX
                && let Some((key, value)) = writes.pop_first()
            {
                count += 1;
                bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                operations = match value {
                    Some(value) => {
                        self.changed.has_puts = true;
                        operations.put(key, value)
                    }
                    None => {
                        self.changed.deleted.insert(key.clone());
                        operations.delete(key)
                    }
                };
            }
            let is_last = writes.is_empty();
            self.commit(operations, if is_last { revision } else { self.record.revision }).await?;
            self.written += count as u64;
            if is_last {
                return Ok(());
            }
        }
    }

    async fn commit(&mut self, operations: Operations, revision: i64) -> Result<(), Failure> {
        let (key, next) = (self.keys.import_progress(), ImportRecord { revision, ..self.record });
        let call = Conditional::new()
            .value_is(key.clone(), self.record.encode())
            .then(operations.put(key, next.encode()));
        if !self.database.conditional(call).await?.succeeded {
            return Err(Failure::not_met(
                "another command has taken over this import, or ended it",
            ));
        }
        self.record = next;
        Ok(())
    }

    /// The number of keys of the etcd that the prefix has.
    pub(super) async fn count(&self) -> Result<u64, Failure> {
        let KeySpan { start, end } = self.keys.all_keys();
        Ok(self.database.count_to_end(RangeQuery::between(start, end)).await?)
    }
}

/// Refuses a key of the etcd that does not fit into a store.
pub(super) fn check_size(keys: &Keys, key: &[u8], value_bytes: usize) -> Result<(), Failure> {
    let sizes = [
        ("", key.len(), keys.key_bytes_max()),
        ("a value of ", value_bytes, VALUE_BYTES_MAX - Envelope::HEADER_BYTES),
    ];
    let Some((what, bytes, max)) = sizes.into_iter().find(|(_, bytes, max)| bytes > max) else {
        return Ok(());
    };
    Err(Failure::not_met(format!(
        "the etcd's key `{}` has {what}{bytes} bytes, and this store allows {max}; save it elsewhere, and only then delete it there",
        rangedb_types::text::excerpt(key),
    )))
}
