//! Scans of committed versions.

use super::{Entry, Page, ScanOptions};
use crate::dead_runs::{Deaths, GapSkipper, PartsToRead, RunFinder, Skip};
use crate::key::{SpanBounds, decode_key, decode_key_into, encode_version, split_version};
use crate::read::long_value;
use crate::record::{WriteKind, WriteRecord};
use crate::{PageWork, Result, TombstoneSet};
use bytes::{Bytes, BytesMut};
use rangedb_engine::{Family, Iter, Snapshot};
use rangedb_types::key::{is_lock_key, is_system_key, next_key};
use rangedb_types::{Span, Timestamp};

/// The number of versions of one key that are stepped over before the iterator seeks instead.
const STEPS_BEFORE_SEEK: usize = 8;
/// Keys and short values of a page share allocations of at most this size.
const BLOCK_BYTES_MAX: usize = 32 << 10;

/// Reads one page of committed versions. Intents are ignored.
pub(super) fn scan(
    snapshot: &dyn Snapshot,
    tombstones: &TombstoneSet,
    span: &Span,
    read_ts: Timestamp,
    options: &ScanOptions,
    work: &mut PageWork,
) -> Result<Page> {
    let mut builder = PageBuilder {
        snapshot,
        tombstones,
        read_ts,
        options,
        bytes: 0,
        key: Vec::new(),
        last: Vec::new(),
        block: BytesMut::new(),
        page: Page::default(),
    };
    let skip = Skip::AbsentAt(read_ts);
    let mut parts = PartsToRead::new(snapshot, tombstones.dead_runs(), span, skip)?;
    while let Some(part) = parts.take_part(options.reverse) {
        if scan_part(span, &part, &mut builder, work)? == PageState::Full {
            break;
        }
    }
    Ok(builder.page)
}

/// Whether the page accepts more entries.
#[derive(PartialEq, Eq)]
enum PageState {
    Open,
    Full,
}

/// Adds the keys of one part of `span` to the page, and records the dead runs among them.
///
/// Loop invariant: the iterator is on the newest record of the next key to visit, or in reverse on its oldest.
fn scan_part(
    span: &Span,
    part: &SpanBounds,
    builder: &mut PageBuilder<'_>,
    work: &mut PageWork,
) -> Result<PageState> {
    let PageBuilder { snapshot, tombstones, read_ts, .. } = *builder;
    let (reverse, skipped_before) = (builder.options.reverse, snapshot.skipped_deletions());
    let mut cursor = Cursor::open(snapshot, tombstones, part, reverse, work)?;
    let deletions = snapshot.skipped_deletions() - skipped_before;
    let mut finder = RunFinder::new(snapshot, tombstones.dead_runs(), part, reverse, deletions);
    let (mut valid, mut copy) = (cursor.iter.valid(), Vec::new());
    while valid {
        let is_spent = cursor.work.is_spent();
        let first = cursor.enter_key()?;
        if builder.visit(&cursor.encoded, is_spent)? == PageState::Full {
            finder.pass_live(&cursor.encoded)?;
            return Ok(PageState::Full);
        }
        let visible = if reverse {
            let version = cursor.copy_visible_back(first, read_ts, &mut copy)?;
            with_record(version, &copy)?
        } else if let Some(record) = cursor.visible_here(first, read_ts)? {
            // Most keys are read at their newest record, which is decoded only once.
            Some((first, record))
        } else {
            let version = cursor.seek_visible(first, read_ts)?;
            with_record(version, cursor.iter.value())?
        };
        let deaths = builder.enter_key(&cursor.encoded, cursor.newest, visible.as_ref())?;
        match deaths {
            Some(deaths) if cursor.newest <= read_ts => finder.pass_dead(deaths),
            _ => finder.pass_live(&cursor.encoded)?,
        }
        if let (None, Some((version, record))) = (deaths, &visible)
            && builder.add(&cursor.encoded, *version, record)? == PageState::Full
        {
            return Ok(PageState::Full);
        }
        let is_on_key = visible.is_some();
        valid = if reverse { cursor.skip_key_back()? } else { cursor.skip_key(is_on_key)? };
    }
    finder.finish(span)?;
    Ok(PageState::Open)
}

/// Adds the decoded record to a version. Without a version, `stored` is ignored.
fn with_record(
    version: Option<Timestamp>,
    stored: &[u8],
) -> Result<Option<(Timestamp, WriteRecord<'_>)>> {
    let Some(version) = version else { return Ok(None) };
    Ok(Some((version, WriteRecord::decode(stored)?)))
}

