//! Buffers the writes and reads of a transaction as its messages arrive.

use super::validation;
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::{
    DeletedSpans, Keyed as _, ReadSet, Write, WriteOp, digest,
};
use rangedb_host::blocking;
use rangedb_proto::v1;
use rangedb_proto::v1::transaction_write::WriteOp as WireWriteOp;
use rangedb_types::Span;
use rangedb_types::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX, DELETED_SPANS_MAX};

/// Up to these limits, writes are sorted and hashed on the async runtime; more are moved to a blocking thread.
const SORT_INLINE_MAX: usize = 2_048;
const DIGEST_INLINE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of writes, and of reads, in one transaction: even the smallest ones use memory.
const ITEMS_MAX: usize = BATCH_WRITES_MAX;

/// Writes in the order of their keys, and the spans that are deleted before them.
pub type SortedWrites = (Vec<Write>, DeletedSpans);

/// Collects writes.
#[derive(Default)]
pub struct WriteBuffer {
    writes: Vec<Write>,
    deleted: Vec<Span<Bytes>>,
    bytes: usize,
}

/// Collects the keys and spans that were read.
#[derive(Default)]
pub struct ReadBuffer {
    pub reads: ReadSet,
    bytes: usize,
}

impl ReadBuffer {
    /// Adds the reads of one message.
    pub fn add(&mut self, reads: v1::TransactionReads) -> Result<(), Failure> {
        for key in &reads.keys {
            validation::key("reads.keys", key)?;
        }
        self.bytes += reads.keys.iter().map(Bytes::len).sum::<usize>();
        self.reads.keys.extend(reads.keys);
        for span in reads.spans {
            validation::span(&span.start, &span.end)?;
            self.bytes += span.start.len() + span.end.len();
            self.reads.spans.push(Span { start: span.start, end: span.end });
        }
        let items = self.reads.keys.len() + self.reads.spans.len();
        if self.bytes > BATCH_BYTES_MAX || items > ITEMS_MAX {
            let message = format!(
                "a serializable transaction may read at most {ITEMS_MAX} keys and spans, {} MiB in total",
                BATCH_BYTES_MAX >> 20
            );
            return Err(Failure::TooLarge { message });
        }
        Ok(())
    }
}

impl WriteBuffer {
    /// Adds a write.
    pub fn add(&mut self, write: v1::TransactionWrite) -> Result<(), Failure> {
        if let Some(WireWriteOp::DeleteRange(deletion)) = &write.write_op {
            checked_ttl_ms(&WriteOp::Delete, write.ttl_ms)?;
            validation::deleted_bounds(
                ("writes.key", &write.key, deletion.from_first_key),
                ("writes.end", &deletion.end, deletion.to_last_key),
            )?;
            return self.add_span(Span { start: write.key, end: deletion.end.clone() });
        }
        let write = checked_write(write)?;
        self.add_bytes(write.byte_size())?;
        if self.writes.len() >= ITEMS_MAX {
            let message =
                format!("a transaction may write at most {ITEMS_MAX} keys; split it into several");
            return Err(Failure::TooLarge { message });
        }
        self.writes.push(write);
        Ok(())
    }

    fn add_span(&mut self, span: Span<Bytes>) -> Result<(), Failure> {
        validation::span(&span.start, &span.end)?;
        // The start may become the primary, by which the client asks for the outcome.
        validation::key("writes.key", &DeletedSpans::key_of(&span))?;
        self.add_bytes(span.start.len() + span.end.len())?;
        if self.deleted.len() >= DELETED_SPANS_MAX {
            let message = format!(
                "a transaction may delete at most {DELETED_SPANS_MAX} spans; split it into several"
            );
            return Err(Failure::TooLarge { message });
        }
        self.deleted.push(span);
        Ok(())
    }

    fn add_bytes(&mut self, bytes: usize) -> Result<(), Failure> {
        self.bytes += bytes;
        if self.bytes > BATCH_BYTES_MAX {
            let message = format!(
                "a transaction may write at most {} MiB of keys and values; split it into several",
                BATCH_BYTES_MAX >> 20
            );
            return Err(Failure::TooLarge { message });
        }
        Ok(())
    }

    /// Returns the writes as [`Self::sorted`] does, but sorts many of them on a blocking thread.
    pub async fn sorted_off_thread(self) -> Result<SortedWrites, Failure> {
        off_thread_unless(self.writes.len() <= SORT_INLINE_MAX, move || self.sorted()).await
    }

