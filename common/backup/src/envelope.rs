//! The bytes of one file: header, compressed and possibly encrypted content, checksum.
//!
//! Invariant: checksum and encryption cover the name of the file, so a file is not accepted in the place of another.

use crate::error::{Error, Result};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};
use std::io::Read as _;

const MAGIC: &[u8; 4] = b"RDBK";
/// The formats differ only in the fields of their records.
const FORMATS: std::ops::RangeInclusive<u8> = 1..=2;
/// Magic, format, whether the content is encrypted, and a salt of 16 bytes.
const HEADER_BYTES: usize = 22;
const KEY_BYTES: usize = 32;
const COMPRESSION_LEVEL: i32 = 1;
/// Maximum size of a file, and of its content. A file of the change log holds whole transactions.
pub(crate) const CONTENT_BYTES_MAX: u64 = 1 << 30;

/// The key of all files at a location.
#[derive(Clone)]
pub struct EncryptionKey([u8; KEY_BYTES]);

impl EncryptionKey {
    /// Returns `None` for empty bytes. Any other length than 32 is `Invalid`.
    pub fn from_bytes(bytes: &[u8]) -> Result<Option<Self>> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let invalid = |_| Error::Invalid(format!("an encryption key has {KEY_BYTES} bytes"));
        bytes.try_into().map(|key| Some(Self(key))).map_err(invalid)
    }

    /// Every file has a key of its own, derived from its random header (RFC 5869), so the nonce can be constant.
    fn for_file(&self, header: &[u8]) -> (LessSafeKey, Nonce) {
        let extracted = Salt::new(HKDF_SHA256, header).extract(&self.0);
        let derived =
            extracted.expand(&[], &AES_256_GCM).expect("a key is shorter than HKDF's limit");
        (LessSafeKey::new(UnboundKey::from(derived)), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }
}

pub(crate) fn random_bytes() -> [u8; 16] {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).expect("the system has a random source");
    bytes
}

fn checksum(name: &str, bytes: &[u8]) -> Digest {
    let mut context = Context::new(&SHA256);
    context.update(name.as_bytes());
    context.update(bytes);
    context.finish()
}

/// Returns the bytes of the file `name` with this content.
pub(crate) fn seal(name: &str, format: u8, content: &[u8], key: Option<&EncryptionKey>) -> Vec<u8> {
    let mut file = [&MAGIC[..], &[format, key.is_some().into()], &random_bytes()].concat();
    let mut body =
        zstd::bulk::compress(content, COMPRESSION_LEVEL).expect("any bytes can be compressed");
    if let Some(key) = key {
        let (key, nonce) = key.for_file(&file);
        let sealed = key.seal_in_place_append_tag(nonce, Aad::from(name), &mut body);
        sealed.expect("a file is shorter than AES-GCM's limit");
    }
    file.reserve_exact(body.len() + SHA256_OUTPUT_LEN);
    file.extend_from_slice(&body);
    let checksum = checksum(name, &file);
    file.extend_from_slice(checksum.as_ref());
    file
}

/// Returns the content of the file `name`. Errors call the file `shown`.
pub(crate) fn open(
    name: &str,
    shown: &str,
    mut file: Vec<u8>,
    key: Option<&EncryptionKey>,
) -> Result<Vec<u8>> {
    let damaged = |why| Error::Damaged { file: shown.to_owned(), why };
    let unreadable = |why| Error::Unreadable { file: shown.to_owned(), why };
    if file.len() < HEADER_BYTES + SHA256_OUTPUT_LEN {
        return Err(damaged("it is too short"));
    }
    let stored = file.split_off(file.len() - SHA256_OUTPUT_LEN);
    if checksum(name, &file).as_ref() != stored {
        return Err(damaged("its checksum is wrong"));
    }
    let (header, body) = file.split_at_mut(HEADER_BYTES);
    if !header.starts_with(MAGIC) || !FORMATS.contains(&header[MAGIC.len()]) {
        return Err(unreadable("its format is that of a newer release"));
    }
    let body = match (header[MAGIC.len() + 1] != 0, key) {
        (false, None) => body,
        (true, None) => return Err(unreadable("it is encrypted; give its key with --key-file")),
        // Otherwise write access to the store would be enough to replace encrypted data.
        (false, Some(_)) => return Err(unreadable("a key was given, but it is not encrypted")),
        (true, Some(key)) => {
            let (key, nonce) = key.for_file(header);
            let opened = key.open_in_place(nonce, Aad::from(name), body);
            opened.map_err(|_| unreadable("it is encrypted with another key"))?
        }
    };
    let mut content = Vec::new();
    let read = zstd::Decoder::with_buffer(&*body)
        .and_then(|decoder| decoder.take(CONTENT_BYTES_MAX + 1).read_to_end(&mut content));
    match read {
        Ok(bytes) if bytes as u64 <= CONTENT_BYTES_MAX => Ok(content),
        _ => Err(damaged("it cannot be decompressed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_cut_is_detected() {
        for key in [None, Some(&EncryptionKey([7; 32]))] {
            let file = seal("a", 1, b"some content", key);
            assert_eq!(open("a", "a", file.clone(), key).unwrap(), b"some content");
            let is_damaged =
                |name, file| matches!(open(name, "", file, key), Err(Error::Damaged { .. }));
            assert!(is_damaged("b", file.clone()), "another name");
            for bit in 0..file.len() * 8 {
                let mut flipped = file.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(is_damaged("a", flipped) && is_damaged("a", file[..bit / 8].to_vec()));
            }
        }
    }

    #[test]
    fn only_its_own_key_opens_a_file() {
        let keys = [None, Some(&EncryptionKey([1; 32])), Some(&EncryptionKey([2; 32]))];
        for (sealed_with, key) in keys.into_iter().enumerate() {
            let file = seal("a", 2, b"secret", key);
            assert_eq!(file.windows(6).any(|bytes| bytes == b"secret"), key.is_none());
            for (opened_with, key) in keys.into_iter().enumerate() {
                assert_eq!(open("a", "a", file.clone(), key).is_ok(), sealed_with == opened_with);
            }
        }
    }
}
