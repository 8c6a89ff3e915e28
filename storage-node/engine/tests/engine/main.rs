//! The engines through their public interface, on real folders.

mod damage;
mod life;
mod model;

use rangedb_engine::{Durability, Engine, Family, Result, WriteBatch};

/// Reads all families, and so verifies every checksum.
fn count_entries(engine: &dyn Engine) -> Result<u64> {
    let (snapshot, mut count) = (engine.snapshot(), 0);
    for family in Family::ALL {
        let mut iter = snapshot.iterator(family, &[], &[])?;
        let mut valid = iter.seek_to_first()?;
        while valid {
            (count, valid) = (count + 1, iter.next()?);
        }
    }
    Ok(count)
}

fn delete_span(engine: &dyn Engine, family: Family, start: &[u8], end: &[u8]) {
    let mut batch = WriteBatch::new();
    batch.delete_span(family, start, end);
    engine.write(&batch, Durability::Buffered).expect("write");
}
