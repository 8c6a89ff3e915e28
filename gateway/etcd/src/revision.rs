//! Converts between revisions and versions.
//!
//! Transactions of a store commit only at multiples of 4096, so each has a revision of its own:
//! `revision = (version - base) >> 12`. With a base of 8192, the commit at version 20480 has revision 3, and a read at
//! any version from 20480 to 24575 sees the store at revision 3.

use rangedb_types::Timestamp;

/// The low bits that are zero in the version of every commit of a store.
pub const REVISION_SHIFT: u32 = 12;

/// The numbering of the revisions of one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    /// The version of revision 0. A multiple of 4096.
    pub base: Timestamp,
}

impl Revisions {
    /// The numbering in which `now` has the revision `first`; `None` if `first` is not positive, or too large.
    pub fn starting_at(first: i64, now: Timestamp) -> Option<Self> {
        let first = u64::try_from(first).ok().filter(|first| *first > 0)?;
        let base = (now.0 >> REVISION_SHIFT).checked_sub(first)? << REVISION_SHIFT;
        Some(Self { base: Timestamp(base) })
    }

    /// The greatest revision after which a store can begin at `now`. It grows as fast as the revisions of every store,
    /// so no store becomes too old to be imported.
    pub const fn imported_max(now: Timestamp) -> i64 {
        Self { base: Timestamp::ZERO }.revision(now) - 1
    }

    /// The newest revision that a read at this version sees.
    pub const fn revision(self, version: Timestamp) -> i64 {
        rangedb_types::etcd::revision(self.base, version)
    }

    /// The version of a revision. Negative revisions count as 0, and those beyond all versions give `Timestamp::MAX`.
    pub fn version(self, revision: i64) -> Timestamp {
        let distance = revision.max(0).cast_unsigned().saturating_mul(1 << REVISION_SHIFT);
        Timestamp(self.base.0.saturating_add(distance))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_of_any_age_can_be_imported() {
        let after = |years: u64| Timestamp::new((55 + years) * 365 * 86_400_000, 0);
        let store = Revisions::starting_at(1, after(0)).unwrap();
        for now in [0, 5, 100].map(after) {
            let max = Revisions::imported_max(now);
            assert!(store.revision(now) <= max);
            assert!(Revisions::starting_at(max + 1, now).is_some());
            assert!(Revisions::starting_at(max + 2, now).is_none());
        }
    }

    #[test]
    fn versions_are_rounded_down_to_revisions() {
        let revisions = Revisions::starting_at(3, Timestamp(20_500)).unwrap();
        assert_eq!(revisions.base, Timestamp(8192));
        assert_eq!(revisions.version(3), Timestamp(20_480));
        let of = |version| revisions.revision(Timestamp(version));
        assert_eq!([of(0), of(20_479), of(20_480), of(24_575)], [0, 2, 3, 3]);
        assert_eq!(revisions.version(i64::MAX), Timestamp::MAX);
        assert_eq!(revisions.version(-1), revisions.base);
        assert_eq!(Revisions::starting_at(6, Timestamp(20_500)), None);
        assert_eq!(Revisions::starting_at(0, Timestamp(20_500)), None);
    }
}
