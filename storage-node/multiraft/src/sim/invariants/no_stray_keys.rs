//! Every key that a node stores belongs to a replica, to a remainder or to a snapshot that is being installed, and a
//! remainder shares no key with a replica or another remainder.

use rangedb_engine::{Family, Snapshot};
use rangedb_mvcc::state::{PendingInstall, RangeRecord as _};
use rangedb_mvcc::{MvccError, Remainder, bounds};
use rangedb_types::{RangeDescriptor, Span};

/// Checks the data engine of one node, which has the states of `ranges`.
pub fn check(data: &dyn Snapshot, ranges: &[RangeDescriptor]) -> Result<(), String> {
    let text = |error: MvccError| error.to_string();
    let mut owned: Vec<Span> = ranges.iter().map(|range| range.span.clone()).collect();
    for Remainder { range, .. } in Remainder::load_all(data).map_err(text)? {
        if let Some(other) = owned.iter().find(|span| span.overlaps(&range.span)) {
            return Err(format!("the remainder {range:?} overlaps {other:?}"));
        }
        owned.push(range.span);
    }
    let installs = PendingInstall::load_all(data).map_err(text)?;
    owned.extend(installs.into_iter().map(|(_, pending)| pending.descriptor.span));
    let mut unowned = vec![Span::all()];
    for span in &owned {
        let without = |rest: Span| rest.without(std::slice::from_ref(span));
        unowned = unowned.into_iter().flat_map(without).collect();
    }
    for span in &unowned {
        let keys = bounds(span);
        for family in [Family::Data, Family::Lock] {
            let mut iter =
                data.iterator(family, &keys.lower, &keys.upper).expect("it is in memory");
            if iter.seek_to_first().expect("it is in memory") {
                return Err(format!("nothing owns the keys of {span:?}"));
            }
        }
    }
    Ok(())
}
