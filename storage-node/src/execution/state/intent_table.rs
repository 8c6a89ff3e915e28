//! The intents of a range in the memory of its leader: a copy of the range's lock family.
//!
//! Only steps of transactions change intents, and each reports its changes after they are applied and before it
//! releases its latch. So a complete table is exact for every key whose latch the caller holds. It belongs to one
//! leadership with unchanged bounds, and what follows from it may only be used for a proposal under that leadership.
//!
//! **Loading.** Changes are recorded from the beginning of a load on, removals too. The snapshot is taken after that
//! beginning, and provides the keys without a recorded change. A change that is applied before the snapshot and
//! reported after the load replaces an equal entry.

use crate::execution::latch::Scope;
use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;
use rangedb_multiraft::store::Leadership;
use rangedb_mvcc::BudgetShare;
use rangedb_mvcc::key::encode_key;
use rangedb_mvcc::record::LockRecord;
use std::time::Duration;
use tokio::time::Instant;

/// The size of an entry without its key and record.
const ENTRY_BYTES: usize = 128;
/// The least time between two loads, so that a range whose intents do not fit is not scanned for every request.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A key of the lock family and its new record; `None` if the intent is removed.
pub type IntentChange = (Bytes, Option<Bytes>);

/// The intents of one range, while this replica leads it.
pub struct IntentTable {
    table: Mutex<Table>,
    /// A table that outgrows it is dropped, and requests read the engine.
    share: BudgetShare,
}

#[derive(Default)]
struct Table {
    /// The leadership for which the entries hold: its term, and the version of the range's bounds.
    owner: (u64, u64),
    phase: Phase,
    /// The intents by encoded key.
    entries: HashMap<Bytes, Entry>,
    bytes: usize,
    /// The beginning of the last load, which also identifies it.
    load_began: Option<Instant>,
    is_changed_since_trim: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Unknown,
    Loading,
    Complete,
}

#[derive(Default)]
struct Entry {
    /// `None` only during a load: the intent was removed.
    record: Option<Bytes>,
    /// When the intent was applied; `None` if it was loaded from a snapshot, so that its age is unknown.
    placed_at: Option<Instant>,
}

/// Identifies one load of the table, so that the result of an outdated load is ignored.
#[derive(Clone, Copy)]
pub struct IntentLoad {
    leadership: Leadership,
    began: Instant,
}

impl IntentTable {
    pub fn new(share: BudgetShare) -> Self {
        Self { table: Mutex::default(), share }
    }

    /// True if the table proves that no key of the scope has an intent. Intents that delete spans are not in the table,
    /// so the caller must check those.
    pub fn is_free(&self, leadership: Leadership, scope: &Scope) -> bool {
        let table = self.table.lock();
        let is_free = |key: &Bytes| !table.entries.contains_key(&encode_key(key)[..]);
        table.is_complete(leadership)
            && match scope {
                _ if table.entries.is_empty() => true,
                Scope::Span(_) => false,
                keys => keys.listed().iter().all(is_free),
            }
    }

    /// The intents of the keys, if each has one and the table is complete.
    pub fn get_all(&self, leadership: Leadership, keys: &[Bytes]) -> Option<Vec<LockRecord>> {
        let table = self.table.lock();
        if !table.is_complete(leadership) {
            return None;
        }
        keys.iter().map(|key| table.entries.get(&encode_key(key)[..])?.intent()).collect()
    }

    /// The age of the newest intent on the keys that `is_awaited`; `None` if there is none, and `Duration::MAX` if the
    /// table cannot tell.
    pub fn age(
        &self,
        leadership: Leadership,
        keys: &[Bytes],
        is_awaited: impl Fn(LockRecord) -> bool,
    ) -> Option<Duration> {
        let table = self.table.lock();
        if !table.is_complete(leadership) {
            return Some(Duration::MAX);
        }
        let entries = keys.iter().filter_map(|key| table.entries.get(&encode_key(key)[..]));
        let awaited = entries.filter(|entry| entry.intent().is_some_and(&is_awaited));
        awaited.map(|entry| entry.placed_at.map_or(Duration::MAX, |at| at.elapsed())).min()
    }

    /// Records applied changes. The caller still holds the latch of their keys.
    pub fn apply(&self, leadership: Leadership, changes: Vec<IntentChange>) {
        if changes.is_empty() {
            return;
        }
        let now = Instant::now();
        let mut table = self.table.lock();
        if !table.enter(leadership) || table.phase == Phase::Unknown {
            return;
        }
        table.is_changed_since_trim = true;
        for (key, record) in changes {
            table.set(key, record, Some(now));
        }
        self.enforce_limits(&mut table);
    }

