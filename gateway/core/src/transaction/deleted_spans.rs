//! The spans that a transaction deletes, and what they mean for its other writes.
//!
//! The deletions take effect before those writes. All get the same version, and a range tombstone hides only older ones.

use super::write::{Write, WriteOp};
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use bytes::Bytes;
use rangedb_types::key::is_system_key;
use rangedb_types::{FeatureLevel, Span, Touching, merge_spans};

/// Spans in key order, which neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletedSpans(Vec<Span<Bytes>>);

impl DeletedSpans {
    /// The union of spans, none of which is empty.
    pub fn new(spans: Vec<Span<Bytes>>) -> Self {
        Self(merge_spans(spans, Touching::Join))
    }

    pub fn as_slice(&self) -> &[Span<Bytes>] {
        &self.0
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The written key that stands for a span. An empty start is not a valid key, so the smallest valid key replaces it.
    pub fn key_of(span: &Span<Bytes>) -> Bytes {
        if span.start.is_empty() { Bytes::from_static(&[0]) } else { span.start.clone() }
    }

    /// Refuses spans among the writes of a transaction while processes of the previous release may take part.
    pub fn check_level(&self, dispatcher: &Dispatcher) -> Result<(), Failure> {
        if self.is_empty() || dispatcher.levels.is_active(FeatureLevel::SIXTH) {
            return Ok(());
        }
        let message = "deleting a span in a transaction or batch needs feature level 6; run `admin upgrade finalise` first";
        Err(Failure::NotAvailable { feature: "delete_range", message: message.to_owned() })
    }

    /// Adds a check of the first span's start to sorted writes, unless they begin there or earlier. So the primary is the
    /// smallest key that the client has sent, and a transaction that only deletes spans has one.
    pub(super) fn with_primary(&self, mut writes: Vec<Write>) -> Vec<Write> {
        let first = self.0.first().map(Self::key_of);
        if let Some(key) = first.filter(|key| writes.first().is_none_or(|it| *key < it.key)) {
            writes.insert(0, Write { key, write_op: WriteOp::Check, ttl_ms: 0 });
        }
        writes
    }

    /// Turns the increments of deleted keys into puts, because they start from nothing.
    pub fn restart_increments(&self, writes: &mut [Write]) {
        for write in writes {
            if let WriteOp::Increment { delta, .. } = write.write_op
                && self.contains(&write.key)
            {
                write.write_op = WriteOp::Put(delta.to_string().into());
            }
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        let after = self.0.partition_point(|span| *span.start <= *key);
        self.0[..after].last().is_some_and(|span| span.contains(key))
    }
}

/// True if one of the sorted writes changes a key that the deletion of the span deletes.
pub(super) fn writes_inside(writes: &[Write], span: &Span<Bytes>) -> bool {
    let following = &writes[writes.partition_point(|write| write.key < span.start)..];
    let mut inside = following.iter().take_while(|write| span.contains(&write.key));
    inside.any(|write| write.write_op != WriteOp::Check && !is_system_key(&write.key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &'static str, end: &'static str) -> Span<Bytes> {
        Span { start: start.into(), end: end.into() }
    }

    fn write(key: &'static str, write_op: WriteOp) -> Write {
        Write { key: key.into(), write_op, ttl_ms: 0 }
    }

    #[test]
    fn the_primary_is_the_smallest_key_or_start() {
        let keys = |start, written: &[&'static str]| -> Vec<Bytes> {
            let writes = written.iter().map(|key| write(key, WriteOp::Delete)).collect();
            let deleted = DeletedSpans::new(vec![span("x", ""), span(start, "m")]);
            deleted.with_primary(writes).into_iter().map(|it| it.key).collect()
        };
        assert_eq!(keys("b", &[]), ["b"]);
        assert_eq!(keys("b", &["b"]), ["b"]);
        assert_eq!(keys("b", &["a", "c"]), ["a", "c"]);
        assert_eq!(keys("b", &["c"]), ["b", "c"]);
        assert_eq!(keys("", &["c"]), ["\0", "c"]);
    }

    #[test]
    fn an_increment_of_a_deleted_key_starts_from_nothing() {
        let add = |key| write(key, WriteOp::Increment { delta: -3, is_checked: false });
        let put = |key| write(key, WriteOp::Put("-3".into()));
        let mut writes = ["a", "b", "d", "e", "z"].map(add);
        let deleted = DeletedSpans::new(vec![span("x", ""), span("c", "e"), span("b", "d")]);
        deleted.restart_increments(&mut writes);
        assert_eq!(writes, [add("a"), put("b"), put("d"), add("e"), put("z")]);
    }

    #[test]
    fn checks_and_system_keys_are_no_writes_inside_a_span() {
        let writes = [
            write("_/replication/1", WriteOp::Delete),
            write("a", WriteOp::Check),
            write("m", WriteOp::Delete),
        ];
        assert!(!writes_inside(&writes, &span("", "m")) && !writes_inside(&writes, &span("n", "")));
        assert!(writes_inside(&writes, &span("m", "n")) && writes_inside(&writes, &span("", "")));
    }
}
