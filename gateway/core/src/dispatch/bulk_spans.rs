//! Gives the keys that an import, a rewind or a link's copy is writing a range of their own. Otherwise all other writes
//! of a large range would wait behind its batches (`docs/internals/scheduling.md#temporary-bounds`).
//!
//! A gateway does not know which keys will follow, so it takes a prefix that is shorter than that of the batch. A batch
//! from `log/0012000` to `log/0013500` gives the span of `log/0`, which has room for many more batches.
//!
//! Invariant: no write waits for these bounds, or depends on them.

use super::Dispatcher;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_placement_client::{AdminRpc, PlacementClient, PlacementError};
use rangedb_proto::v1::SplitAtKeysRequest;
use rangedb_types::key::prefix_end;
use rangedb_types::limits::check_key;
use rangedb_types::{FeatureLevel, Span};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Less is written before a range of its own would pay.
pub const BULK_BYTES_MIN: u64 = 32 << 20;
/// A quarter of the time for which placement keeps a temporary bound.
pub const BOUNDS_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// A smaller batch delays other writes no more than an ordinary transaction does.
const BATCH_BYTES_MIN: u64 = 256 << 10;
/// After this time without a large batch, the bytes are counted from zero again.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// The spans that one gateway asks for in each interval. This limits the splits that applications can cause.
const SPANS_MAX: usize = 4;
/// By how many bytes the prefix of a span is shorter than that of a batch.
const WIDENING_BYTES_MAX: usize = 2;

/// The recent large batches of a gateway.
#[derive(Debug, Default)]
pub struct BulkSpans(Mutex<RecentBatches>);

#[derive(Debug, Default)]
struct RecentBatches {
    bytes: u64,
    last_at: Option<Instant>,
    /// The spans that were asked for in the last interval.
    asked: Vec<(Span, Instant)>,
}

impl RecentBatches {
    /// Counts a batch from `first` to `last`. Returns the span whose bounds are to be made or renewed now.
    fn add(&mut self, first: &[u8], last: &[u8], bytes: u64, now: Instant) -> Option<Span> {
        if bytes < BATCH_BYTES_MIN {
            return None;
        }
        let continues = self.last_at.replace(now).is_some_and(|at| now < at + PAUSE_MAX);
        self.bytes = if continues { self.bytes + bytes } else { bytes };
        self.asked.retain(|(_, at)| now < *at + BOUNDS_RENEWAL_INTERVAL);
        let is_kept = self.asked.iter().any(|(it, _)| it.contains(first) && it.contains(last));
        if self.bytes < BULK_BYTES_MIN || is_kept || self.asked.len() == SPANS_MAX {
            return None;
        }
        let span = span_around(first, last);
        self.asked.push((span.clone(), now));
        Some(span)
    }
}

/// The span is not widened beyond a separator such as `/`, because other tables begin there.
fn span_around(first: &[u8], last: &[u8]) -> Span {
    let common = first.iter().zip(last).take_while(|(first, last)| first == last).count();
    let last_bytes = first[..common].iter().rev().take(WIDENING_BYTES_MAX);
    let length = (common - last_bytes.take_while(|it| !it.is_ascii_punctuation()).count()).max(1);
    let prefix = |key: &[u8]| key[..length.min(key.len())].to_vec();
    Span { start: prefix(first), end: prefix_end(&prefix(last)) }
}

impl Dispatcher {
    /// Notes a batch by its sorted keys and the sizes of their writes. If it belongs to a large amount of data, its
    /// span is split off in the background.
    pub fn note_bulk_write<'a>(&self, writes: impl Iterator<Item = (&'a Bytes, usize)>) {
        let (mut keys, mut bytes) = (None, 0);
        for (key, size) in writes {
            keys.get_or_insert((key, key)).1 = key;
            bytes += size as u64;
        }
        // Below level 6, ranges stay small.
        let keys = keys.filter(|_| self.levels.is_active(FeatureLevel::SIXTH));
        let Some((first, last)) = keys else { return };
        let Some(span) = self.bulk_spans.0.lock().add(first, last, bytes, Instant::now()) else {
            return;
        };
        let placement = Arc::clone(&self.cluster.placement);
        self.spawn_background(async move {
            if let Err(error) = renew_bounds(&placement, &[span]).await {
                tracing::debug!(%error, "could not split the span of bulk writes off");
            }
        });
    }
}

/// Asks placement to make the bounds of spans, and to keep them for some time. Returns false if some do not exist yet.
pub async fn renew_bounds(
    placement: &PlacementClient,
    spans: &[Span],
) -> Result<bool, PlacementError> {
    let mut keys = Vec::new();
    for span in spans {
        let bounds = [&span.start, &span.end].into_iter().filter(|key| check_key(key).is_ok());
        keys.extend(bounds.map(|key| Bytes::copy_from_slice(key)));
    }
    if keys.is_empty() {
        return Ok(true);
    }
    let request = &SplitAtKeysRequest { keys, dry_run: false, temporary: true };
    let split = |mut rpc: AdminRpc| async move { rpc.split_at_keys(request.clone()).await };
    let answer = placement.call_admin(split, Instant::now() + BOUNDS_RENEWAL_INTERVAL).await?;
    Ok(answer.missing_keys == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &[u8], end: &[u8]) -> Span {
        Span { start: start.to_vec(), end: end.to_vec() }
    }

    #[test]
    fn a_span_has_room_for_further_batches_and_leaves_other_tables_out() {
        assert_eq!(span_around(b"log/0012000", b"log/0013500"), span(b"log/0", b"log/1"));
        assert_eq!(span_around(b"log/3a", b"log/3f"), span(b"log/", b"log0"));
        assert_eq!(span_around(b"log/3a", b"log/40"), span(b"log/", b"log0"));
        assert_eq!(span_around(b"a7", b"c1"), span(b"a", b"d"));
        assert_eq!(span_around(b"\xff\x01", b"\xff\x02"), span(b"\xff", b""));
    }

    #[test]
    fn only_much_data_is_split_off_and_its_bounds_are_renewed_while_it_arrives() {
        let (mut recent, start) = (RecentBatches::default(), Instant::now());
        let mut add = |table: u8, bytes, seconds| {
            let now = start + Duration::from_secs(seconds);
            recent.add(&[table, b'/', 1], &[table, b'/', 2], bytes, now).is_some()
        };
        assert!((0..1_000).all(|_| !add(b'a', BATCH_BYTES_MIN - 1, 0)));
        let half = BULK_BYTES_MIN / 2;
        let asked = [0, 1, 2, 5, 6, 7, 30, 31].map(|seconds| add(b'a', half, seconds));
        assert_eq!(asked, [false, true, false, false, true, false, false, true]);
        assert_eq!((b'b'..=b'z').filter(|table| add(*table, half, 32)).count(), SPANS_MAX - 1);
    }
}
