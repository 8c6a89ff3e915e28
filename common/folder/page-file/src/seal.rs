//! What protects a page: a checksum, or encryption.

use rangedb_encryption::{Keyring, TRAILER_BYTES};

/// The header of the database and its trailer fit into one sector.
pub(crate) const TRAILER_BYTES_MAX: usize = 64;
const _: () = assert!(TRAILER_BYTES <= TRAILER_BYTES_MAX);

/// Computes and checks the trailer of a page: that of an envelope, or without keys a CRC-32. The trailer covers the page's
/// number, so that a page which the disk has written to the wrong place is detected. Page 0 is shorter than the others.
pub(crate) struct PageSeal(pub Option<Keyring>);

impl PageSeal {
    pub const fn trailer_bytes(&self) -> usize {
        if self.0.is_some() { TRAILER_BYTES } else { size_of::<u32>() }
    }

    /// Turns `page` into its stored form, and fills `trailer`.
    pub fn seal(&self, number: u64, page: &mut [u8], trailer: &mut [u8]) {
        match &self.0 {
            Some(keyring) => {
                trailer.copy_from_slice(&keyring.seal_in_place(&number.to_be_bytes(), page))
            }
            None => trailer.copy_from_slice(&checksum(number, page)),
        }
    }

    /// Reverses [`Self::seal`]. False if the page is damaged.
    pub fn unseal(&self, number: u64, page: &mut [u8], trailer: &[u8]) -> bool {
        let Some(keyring) = &self.0 else { return *trailer == checksum(number, page) };
        let context = number.to_be_bytes();
        trailer
            .try_into()
            .is_ok_and(|trailer| keyring.open_in_place(&context, page, trailer).is_ok())
    }
}

fn checksum(number: u64, page: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_be_bytes());
    hasher.update(page);
    hasher.finalize().to_be_bytes()
}
