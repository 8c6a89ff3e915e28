//! The checksum with which a storage node answers a scan that has `checksum_only`.

use std::hash::Hasher as _;
use twox_hash::XxHash64;

/// The checksum of keys and their values, in this order. Processes of different releases compare it.
pub fn of_entries<B: AsRef<[u8]>>(entries: impl IntoIterator<Item = (B, B)>) -> u64 {
    let mut hasher = XxHash64::with_seed(0);
    for (key, value) in entries {
        for bytes in [key.as_ref(), value.as_ref()] {
            hasher.write(&(bytes.len() as u64).to_le_bytes());
            hasher.write(bytes);
        }
    }
    hasher.finish()
}
