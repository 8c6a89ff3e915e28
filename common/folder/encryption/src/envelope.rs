//! The envelope: AES-256-GCM with a trailer that names its key.
//!
//! | bytes | field of the trailer |
//! |---|---|
//! | 4 | id of the data key, big-endian |
//! | 16 | salt |
//! | 8 | counter, big-endian: the nonce |
//! | 16 | tag |
//!
//! Invariant: a salt belongs to one [`Sealer`], which counts its envelopes, so a nonce needs no state on disk.

use crate::secret::{Salt, Secret, field, random};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use std::sync::atomic::{AtomicU64, Ordering};

/// What an envelope adds to its content.
pub const TRAILER_BYTES: usize = 44;
const SALT_AT: usize = 4;
const COUNTER_AT: usize = 20;
const TAG_AT: usize = 28;
const PURPOSE: &[u8] = b"rangedb envelope 1";

pub(crate) type Trailer = [u8; TRAILER_BYTES];

/// Stored bytes are not what was written. A wrong master key and wrong data keys are refused at the start, so this is
/// damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("encrypted data fails its integrity check")]
pub struct DecryptError;

/// Identifies the key of an envelope.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct KeyName {
    pub id: u32,
    pub salt: Salt,
}

impl KeyName {
    pub(crate) fn of(trailer: &Trailer) -> Self {
        Self { id: u32::from_be_bytes(field(trailer, 0)), salt: field(trailer, SALT_AT) }
    }
}

/// Opens the envelopes of one [`Sealer`].
pub(crate) struct Opener(LessSafeKey);

impl Opener {
    pub(crate) fn new(secret: &Secret, salt: &Salt) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, &secret.derive(salt, PURPOSE));
        Self(LessSafeKey::new(key.expect("a derived key has 256 bits")))
    }

    pub(crate) fn open(
        &self,
        context: &[u8],
        data: &mut [u8],
        trailer: &Trailer,
    ) -> Result<(), DecryptError> {
        let (nonce, tag) = (nonce(field(trailer, COUNTER_AT)), field::<16>(trailer, TAG_AT));
        self.0
            .open_in_place_separate_tag(nonce, Aad::from(context), Tag::from(tag), data, 0..)
            .map(|_| ())
            .map_err(|_| DecryptError)
    }
}

/// Makes envelopes under a key that no other sealer has.
pub(crate) struct Sealer {
    name: KeyName,
    key: Opener,
    counter: AtomicU64,
}

impl Sealer {
    pub(crate) fn new(id: u32, secret: &Secret) -> Self {
        let name = KeyName { id, salt: random() };
        Self { name, key: Opener::new(secret, &name.salt), counter: AtomicU64::new(0) }
    }

    pub(crate) fn seal(&self, context: &[u8], data: &mut [u8]) -> Trailer {
        let counter = self.counter.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let tag = self.key.0.seal_in_place_separate_tag(nonce(counter), Aad::from(context), data);
        let mut trailer = [0; TRAILER_BYTES];
        trailer[..SALT_AT].copy_from_slice(&self.name.id.to_be_bytes());
        trailer[SALT_AT..COUNTER_AT].copy_from_slice(&self.name.salt);
        trailer[COUNTER_AT..TAG_AT].copy_from_slice(&counter);
        trailer[TAG_AT..].copy_from_slice(tag.expect("a record is shorter than 64 GiB").as_ref());
        trailer
    }
}

fn nonce(counter: [u8; 8]) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - counter.len()..].copy_from_slice(&counter);
    Nonce::assume_unique_for_key(nonce)
}
