//! An ordered map whose clones share their memory. A change copies one chunk and the list of chunks, if a clone has them.

use bytes::Bytes;
use std::sync::Arc;

const CHUNK_ROWS_MAX: usize = 64;

/// A key and its value.
pub(crate) type Row = (Bytes, Bytes);

#[derive(Clone, Default)]
pub(crate) struct Map {
    /// In the order of their keys. None is empty.
    chunks: Arc<Vec<Arc<Vec<Row>>>>,
    /// Of all keys and values.
    pub bytes: usize,
}

impl Map {
    /// The chunk and the index in it of the first row that is not before a point, or else the end of the last chunk.
    fn position(&self, is_before: impl Fn(&[u8]) -> bool) -> (usize, usize) {
        let Some((_, others)) = self.chunks.split_last() else { return (0, 0) };
        let chunk = others.partition_point(|rows| is_before(&rows[rows.len() - 1].0));
        (chunk, self.chunks[chunk].partition_point(|(key, _)| is_before(key)))
    }

    /// The first row whose key is not before a point.
    pub fn first_after(&self, is_before: impl Fn(&[u8]) -> bool) -> Option<&Row> {
        let (chunk, at) = self.position(is_before);
        self.chunks.get(chunk)?.get(at)
    }

    /// The last row whose key is before a point.
    pub fn last_before(&self, is_before: impl Fn(&[u8]) -> bool) -> Option<&Row> {
        match self.position(is_before) {
            (chunk, 0) => self.chunks[..chunk].last()?.last(),
            (chunk, at) => self.chunks[chunk].get(at - 1),
        }
    }

    pub fn rows_from(&self, start: &[u8]) -> impl Iterator<Item = &Row> + use<'_> {
        let (chunk, at) = self.position(|key| key < start);
        self.chunks[chunk..].iter().flat_map(|rows| rows.iter()).skip(at)
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.remove_while(key, |other| other == key);
        let (chunk, at) = self.position(|other| other < key);
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunks.is_empty() {
            chunks.push(Arc::default());
        }
        let rows = Arc::make_mut(&mut chunks[chunk]);
        rows.insert(at, (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        self.bytes += key.len() + value.len();
        if rows.len() > CHUNK_ROWS_MAX {
            let upper_half = rows.split_off(CHUNK_ROWS_MAX / 2);
            chunks.insert(chunk + 1, Arc::new(upper_half));
        }
    }

    /// Removes the rows from `start` on, up to the first key that is to stay.
    pub fn remove_while(&mut self, start: &[u8], is_removed: impl Fn(&[u8]) -> bool) {
        while self.first_after(|key| key < start).is_some_and(|(key, _)| is_removed(key)) {
            let (chunk, at) = self.position(|key| key < start);
            let chunks = Arc::make_mut(&mut self.chunks);
            let (key, value) = Arc::make_mut(&mut chunks[chunk]).remove(at);
            self.bytes -= key.len() + value.len();
            if chunks[chunk].is_empty() {
                chunks.remove(chunk);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_across_chunks_keep_the_order_and_leave_a_clone_alone() {
        let key = |number: u16| number.to_be_bytes().to_vec();
        let keys = |map: &Map| map.rows_from(b"").map(|row| row.0.to_vec()).collect::<Vec<_>>();
        let mut map = Map::default();
        (0..1000).for_each(|step| map.put(&key(step * 7 % 500), b"v"));
        let clone = map.clone();
        map.remove_while(&key(2), |other| other < &key(499)[..]);
        assert_eq!((keys(&map), map.bytes), (vec![key(0), key(1), key(499)], 9));
        assert_eq!(keys(&clone), Vec::from_iter((0..500).map(key)));
        for number in 0..=500 {
            let before = clone.last_before(|other| other < &key(number)[..]);
            assert_eq!(before.map(|row| row.0.to_vec()), number.checked_sub(1).map(key));
        }
    }
}
