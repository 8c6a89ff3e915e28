//! What protects a page: a checksum, or encryption.

use rangedb_encryption::{Keyring, TRAILER_BYTES};
use std::sync::Arc;

/// The header of the database and its trailer fit into one sector.
pub const TRAILER_BYTES_MAX: usize = 64;

/// Computes and checks the trailer of a page. The trailer covers the page's number, so that a page which the disk has
/// written to the wrong place is detected. Page 0 is shorter than the others.
pub trait PageSeal: Send + Sync {
    /// The size of every trailer, at most [`TRAILER_BYTES_MAX`].
    fn trailer_bytes(&self) -> usize;

    /// Turns `page` into its stored form, and fills `trailer`.
    fn seal(&self, number: u64, page: &mut [u8], trailer: &mut [u8]);

    /// Reverses [`Self::seal`]. False if the page is damaged.
    fn unseal(&self, number: u64, page: &mut [u8], trailer: &[u8]) -> bool;
}

/// The seal of a folder that has these keys, or is not encrypted.
pub fn seal_for(keyring: Option<&Keyring>) -> Arc<dyn PageSeal> {
    match keyring {
        Some(keyring) => Arc::new(keyring.clone()),
        None => Arc::new(Checksum),
    }
}

impl PageSeal for Keyring {
    fn trailer_bytes(&self) -> usize {
        TRAILER_BYTES
    }

    fn seal(&self, number: u64, page: &mut [u8], trailer: &mut [u8]) {
        trailer.copy_from_slice(&self.seal_in_place(&number.to_be_bytes(), page));
    }

    fn unseal(&self, number: u64, page: &mut [u8], trailer: &[u8]) -> bool {
        let context = number.to_be_bytes();
        trailer.try_into().is_ok_and(|trailer| self.open_in_place(&context, page, trailer).is_ok())
    }
}

/// A CRC-32 of the page's number and content.
#[derive(Clone, Copy, Debug)]
pub struct Checksum;

impl PageSeal for Checksum {
    fn trailer_bytes(&self) -> usize {
        size_of::<u32>()
    }

    fn seal(&self, number: u64, page: &mut [u8], trailer: &mut [u8]) {
        trailer.copy_from_slice(&checksum(number, page));
    }

    fn unseal(&self, number: u64, page: &mut [u8], trailer: &[u8]) -> bool {
        *trailer == checksum(number, page)
    }
}

fn checksum(number: u64, page: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_be_bytes());
    hasher.update(page);
    hasher.finalize().to_be_bytes()
}
