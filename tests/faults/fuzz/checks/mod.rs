//! What must hold for any input of our parsers.
//!
//! The fuzz targets run these checks on the inputs of libFuzzer, and `tests/faults/properties.rs` on seeded changes
//! of the same seeds. A check panics if an invariant is broken.

pub mod authority;
pub mod backup_files;
pub mod codec;
pub mod etcd_json;
pub mod etcd_snapshots;
pub mod imports;
pub mod master_keys;
pub mod queries;
pub mod records;
pub mod rest_json;
pub mod tokens;

/// The parsers of one kind of input.
pub struct Subject {
    pub check: fn(&[u8]),
    /// Small inputs, most of them valid.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Pieces of inputs that changes of single bytes rarely produce.
    pub words: &'static [&'static [u8]],
}

/// The longest text with which an input may be refused.
const ERROR_BYTES_MAX: usize = 4 << 10;

/// Repeats the byte at a place that `choice` selects, so that an error which quotes its input becomes too long.
fn stretched(input: &[u8], choice: u8) -> Vec<u8> {
    let (before, after) = input.split_at(usize::from(choice) % input.len().max(1));
    let run = after.first().map_or_else(Vec::new, |byte| vec![*byte; ERROR_BYTES_MAX]);
    [before, &run, after].concat()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(future))
}