/// Iterates over the write records, key by key.
struct Cursor<'a> {
    iter: Box<dyn Iter + 'a>,
    tombstones: &'a TombstoneSet,
    gaps: GapSkipper<'a>,
    work: &'a mut PageWork,
    /// The encoded current key.
    encoded: Vec<u8>,
    /// The greatest version that was met among its records. Unless that is above the read's, the key has no greater one.
    newest: Timestamp,
    /// A reused buffer for seek keys.
    seek: Vec<u8>,
}

impl<'a> Cursor<'a> {
    /// Begins on the first record in the direction of the scan.
    fn open(
        snapshot: &'a dyn Snapshot,
        tombstones: &'a TombstoneSet,
        SpanBounds { lower, upper }: &SpanBounds,
        reverse: bool,
        work: &'a mut PageWork,
    ) -> Result<Self> {
        let mut iter;
        if reverse {
            iter = snapshot.iterator(Family::Write, lower, upper)?;
            iter.seek_to_last()?;
        } else {
            iter = snapshot.version_iterator(lower, upper)?;
            iter.seek_to_first()?;
        }
        let newest = Timestamp::ZERO;
        let gaps = GapSkipper::new(snapshot, tombstones.dead_runs());
        Ok(Self { iter, tombstones, gaps, work, encoded: Vec::new(), newest, seek: Vec::new() })
    }

    /// Makes the key at the iterator's position the current one, and returns the version there.
    fn enter_key(&mut self) -> Result<Timestamp> {
        let key = self.iter.key();
        let (encoded, version) = split_version(Family::Write, key)?;
        self.encoded.clear();
        self.encoded.extend_from_slice(encoded);
        self.newest = version;
        self.work.add_record(key.len() + self.iter.value().len());
        Ok(version)
    }

    /// As [`Self::version_here`] after a move, which counts as work. The first record of a key counts when it is entered.
    fn version_reached(&mut self) -> Result<Option<Timestamp>> {
        let version = self.version_here()?;
        if version.is_some() {
            self.work.add_record(self.iter.key().len() + self.iter.value().len());
        }
        Ok(version)
    }

    /// The version at the iterator's position; `None` if that is not the current key any more.
    fn version_here(&self) -> Result<Option<Timestamp>> {
        if !self.iter.valid() {
            return Ok(None);
        }
        let (encoded, version) = split_version(Family::Write, self.iter.key())?;
        Ok((encoded == self.encoded).then_some(version))
    }

    fn seek_version(&mut self, version: Timestamp) -> Result<Option<Timestamp>> {
        self.seek.clear();
        self.seek.extend_from_slice(&self.encoded);
        self.seek.extend_from_slice(&encode_version(version));
        self.iter.seek(&self.seek)?;
        self.version_reached()
    }

    fn next_version(&mut self) -> Result<Option<Timestamp>> {
        self.iter.next()?;
        self.version_reached()
    }