    /// The smallest key; empty if there is no write.
    pub fn first_key(&self) -> Bytes {
        let start = self.deleted.iter().map(DeletedSpans::key_of).min();
        let first = self.writes.iter().map(|write| &write.key).chain(&start).min();
        first.map(|key| Bytes::copy_from_slice(key)).unwrap_or_default()
    }

    /// Returns the sorted writes and reads, with a digest that distinguishes this Commit from others of the same
    /// transaction. The committer adds the spans to it.
    pub async fn sorted_with_digest(
        self,
        reads: Option<ReadSet>,
    ) -> Result<(SortedWrites, Option<ReadSet>, u64), Failure> {
        let items = reads.as_ref().map_or(0, |reads| reads.keys.len() + reads.spans.len());
        let is_small =
            self.bytes <= DIGEST_INLINE_BYTES_MAX && self.writes.len() + items <= SORT_INLINE_MAX;
        let digested = |writes: Self| {
            let (writes, deleted) = writes.sorted()?;
            let reads = reads.map(ReadSet::sorted);
            // A repeated Commit may reach a gateway of an older release, whose digest covers the spans as they were sent.
            let digest = digest(&writes, reads.as_ref());
            Ok(((writes, deleted), reads.map(ReadSet::with_merged_spans), digest))
        };
        off_thread_unless(is_small, move || digested(self)).await
    }

    /// Returns the writes in the order of their keys.
    /// Refuses a key that is written twice.
    pub fn sorted(mut self) -> Result<SortedWrites, Failure> {
        self.writes.sort_by(|a, b| a.key.cmp(&b.key));
        match self.writes.windows(2).find(|pair| pair[0].key == pair[1].key) {
            Some(pair) => {
                let key = rangedb_types::text::excerpt(&pair[0].key);
                Err(Failure::invalid("writes.key", format!("the key `{key}` is written twice")))
            }
            None => {
                let deleted = DeletedSpans::new(self.deleted);
                deleted.restart_increments(&mut self.writes);
                Ok((self.writes, deleted))
            }
        }
    }
}

/// Checks the writes of one message, and sorts them by key.
pub async fn sorted_writes(writes: Vec<v1::TransactionWrite>) -> Result<SortedWrites, Failure> {
    let mut buffer = WriteBuffer::default();
    writes.into_iter().try_for_each(|write| buffer.add(write))?;
    buffer.sorted_off_thread().await
}

/// Keeps long work off the async runtime. A panic there becomes `Internal`.
pub async fn off_thread_unless<T: Send + 'static>(
    is_small: bool,
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    if is_small {
        return work();
    }
    let done = blocking(work).catch_panic().await;
    done.map_err(|error| Failure::Internal { message: error.to_string() })?
}

fn checked_write(write: v1::TransactionWrite) -> Result<Write, Failure> {
    validation::key("writes.key", &write.key)?;
    let write_op = match write.write_op {
        Some(WireWriteOp::Put(value)) => {
            validation::value(&value)?;
            WriteOp::Put(value)
        }
        Some(WireWriteOp::Delete(_)) => WriteOp::Delete,
        Some(WireWriteOp::Check(_)) => WriteOp::Check,
        Some(WireWriteOp::Increment(it)) => {
            WriteOp::Increment { delta: it.delta, is_checked: it.check }
        }
        Some(WireWriteOp::DeleteRange(_)) | None => {
            let message = "the write is no put, delete, check, increment or delete_range";
            return Err(Failure::invalid("writes.write_op", message));
        }
    };
    let ttl_ms = checked_ttl_ms(&write_op, write.ttl_ms)?;
    Ok(Write { key: write.key, write_op, ttl_ms })
}

