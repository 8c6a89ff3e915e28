//! Divides the free bytes of one key space among the nodes (docs/internals/caching.md#allowances).
//!
//! Pure. Invariant: the free bytes suffice even if every node uses the larger one of its old and its new allowance.

use rangedb_proto::internal::v1::{KeyspaceAllowance, KeyspaceUse};

/// The part of a byte limit that is divided among the nodes.
const DIVIDED_PERCENT: i128 = 95;
/// The part of the limit by which all nodes together may exceed their allowances of a cache before they have evicted.
const OVERDRAFT_PERCENT: u64 = 7;
/// The part of the free bytes that all nodes get equally, so that a new leader of a range can write at once.
const EQUAL_PERCENT: i128 = 20;

/// The next allowance of each node. The reports must cover the key space exactly once.
pub(super) fn divide(bytes_max: u64, uses: &[&KeyspaceUse]) -> Vec<KeyspaceAllowance> {
    let held = |it: &&KeyspaceUse| i128::from(it.live_bytes) + i128::from(it.intent_bytes);
    let total: i128 = uses.iter().map(held).sum();
    let free = i128::from(bytes_max) * DIVIDED_PERCENT / 100 - total;
    let targets = if free < 0 {
        uses.iter().map(|it| free.saturating_mul(held(it)) / total).collect()
    } else {
        targets(free, uses)
    };
    // A node may use its old allowance until the new one arrives. Others get these bytes in the next round.
    let unused = |it: &KeyspaceUse| i128::from(it.unused_bytes.max(0));
    let taken: i128 = uses.iter().map(|it| unused(it) + i128::from(it.unmeasured_bytes)).sum();
    let mut spare = (free - taken).max(0);
    let mut allowances = Vec::new();
    for (it, target) in uses.iter().zip(targets) {
        let added = (target - unused(it)).min(spare);
        spare -= added.max(0);
        let growth_max = i128::from(it.growth_bytes) + unused(it) + added;
        allowances.push(KeyspaceAllowance {
            growth_bytes_max: growth_max.clamp(i64::MIN.into(), i64::MAX.into()) as i64,
            overdraft_bytes: bytes_max / 100 * OVERDRAFT_PERCENT / uses.len() as u64,
            free_bytes: u64::try_from(free).unwrap_or_default(),
        });
    }
    allowances
}

/// What each node should have of the free bytes. Waiting writes come first. Most of the rest is for the nodes on which
/// writes had to wait, or, if there are none, for the leaders by their number of ranges.
fn targets(mut free: i128, uses: &[&KeyspaceUse]) -> Vec<i128> {
    let mut targets = Vec::new();
    for wanted in uses.iter().map(|it| i128::from(it.wanted_bytes)) {
        let given = if wanted <= free { wanted } else { 0 };
        free -= given;
        targets.push(given);
    }
    let has_waiting = uses.iter().any(|it| it.wanted_bytes > 0);
    let weight = |it: &&KeyspaceUse| {
        if has_waiting { i128::from(it.wanted_bytes > 0) } else { i128::from(it.ranges) }
    };
    let weights = uses.iter().map(weight).sum::<i128>().max(1);
    let equal = free * EQUAL_PERCENT / 100;
    for (target, it) in targets.iter_mut().zip(uses) {
        *target += equal / uses.len() as i128 + (free - equal) * weight(it) / weights;
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// For nodes with these live, unused and wanted bytes, and a limit of 1,000.
    fn allowances(nodes: &[(u64, i64, u64)]) -> Vec<i64> {
        let uses = nodes.iter().map(|&(live_bytes, unused_bytes, wanted_bytes)| KeyspaceUse {
            live_bytes,
            unused_bytes,
            wanted_bytes,
            ranges: u32::from(live_bytes > 0),
            ..KeyspaceUse::default()
        });
        let uses: Vec<_> = uses.collect();
        let uses: Vec<_> = uses.iter().collect();
        divide(1_000, &uses).iter().map(|it| it.growth_bytes_max).collect()
    }

    #[test]
    fn free_bytes_are_divided_and_a_surplus_is_removed_in_proportion() {
        assert_eq!(allowances(&[(500, 0, 0), (0, 0, 0), (0, 0, 0)]), [390, 30, 30]);
        assert_eq!(allowances(&[(1_000, 7, 0), (900, -3, 0)]), [-500, -450]);
    }

    #[test]
    fn a_waiting_write_gets_bytes_of_another_node_after_that_has_returned_them() {
        assert_eq!(allowances(&[(400, 50, 0), (450, 50, 90)]), [1, 50]);
        assert_eq!(allowances(&[(400, 1, 0), (450, 50, 90)]), [1, 99]);
    }

    proptest! {
        #[test]
        fn no_byte_is_given_twice(
            nodes in prop::collection::vec((0..300_u64, -50..200_i64, 0..200_u64), 1..6),
        ) {
            let free = 950 - nodes.iter().map(|node| node.0 as i64).sum::<i64>();
            let old = nodes.iter().map(|node| node.1.max(0));
            let larger = old.clone().zip(allowances(&nodes)).map(|(old, new)| old.max(new));
            prop_assert!(larger.sum::<i64>() <= free.max(old.sum()));
        }
    }
}