    /// The record of the version `here`, at which the iterator is, if a read at `read_ts` can see it.
    fn visible_here(&self, here: Timestamp, read_ts: Timestamp) -> Result<Option<WriteRecord<'_>>> {
        if here > read_ts {
            return Ok(None);
        }
        let record = WriteRecord::decode(self.iter.value())?;
        Ok(record.kind.is_version().then_some(record))
    }

    /// Moves from the version `here`, at which the iterator is, to the one that a read at `read_ts` sees.
    fn seek_visible(&mut self, here: Timestamp, read_ts: Timestamp) -> Result<Option<Timestamp>> {
        let mut here = Some(here);
        let mut steps = 0;
        while let Some(version) = here {
            if version <= read_ts {
                if WriteRecord::decode(self.iter.value())?.kind.is_version() {
                    return Ok(here);
                }
                // Every deletion of several ranges leaves such a record on its first key.
                if self.tombstones.any_after(version)
                    && self.tombstones.hides(
                        &decode_key(Family::Write, &self.encoded)?,
                        version,
                        read_ts,
                    )
                {
                    return Ok(None);
                }
                self.gaps.advance(&mut *self.iter)?;
                here = self.version_reached()?;
            } else if steps < STEPS_BEFORE_SEEK {
                steps += 1;
                here = self.next_version()?;
            } else {
                here = self.seek_version(read_ts)?;
            }
        }
        Ok(None)
    }

    /// Moves from the oldest version of the key, at which the iterator is, to the one that a read at `read_ts`
    /// sees. Its record is left in `copy`, because the iterator moves past it.
    fn copy_visible_back(
        &mut self,
        oldest: Timestamp,
        read_ts: Timestamp,
        copy: &mut Vec<u8>,
    ) -> Result<Option<Timestamp>> {
        let mut here = Some(oldest);
        let mut found = None;
        for _ in 0..STEPS_BEFORE_SEEK {
            let Some(version) = here.filter(|version| *version <= read_ts) else {
                return Ok(found);
            };
            let record = self.iter.value();
            if WriteRecord::decode(record)?.kind.is_version() {
                copy.clear();
                copy.extend_from_slice(record);
                found = Some(version);
            }
            self.iter.prev()?;
            here = self.version_reached()?;
            self.newest = here.unwrap_or(version);
        }
        // The key has many versions: seek the newest one and continue downwards.
        let newest = self.seek_version(Timestamp::MAX)?;
        self.newest = newest.unwrap_or(self.newest);
        let visible = match newest {
            Some(newest) => self.seek_visible(newest, read_ts)?,
            None => None,
        };
        let Some(version) = visible else {
            // Its records only concern transactions or are deleted. The iterator may have passed them: it must not stay
            // on a greater key.
            self.iter.seek_for_prev(&self.encoded)?;
            return Ok(found);
        };
        copy.clear();
        copy.extend_from_slice(self.iter.value());
        Ok(Some(version))
    }

    /// Moves past every version of the current key. `is_on_key`: the iterator is known to be on one of them.
    fn skip_key(&mut self, is_on_key: bool) -> Result<bool> {
        if is_on_key || self.version_here()?.is_some() {
            return Ok(self.iter.next_prefix()?);
        }
        Ok(self.iter.valid())
    }

    /// Moves to the oldest version of the previous key, unless the iterator is there already.
    fn skip_key_back(&mut self) -> Result<bool> {
        if self.version_here()?.is_some() {
            // The bare encoded key sorts before its versions and after every smaller key.
            return Ok(self.iter.seek_for_prev(&self.encoded)?);
        }
        Ok(self.iter.valid())
    }
}

/// Collects the entries of a page.
struct PageBuilder<'a> {
    snapshot: &'a dyn Snapshot,
    tombstones: &'a TombstoneSet,
    read_ts: Timestamp,
    options: &'a ScanOptions,
    bytes: usize,
    /// A reused buffer for the decoded key.
    key: Vec<u8>,
    /// The last key of the page.
    last: Vec<u8>,
    /// The unused rest of the present allocation for keys and values.
    block: BytesMut,
    page: Page,
}

