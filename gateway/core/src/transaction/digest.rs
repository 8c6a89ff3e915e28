//! Distinguishes the Commits of one transaction: see [`rangedb_types::TransactionId`].

use super::read_set::ReadSet;
use super::write::{Write, WriteOp};
use ring::digest::{Context, SHA256};

/// The digest of sorted writes and of the reads that they depend on; never zero.
pub fn digest(writes: &[Write], reads: Option<&ReadSet>) -> u64 {
    let mut context = Context::new(&SHA256);
    for Write { key, write_op, ttl_ms } in writes {
        let (kind, value): (u8, &[u8]) = match write_op {
            WriteOp::Put(value) => (1, value),
            WriteOp::Delete => (2, &[]),
            WriteOp::Check => (3, &[]),
            WriteOp::Increment { delta, is_checked } => {
                (6 + u8::from(*is_checked), &delta.to_be_bytes())
            }
        };
        context.update(&(key.len() as u64).to_be_bytes());
        context.update(key);
        context.update(&[kind]);
        context.update(&(value.len() as u64).to_be_bytes());
        context.update(value);
        context.update(&ttl_ms.to_be_bytes());
    }
    if let Some(ReadSet { keys, spans }) = reads.filter(|reads| !reads.is_empty()) {
        let bounds = spans.iter().flat_map(|span| [&span.start, &span.end]);
        for (kind, bytes) in keys.iter().map(|key| (4, key)).chain(bounds.map(|bound| (5, bound))) {
            context.update(&[kind]);
            context.update(&(bytes.len() as u64).to_be_bytes());
            context.update(bytes);
        }
    }
    finish(context)
}

/// The digest of numbers and keys; never zero.
pub(super) fn combine<'a>(numbers: &[u64], keys: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut context = Context::new(&SHA256);
    numbers.iter().for_each(|number| context.update(&number.to_be_bytes()));
    for key in keys {
        context.update(&(key.len() as u64).to_be_bytes());
        context.update(key);
    }
    finish(context)
}

fn finish(context: Context) -> u64 {
    let digest = context.finish();
    let first = digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    u64::from_be_bytes(*first).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn other_writes_have_another_digest() {
        let write = |key: &'static str, write_op| Write {
            key: Bytes::from_static(key.as_bytes()),
            write_op,
            ttl_ms: 0,
        };
        let put = |value: &'static str| WriteOp::Put(Bytes::from_static(value.as_bytes()));
        let sets = [
            vec![write("a", put("b"))],
            vec![write("a", put("c"))],
            vec![write("ab", put(""))],
            vec![write("a", WriteOp::Delete)],
            vec![write("a", WriteOp::Check)],
            vec![write("a", WriteOp::Increment { delta: 1, is_checked: false })],
            vec![write("a", WriteOp::Increment { delta: 2, is_checked: false })],
            vec![write("a", WriteOp::Increment { delta: 1, is_checked: true })],
            vec![write("a", put("b")), write("b", WriteOp::Check)],
        ];
        let digests: std::collections::HashSet<_> =
            sets.iter().map(|set| digest(set, None)).collect();
        assert_eq!(digests.len(), sets.len());
        let reads = ReadSet { keys: vec![Bytes::from_static(b"a")], spans: Vec::new() };
        assert_ne!(digest(&sets[0], Some(&reads)), digest(&sets[0], None));
        assert_eq!(digest(&sets[0], Some(&ReadSet::default())), digest(&sets[0], None));
    }
}
