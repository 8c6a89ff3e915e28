//! Keys of 256 bits, and the keys that are derived from them.

use ring::hkdf;
use ring::rand::{SecureRandom as _, SystemRandom};

pub(crate) const KEY_BYTES: usize = 32;
pub(crate) const SALT_BYTES: usize = 16;

pub(crate) type Salt = [u8; SALT_BYTES];

/// A master key or a data key.
#[derive(Clone)]
pub(crate) struct Secret(pub [u8; KEY_BYTES]);

impl Secret {
    /// HKDF-SHA256 (RFC 5869). Each cipher has a purpose of its own, so two never share a key.
    pub(crate) fn derive(&self, salt: &Salt, purpose: &[u8]) -> [u8; KEY_BYTES] {
        let mut key = [0; KEY_BYTES];
        hkdf::Salt::new(hkdf::HKDF_SHA256, salt)
            .extract(&self.0)
            .expand(&[purpose], hkdf::HKDF_SHA256)
            .and_then(|output| output.fill(&mut key))
            .expect("a key is as long as one hash");
        key
    }
}

pub(crate) fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}

/// The field of a record of fixed size that begins at `start`.
pub(crate) fn field<const BYTES: usize>(record: &[u8], start: usize) -> [u8; BYTES] {
    *record[start..].first_chunk().expect("the field lies within the record")
}