impl PageBuilder<'_> {
    /// Ends the page before a key if the page is full or its work is spent.
    fn visit(&mut self, encoded: &[u8], is_spent: bool) -> Result<PageState> {
        if self.is_full() {
            self.resume_after_last();
            return Ok(PageState::Full);
        }
        if !is_spent {
            return Ok(PageState::Open);
        }
        let key = decode_key(Family::Write, encoded)?;
        // Clients may see where a page ends. There are few system keys.
        if is_system_key(&key) {
            return Ok(PageState::Open);
        }
        self.page.resume = Some(if self.options.reverse { next_key(&key) } else { key }.into());
        Ok(PageState::Full)
    }

    /// Makes a key the current one, and returns since when it is dead; `None` if the read sees a value. `visible` is its
    /// version for the read, and `newest` that of its newest record.
    fn enter_key(
        &mut self,
        encoded: &[u8],
        newest: Timestamp,
        visible: Option<&(Timestamp, WriteRecord<'_>)>,
    ) -> Result<Option<Deaths>> {
        self.key.clear();
        decode_key_into(Family::Write, encoded, &mut self.key)?;
        let deleted_at = self.tombstones.newest(&self.key, self.read_ts).unwrap_or_default();
        let (died, by_expiry) = match visible {
            Some((version, record)) if record.kind == WriteKind::Put && *version >= deleted_at => {
                (record.expiry.filter(|_| record.is_expired_at(self.read_ts)), true)
            }
            _ => (Some(deleted_at), false),
        };
        Ok(died.map(|died| Deaths { dead_from: died.max(newest), newest, by_expiry }))
    }

    /// Adds the value of the current key to the page, unless scans pass over it or the page is full. A key with a common
    /// prefix is added without its value, and ends the page.
    fn add(
        &mut self,
        encoded: &[u8],
        version: Timestamp,
        record: &WriteRecord<'_>,
    ) -> Result<PageState> {
        if is_system_key(&self.key) || (self.options.skips_lock_keys && is_lock_key(&self.key)) {
            return Ok(PageState::Open);
        }
        let (mut short, mut long): (&[u8], Option<Bytes>) = (&[], None);
        let is_grouped =
            self.options.delimiter.is_some_and(|it| it.common_prefix(&self.key).is_some());
        if !self.options.keys_only && !self.options.count_only && !is_grouped {
            record.check_readable()?;
            match record.short_value {
                Some(value) => short = value,
                None => long = Some(long_value(self.snapshot, encoded, record.start_ts)?),
            }
        }
        let size = self.key.len() + long.as_ref().map_or(short.len(), Bytes::len);
        if !self.page.entries.is_empty() && self.bytes + size > self.options.bytes_max {
            self.resume_after_last();
            return Ok(PageState::Full);
        }
        self.page.count += 1;
        self.page.has_expiring |= record.expiry.is_some();
        std::mem::swap(&mut self.last, &mut self.key);
        if self.options.count_only {
            return Ok(PageState::Open);
        }
        self.bytes += size;
        self.reserve(self.last.len() + short.len());
        let key = copy_to(&mut self.block, &self.last);
        let value = long.unwrap_or_else(|| copy_to(&mut self.block, short));
        self.page.entries.push(Entry { key, value, version, expiry: record.expiry });
        if is_grouped {
            self.resume_after_last();
            return Ok(PageState::Full);
        }
        Ok(PageState::Open)
    }

    /// Makes room for one entry. A new block is large enough for as many of its size as the page has so far.
    fn reserve(&mut self, size: usize) {
        if self.block.capacity() < size {
            let wanted = (size * self.page.count.max(4)).min(BLOCK_BYTES_MAX);
            self.block = BytesMut::with_capacity(wanted.max(size));
        }
    }

    fn is_full(&self) -> bool {
        !self.options.count_only && self.options.limit > 0 && self.page.count == self.options.limit
    }

    fn resume_after_last(&mut self) {
        let last = &self.last;
        self.page.resume =
            Some(if self.options.reverse { last.clone() } else { next_key(last) }.into());
    }
}

/// A copy of `bytes` in the allocation of `block`.
fn copy_to(block: &mut BytesMut, bytes: &[u8]) -> Bytes {
    block.extend_from_slice(bytes);
    block.split().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::roll_back;
    use crate::{Mutation, ReadContext, put, scan};
    use rangedb_engine::{Durability, EngineKind, EngineSettings, WriteBatch};
    use rangedb_types::{RequestId, TransactionId};

    #[test]
    fn a_key_that_many_transactions_only_checked_is_passed_in_both_directions() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("data");
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, &path, &EngineSettings::default()).unwrap();
        let apply = |mutations: Vec<Mutation>| {
            let mut batch = WriteBatch::new();
            mutations.iter().for_each(|mutation| mutation.add_to(&mut batch));
            engine.write(&batch, Durability::Buffered).unwrap();
        };
        for key in ["a", "c"] {
            apply(put(key.as_bytes(), b"v", 0, Timestamp(1), RequestId(1)).into_iter().collect());
        }
        for start_ts in 10..10 + 3 * STEPS_BEFORE_SEEK as u64 {
            let id = TransactionId::new(Timestamp(start_ts));
            apply(roll_back(&*engine.snapshot(), id, b"b").unwrap());
        }
        // Neither of these newest records is the version that the scan reads.
        apply(roll_back(&*engine.snapshot(), TransactionId::new(Timestamp(5)), b"a").unwrap());
        apply(put(b"c", b"later", 0, Timestamp(2_000), RequestId(2)).into_iter().collect());
        let (snapshot, tombstones) = (engine.snapshot(), TombstoneSet::empty());
        for (reverse, expected) in [(false, ["a", "c"]), (true, ["c", "a"])] {
            let options = ScanOptions { reverse, ..ScanOptions::default() };
            let read = ReadContext::at(Timestamp(1_000));
            let page = scan(&*snapshot, &tombstones, &Span::all(), read, &options).unwrap();
            let keys: Vec<_> = page.entries.iter().map(|entry| &entry.key[..]).collect();
            assert_eq!(keys, expected.map(str::as_bytes));
            assert!(page.entries.iter().all(|entry| entry.version == Timestamp(1)));
        }
    }
}
