//! Takes a page past outdated entries, so that an index of states costs the same after any number of finished rows.
//!
//! An entry is *outdated* if the newest version of its row has other fields or no value. A page checks a sample of the
//! entries that it passes, and all that follow an outdated one. It records what it finds as
//! [dead runs](rangedb_mvcc::EntryRuns), which later pages skip by one seek.
//!
//! Invariant: a run is recorded only where all possible entries belong to keys of the page's span. For other keys, the
//! snapshot may lack versions below the read's.

use crate::build::{Build, UNPARSED, encode_fields};
use crate::entries::{self, FAMILY, HEAD_BYTES};
use rangedb_engine::{Iter, Snapshot};
use rangedb_mvcc::history::check_settled;
use rangedb_mvcc::key::decode_key;
use rangedb_mvcc::{
    MvccError, PageWork, ReadContext, Result, SpanBounds, TombstoneSet, get_unchanged,
};
use rangedb_types::key::next_key;
use rangedb_types::{Span, Timestamp};

/// A check reads a row. Among current entries the distance between two checks doubles up to this one.
const CHECK_DISTANCE_MAX: usize = 64;
/// Seeking and parsing a row costs about as much as a scan of so many bytes.
const CHECK_BYTES: usize = 256;

/// What one page of a query reads.
#[derive(Clone, Copy)]
pub struct PageSource<'a> {
    /// It has all versions of the span up to that of the read, except for those that are still intents.
    pub snapshot: &'a dyn Snapshot,
    pub tombstones: &'a TombstoneSet,
    pub span: &'a Span,
    pub context: ReadContext<'a>,
    /// Called after each check of an entry. True once the time of the page is over.
    pub is_late: &'a dyn Fn() -> bool,
}

/// The entries of a build from `lower` to before `upper`, which a page has not passed yet.
#[derive(Clone, Copy)]
pub(crate) struct UnreadEntries<'a> {
    pub build: &'a Build,
    pub lower: &'a [u8],
    pub upper: &'a [u8],
    pub reverse: bool,
    /// False: only known runs are skipped. See the invariant above.
    pub may_record: bool,
}

/// Skips and records the outdated entries of one page.
pub(crate) struct EntrySkipper<'a> {
    pub source: PageSource<'a>,
    /// See [`Self::complete_version`].
    complete: Option<Timestamp>,
    work: PageWork,
    /// The page checks no further entry.
    is_spent: bool,
    /// The entries that were left to the caller: those before the work was spent, and those since the last outdated one.
    returned: usize,
    returned_in_a_row: usize,
    /// The entries that checks have found outdated.
    outdated: usize,
    /// The next page of the query can skip all of these.
    is_kept: bool,
}

impl<'a> EntrySkipper<'a> {
    pub fn new(source: PageSource<'a>) -> Self {
        Self {
            source,
            complete: None,
            work: PageWork::default(),
            is_spent: false,
            returned: 0,
            returned_in_a_row: 0,
            outdated: 0,
            is_kept: true,
        }
    }

    /// True if the page has passed outdated entries, and should end before the present one.
    pub const fn ends_page(&self) -> bool {
        self.is_spent && self.outdated > 0
    }

    /// True if the page has spent most of its work on entries that the next one can skip, even from the same start.
    pub const fn is_worth_repeating(&self) -> bool {
        self.ends_page() && self.is_kept && self.outdated >= self.returned
    }

    /// Moves from the first of the unread entries to the first that may be current. False if there is none, and the
    /// position of the iterator is then undefined.
    pub fn skip(&mut self, iter: &mut dyn Iter, unread: UnreadEntries<'_>) -> Result<bool> {
        let UnreadEntries { build, lower, upper, reverse, may_record } = unread;
        let version = self.source.context.read_ts;
        let (mut outdated, mut seeks, mut dead_from) = (0, 0, Timestamp::ZERO);
        let is_found = loop {
            if !iter.valid() || iter.key() < lower || iter.key() >= upper {
                break false;
            }
            if let Some((bound, died)) = build.runs.skip(iter.key(), reverse, version) {
                (seeks, dead_from) = (seeks + 1, dead_from.max(died));
                self.returned_in_a_row = 0;
                if bound.as_slice() <= lower || bound.as_slice() >= upper {
                    break false;
                } else if !reverse {
                    iter.seek(&bound)?;
                } else if iter.seek_for_prev(&bound)? && iter.key() == bound {
                    iter.prev()?;
                }
            } else if may_record && let Some(died) = self.check(build, iter)? {
                // An intent that blocks the read fails the page before it has done its work.
                self.complete_version()?;
                (outdated, dead_from) = (outdated + 1, dead_from.max(died));
                self.returned_in_a_row = 0;
                if reverse { iter.prev() } else { iter.next() }?;
            } else {
                break true;
            }
        };
        // Runs without an entry between them are connected, to save a seek.
        if may_record && (outdated > 0 || seeks > 1) {
            let passed = SpanBounds {
                lower: if is_found && reverse { next_key(iter.key()) } else { lower.to_vec() },
                upper: if is_found && !reverse { iter.key().to_vec() } else { upper.to_vec() },
            };
            build.runs.add(&passed, outdated, dead_from, self.complete_version()?);
            self.is_kept &= build.runs.keeps(&passed, version);
            self.outdated += outdated;
        }
        self.returned += usize::from(is_found && !self.is_spent);
        self.returned_in_a_row += usize::from(is_found);
        Ok(is_found)
    }

    /// The version from which the present entry is outdated. `None` if it may be current, or is not in the sample.
    fn check(&mut self, build: &Build, iter: &dyn Iter) -> Result<Option<Timestamp>> {
        let distance = self.returned_in_a_row;
        let is_due = distance.is_power_of_two() || distance.is_multiple_of(CHECK_DISTANCE_MAX);
        if self.is_spent || !is_due || iter.key().get(HEAD_BYTES) == Some(&UNPARSED) {
            return Ok(None);
        }
        let PageSource { snapshot, tombstones, context, is_late, .. } = self.source;
        let (fields, key) = entries::split(iter.key(), iter.value())?;
        let row = get_unchanged(snapshot, tombstones, &decode_key(FAMILY, key)?, context.read_ts)?;
        let value = row.as_ref().and_then(|(_, value)| value.as_deref());
        self.work.add_record(CHECK_BYTES + key.len() + value.map_or(0, <[u8]>::len));
        self.is_spent = self.work.is_spent() || is_late();
        let is_current = value.is_some_and(|value| {
            let mut present = Vec::with_capacity(fields.len());
            encode_fields(&build.index.fields, value, &mut present);
            present == fields[HEAD_BYTES..]
        });
        Ok(row.filter(|_| !is_current).map(|(since, _)| since))
    }

    /// The version up to which all versions of the span have their entries in the snapshot: that of the read, unless it
    /// reads through committed intents. Fails with `KeyLocked` as a lookup would.
    fn complete_version(&mut self) -> Result<Timestamp> {
        if let Some(complete) = self.complete {
            return Ok(complete);
        }
        let PageSource { snapshot, tombstones, span, context, .. } = self.source;
        let spans = std::slice::from_ref(span);
        let resolved = ReadContext { committed: &[], ..context };
        let complete = match check_settled(snapshot, tombstones, spans, &resolved) {
            Err(MvccError::KeyLocked { .. }) => {
                check_settled(snapshot, tombstones, spans, &context)?;
                context
                    .committed
                    .iter()
                    .map(|(_, version)| version.prev())
                    .min()
                    .unwrap_or_default()
            }
            settled => settled.map(|()| context.read_ts)?,
        };
        Ok(*self.complete.insert(complete))
    }
}