    /// Drops the table, because it is not known whether some changes were applied.
    pub fn invalidate(&self, leadership: Leadership) {
        let mut table = self.table.lock();
        if table.enter(leadership) {
            table.clear();
        }
    }

    /// Begins to load an incomplete table, at most once in `LOAD_INTERVAL`. The caller must take its snapshot
    /// afterwards.
    pub fn begin_load(&self, leadership: Leadership) -> Option<IntentLoad> {
        let mut table = self.table.lock();
        if !table.enter(leadership)
            || table.phase == Phase::Complete
            || table.load_began.is_some_and(|began| began.elapsed() < LOAD_INTERVAL)
        {
            return None;
        }
        let began = Instant::now();
        table.clear();
        (table.phase, table.load_began) = (Phase::Loading, Some(began));
        Some(IntentLoad { leadership, began })
    }

    /// Ends a load with all intents of its snapshot, or with `None` if they could not be read.
    pub fn finish_load(&self, load: IntentLoad, intents: Option<Vec<(Vec<u8>, LockRecord)>>) {
        let encode = |(key, lock): (Vec<u8>, LockRecord)| {
            (Bytes::from(encode_key(&key)), Bytes::from(lock.encode()))
        };
        let found: Option<Vec<_>> = intents.map(|found| found.into_iter().map(encode).collect());
        let mut table = self.table.lock();
        let is_current = table.phase == Phase::Loading && table.load_began == Some(load.began);
        if table.owner != owner(load.leadership) || !is_current {
            return;
        }
        let Some(found) = found else { return table.clear() };
        for (key, record) in found {
            if !table.entries.contains_key(&key) {
                table.set(key, Some(record), None);
            }
        }
        table.entries.retain(|_, entry| entry.record.is_some());
        table.bytes = table.entries.iter().map(|(key, entry)| entry.byte_size(key)).sum();
        table.phase = Phase::Complete;
        self.enforce_limits(&mut table);
    }

    /// Frees the memory of a table that has not changed since the last call, such as that of a former leader.
    pub fn trim(&self) {
        let mut table = self.table.lock();
        if std::mem::take(&mut table.is_changed_since_trim) {
            return;
        }
        if table.entries.is_empty() {
            table.entries.shrink_to_fit();
        } else {
            table.clear();
        }
        self.share.set(table.bytes);
    }

    fn enforce_limits(&self, table: &mut Table) {
        if table.bytes > self.share.allowance() {
            table.clear();
        }
        self.share.set(table.bytes);
    }
}

const fn owner(leadership: Leadership) -> (u64, u64) {
    (leadership.term, leadership.epoch.version)
}

impl Table {
    /// Resets the table if `leadership` is newer than its owner. False if `leadership` is outdated.
    fn enter(&mut self, leadership: Leadership) -> bool {
        let owner = owner(leadership);
        if owner > self.owner {
            *self = Self { owner, ..Self::default() };
        }
        owner == self.owner
    }

    fn is_complete(&self, leadership: Leadership) -> bool {
        self.phase == Phase::Complete && self.owner == owner(leadership)
    }

    fn clear(&mut self) {
        (self.phase, self.entries, self.bytes) = (Phase::Unknown, HashMap::default(), 0);
    }

    /// Sets or removes the intent of a key. An intent is only replaced by one of the same transaction, so the entry
    /// keeps its age.
    fn set(&mut self, key: Bytes, record: Option<Bytes>, now: Option<Instant>) {
        let before = self.entries.remove(&key);
        self.bytes -= before.as_ref().map_or(0, |entry| entry.byte_size(&key));
        if record.is_none() && self.phase == Phase::Complete {
            return;
        }
        let mut entry = before.unwrap_or_else(|| Entry { placed_at: now, ..Entry::default() });
        entry.record = record;
        self.bytes += entry.byte_size(&key);
        self.entries.insert(key, entry);
    }
}

impl Entry {
    fn intent(&self) -> Option<LockRecord> {
        LockRecord::decode(self.record.as_ref()?).ok()
    }