fn checked_ttl_ms(write_op: &WriteOp, ttl_ms: u64) -> Result<u64, Failure> {
    let ttl_ms = match (write_op, ttl_ms) {
        (WriteOp::Put(_), never @ rangedb_types::limits::TTL_MS_NEVER) => never,
        (_, ttl_ms) => validation::ttl_ms("writes.ttl_ms", ttl_ms)?,
    };
    if ttl_ms > 0 && !matches!(write_op, WriteOp::Put(_) | WriteOp::Increment { .. }) {
        return Err(Failure::invalid(
            "writes.ttl_ms",
            "only a put or an increment has a time to live",
        ));
    }
    Ok(ttl_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(added: Result<(), Failure>, text: &str) -> bool {
        matches!(added, Err(Failure::TooLarge { message }) if message.contains(text))
    }

    #[test]
    fn reads_are_limited_by_number_and_by_size() {
        let keys = |count: usize, length: usize| {
            let keys = (0..count).map(|_| Bytes::from(vec![7; length])).collect();
            v1::TransactionReads { keys, spans: Vec::new() }
        };
        let mut seen = ReadBuffer::default();
        seen.add(keys(ITEMS_MAX, 1)).unwrap();
        assert!(refused(seen.add(keys(1, 1)), "1000000 keys and spans"));
        let mut seen = ReadBuffer::default();
        seen.add(keys(BATCH_BYTES_MAX / 1024, 1024)).unwrap();
        assert!(refused(seen.add(keys(1, 1)), "64 MiB"));
    }

    #[tokio::test]
    async fn overlapping_reads_are_checked_once_and_keep_their_digest() {
        let reads = |spans: &[(&'static str, &'static str)]| ReadSet {
            keys: Vec::new(),
            spans: spans.iter().map(|it| Span { start: it.0.into(), end: it.1.into() }).collect(),
        };
        let sorted =
            reads(&[("a", "e"), ("b", "c"), ("d", "f"), ("g", "i"), ("h", ""), ("x", "y")]);
        let mut sent = sorted.clone();
        sent.spans.reverse();
        let (_, checked, found) =
            WriteBuffer::default().sorted_with_digest(Some(sent)).await.unwrap();
        assert_eq!(checked, Some(reads(&[("a", "f"), ("g", "")])));
        assert_eq!(found, digest(&[], Some(&sorted)));
    }

    #[test]
    fn a_deleted_span_has_an_empty_bound_only_with_its_flag() {
        let add = |key: &[u8], end: &'static str, from_first_key, to_last_key| {
            let span =
                v1::transaction_write::DeleteRange { end: end.into(), from_first_key, to_last_key };
            let (key, write_op) =
                (Bytes::copy_from_slice(key), Some(WireWriteOp::DeleteRange(span)));
            WriteBuffer::default().add(v1::TransactionWrite { key, write_op, ttl_ms: 0 })
        };
        for (result, flag) in [
            (add(b"", "", false, false), "from_first_key"),
            (add(b"", "b", false, false), "from_first_key"),
            (add(b"a", "b", true, false), "from_first_key"),
            (add(b"", "", true, false), "to_last_key"),
            (add(b"a", "", false, false), "to_last_key"),
            (add(b"a", "b", false, true), "to_last_key"),
        ] {
            assert!(format!("{:?}", result.unwrap_err()).contains(flag));
        }
        add(b"", "", true, true).unwrap();
        add(b"", "b", true, false).unwrap();
        add(b"a", "", false, true).unwrap();
        add(b"\xff", "", false, false).unwrap();
    }

    #[test]
    fn deleted_spans_are_checked_joined_and_limited() {
        let delete = |start: &'static str, end: &'static str, ttl_ms| v1::TransactionWrite {
            key: start.into(),
            write_op: Some(WireWriteOp::DeleteRange(v1::transaction_write::DeleteRange {
                end: end.into(),
                from_first_key: start.is_empty(),
                to_last_key: end.is_empty(),
            })),
            ttl_ms,
        };
        let mut writes = WriteBuffer::default();
        for wrong in
            [delete("b", "a", 0), delete("a", "a", 0), delete("_/a", "", 0), delete("a", "b", 1)]
        {
            assert!(writes.add(wrong).is_err());
        }
        writes.add(delete("", "c", 0)).unwrap();
        (1..DELETED_SPANS_MAX).for_each(|_| writes.add(delete("b", "d", 0)).unwrap());
        assert!(refused(writes.add(delete("x", "", 0)), "1000 spans"));
        assert_eq!(writes.first_key(), "\0");
        let (_, deleted) = writes.sorted().unwrap();
        assert_eq!(deleted.as_slice(), [Span { start: Bytes::new(), end: "d".into() }]);
    }

    #[test]
    fn writes_are_limited_by_number() {
        let write = |number: usize| v1::TransactionWrite {
            key: number.to_string().into(),
            write_op: Some(WireWriteOp::Put(Bytes::new())),
            ttl_ms: 0,
        };
        let mut writes = WriteBuffer::default();
        (0..ITEMS_MAX).for_each(|number| writes.add(write(number)).unwrap());
        assert!(refused(writes.add(write(ITEMS_MAX)), "1000000 keys"));
    }
}
