//! Visits the ranges of all keys in key order, while ranges split and merge.
//!
//! A call names a range by its id, and does not say which keys it has covered. So a visit counts only if placement lists
//! the same range with the same bounds before and after it. Otherwise the range that has the key by then is visited.

use crate::admin::shared::wait::PAUSE;
use crate::support::exit::{Exit, Failure};
use crate::support::output::escape;
use bytes::Bytes;
use rangedb_proto::v1::RangeStatus;
use tokio::time::sleep;

/// Attempts for one key. Their pauses add up to a minute, which outlasts the election in a new range.
const ATTEMPTS_MAX: usize = 240;

pub(super) trait RangeVisitor {
    /// The first range that placement lists with keys from `key` on.
    async fn first_from(&mut self, key: Bytes) -> Result<Option<RangeStatus>, Failure>;

    /// Fails with `NotMet` if the range does not exist. A range that changes meanwhile is visited again, and so are the
    /// keys of earlier ranges that it has merged with.
    async fn visit(&mut self, range: &RangeStatus) -> Result<(), Failure>;
}

pub(super) async fn visit_all(visitor: &mut impl RangeVisitor) -> Result<(), Failure> {
    let mut key = Bytes::new();
    loop {
        key = visit_range_at(visitor, key).await?;
        if key.is_empty() {
            return Ok(());
        }
    }
}

/// Returns the end of the range.
async fn visit_range_at(visitor: &mut impl RangeVisitor, key: Bytes) -> Result<Bytes, Failure> {
    for _ in 0..ATTEMPTS_MAX {
        // After a split, placement lists no range for the right part until that has a leader.
        let listed = visitor.first_from(key.clone()).await?;
        if let Some(range) = listed.filter(|range| range.start <= key) {
            let visited = visitor.visit(&range).await;
            let after = visitor.first_from(key.clone()).await?;
            let is_same = after
                .is_some_and(|it| (it.range_id, it.version) == (range.range_id, range.version));
            let is_gone = visited.as_ref().is_err_and(|failure| failure.exit == Exit::NotMet);
            if is_same && !is_gone {
                return visited.map(|()| range.end);
            }
        }
        sleep(PAUSE).await;
    }
    let message = format!(
        "the range of the key `{}` is missing or keeps changing; see `admin cluster status`",
        escape(&key)
    );
    Err(Failure::new(Exit::Unavailable, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::is_before_end;

    type Layout = &'static [(u64, u64, &'static str, &'static str)];

    /// Has the next of its layouts (id, version, start, end) after each listing, and stays at the last one.
    struct Changing {
        layouts: &'static [Layout],
        covered: Vec<(&'static str, &'static str)>,
    }

    impl RangeVisitor for Changing {
        async fn first_from(&mut self, key: Bytes) -> Result<Option<RangeStatus>, Failure> {
            let found = self.layouts[0].iter().find(|it| is_before_end(&key, it.3.as_bytes()));
            self.layouts = &self.layouts[usize::from(self.layouts.len() > 1)..];
            Ok(found.map(|&(range_id, version, start, end)| RangeStatus {
                range_id,
                version,
                start: start.into(),
                end: end.into(),
                ..RangeStatus::default()
            }))
        }

        async fn visit(&mut self, range: &RangeStatus) -> Result<(), Failure> {
            let found = self.layouts[0].iter().find(|it| it.0 == range.range_id);
            let found = found.ok_or_else(|| Failure::not_met("there is no such range"))?;
            self.covered.push((found.2, found.3));
            Ok(())
        }
    }

    async fn covered(layouts: &'static [Layout]) -> Vec<(&'static str, &'static str)> {
        let mut cluster = Changing { layouts, covered: Vec::new() };
        visit_all(&mut cluster).await.unwrap();
        cluster.covered
    }

    #[tokio::test]
    async fn a_split_before_a_visit_leaves_no_key_out() {
        const WHOLE: Layout = &[(1, 1, "", "")];
        const GAP: Layout = &[(1, 2, "", "g"), (3, 2, "m", "")];
        const SPLIT: Layout = &[(1, 2, "", "g"), (2, 2, "g", "m"), (3, 2, "m", "")];
        let covered = covered(&[WHOLE, GAP, GAP, GAP, GAP, SPLIT]).await;
        assert_eq!(covered, [("", "g"), ("", "g"), ("g", "m"), ("m", "")]);
    }

    #[tokio::test]
    async fn the_keys_of_a_range_that_is_merged_away_are_visited_in_its_neighbour() {
        const TWO: Layout = &[(1, 2, "", "m"), (2, 2, "m", "")];
        const MERGED: Layout = &[(1, 3, "", "")];
        assert_eq!(covered(&[TWO, TWO, TWO, MERGED]).await, [("", "m"), ("", "")]);
    }
}