    fn byte_size(&self, key: &Bytes) -> usize {
        ENTRY_BYTES + key.len() + self.record.as_ref().map_or(0, Bytes::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_mvcc::NodeBudget;
    use rangedb_mvcc::record::LockKind;
    use rangedb_types::{Epoch, Timestamp};

    const LEADER: Leadership = Leadership { term: 7, epoch: Epoch { version: 3, conf_version: 1 } };

    fn lock(id: u64) -> LockRecord {
        LockRecord {
            kind: LockKind::Delete,
            pessimistic: false,
            start_ts: Timestamp(id),
            writes_digest: 0,
            min_commit_ts: Timestamp(id + 1),
            lifetime_ms: 3_000,
            sequence: 1,
            primary: b"a".to_vec(),
            short_value: None,
            secondaries: None,
            ttl_ms: 0,
            origin: None,
            sum: None,
            span: None,
        }
    }

    fn change(key: &str, id: Option<u64>) -> Vec<IntentChange> {
        vec![(encode_key(key.as_bytes()).into(), id.map(|id| lock(id).encode().into()))]
    }

    fn is_free(table: &IntentTable, leadership: Leadership, key: &'static str) -> bool {
        table.is_free(leadership, &Scope::Key(key.into()))
    }

    fn loaded() -> IntentTable {
        loaded_on(&NodeBudget::default())
    }

    fn loaded_on(budget: &NodeBudget) -> IntentTable {
        let table = IntentTable::new(budget.share());
        table.finish_load(table.begin_load(LEADER).unwrap(), Some(Vec::new()));
        table
    }

    #[tokio::test(start_paused = true)]
    async fn the_age_of_an_intent_is_known_only_if_the_table_has_seen_it_placed() {
        let (table, keys) = (IntentTable::new(BudgetShare::default()), ["a", "b"].map(Bytes::from));
        let age = |id| table.age(LEADER, &keys, |it| it.start_ts == Timestamp(id));
        assert_eq!(age(5), Some(Duration::MAX), "the table is not loaded");
        table.finish_load(table.begin_load(LEADER).unwrap(), Some(vec![(b"a".to_vec(), lock(4))]));
        table.apply(LEADER, change("b", Some(5)));
        tokio::time::advance(LOAD_INTERVAL).await;
        assert_eq!([4, 5, 6].map(age), [Some(Duration::MAX), Some(LOAD_INTERVAL), None]);
        table.apply(LEADER, change("b", None));
        table.apply(LEADER, change("b", Some(6)));
        assert_eq!([5, 6].map(age), [None, Some(Duration::ZERO)]);
    }

    #[test]
    fn changes_during_a_load_replace_what_the_snapshot_shows() {
        let table = IntentTable::new(BudgetShare::default());
        let load = table.begin_load(LEADER).unwrap();
        table.apply(LEADER, change("removed", None));
        table.apply(LEADER, change("replaced", Some(9)));
        assert!(!is_free(&table, LEADER, "other"), "nothing is known before the load ends");
        let found = ["kept", "removed", "replaced"].map(|key| (key.as_bytes().to_vec(), lock(5)));
        table.finish_load(load, Some(found.to_vec()));
        assert!(is_free(&table, LEADER, "removed") && is_free(&table, LEADER, "other"));
        let intents = table.get_all(LEADER, &["kept".into(), "replaced".into()]);
        assert_eq!(intents, Some(vec![lock(5), lock(9)]));
    }

    #[test]
    fn a_table_serves_only_its_own_term_and_bounds() {
        let merged = Leadership { epoch: Epoch { version: 4, ..LEADER.epoch }, ..LEADER };
        for next in [Leadership { term: 8, ..LEADER }, merged] {
            let table = loaded();
            assert!(is_free(&table, LEADER, "a") && !is_free(&table, next, "a"));
            table.finish_load(table.begin_load(next).unwrap(), Some(Vec::new()));
            table.apply(LEADER, change("a", Some(5)));
            assert!(is_free(&table, next, "a") && !is_free(&table, LEADER, "b"));
        }
    }

    #[test]
    fn a_table_beyond_its_share_of_the_node_is_dropped() {
        let budget = NodeBudget::new(16 << 20);
        let tables = [(); 3].map(|()| loaded_on(&budget));
        for (table, mib) in tables.iter().zip([5, 4, 3]) {
            table.apply(LEADER, vec![("a".into(), Some(vec![0_u8; mib << 20].into()))]);
        }
        assert_eq!(tables.each_ref().map(|it| is_free(it, LEADER, "other")), [true, false, true]);
        drop(tables);
        assert_eq!(budget.used_bytes(), 0);
    }
}
