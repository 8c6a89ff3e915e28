//! The cipher of RocksDB's files: AES-256-CTR, which keeps sizes and offsets. RocksDB's checksums detect damage.
//!
//! A file begins with a header, which holds this record at its start and again in its middle:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `RDBCTR01` |
//! | 4 | id of the data key, big-endian |
//! | 16 | salt |
//! | 4 | CRC-32 of the above, big-endian |
//!
//! Invariant: a header is used for one content only. A file that is written again gets a new one.

use crate::secret::{Salt, Secret, field, random};
use crate::{DecryptError, Keyring};
use aes::Aes256Enc;
use aes::cipher::{InnerIvInit as _, KeyInit as _, StreamCipher as _, StreamCipherSeek as _};
use ctr::{Ctr64BE, CtrCore};

/// A whole page, so that the pages of the content stay aligned.
pub const HEADER_BYTES: usize = 4096;
const MAGIC: [u8; 8] = *b"RDBCTR01";
const ID_AT: usize = 8;
const SALT_AT: usize = 12;
const CHECKSUM_AT: usize = 28;
const RECORD_BYTES: usize = 32;
/// The copies lie in different sectors. Without its salt a whole file would be lost to one flipped bit.
const COPIES_AT: [usize; 2] = [0, HEADER_BYTES / 2];
const PURPOSE: &[u8] = b"rangedb file 1";

/// The key stream of one file.
pub struct FileCipher(Aes256Enc);

impl FileCipher {
    /// The header of a new file, with the newest data key.
    pub fn new_header(keyring: &Keyring) -> [u8; HEADER_BYTES] {
        let salt: Salt = random();
        let mut record = [&MAGIC[..], &keyring.newest_id().to_be_bytes(), &salt].concat();
        record.extend(crc32fast::hash(&record).to_be_bytes());
        let mut header = [0; HEADER_BYTES];
        for start in COPIES_AT {
            header[start..][..RECORD_BYTES].copy_from_slice(&record);
        }
        header
    }

    pub fn from_header(keyring: &Keyring, header: &[u8]) -> Result<Self, DecryptError> {
        let record = intact_record(header).ok_or(DecryptError)?;
        let secret: Secret = keyring.secret(u32::from_be_bytes(field(&record, ID_AT)))?;
        Ok(Self(Aes256Enc::new(&secret.derive(&field(&record, SALT_AT), PURPOSE).into())))
    }

    /// The id of the data key of a file; `None` if these bytes are no intact header.
    pub fn data_key_id(header: &[u8]) -> Option<u32> {
        intact_record(header).map(|record| u32::from_be_bytes(field(&record, ID_AT)))
    }

    /// Encrypts or decrypts bytes that lie at `offset` in the file. The header counts.
    pub fn apply(&self, offset: u64, data: &mut [u8]) {
        let core = CtrCore::inner_iv_init(&self.0, &[0_u8; 16].into());
        let mut stream = Ctr64BE::<&Aes256Enc>::from_core(core);
        stream.seek(offset);
        stream.apply_keystream(data);
    }
}

fn intact_record(header: &[u8]) -> Option<[u8; RECORD_BYTES]> {
    let header = header.get(..HEADER_BYTES)?;
    COPIES_AT.map(|start| field(header, start)).into_iter().find(is_intact)
}

fn is_intact(record: &[u8; RECORD_BYTES]) -> bool {
    let (fields, checksum) = record.split_at(CHECKSUM_AT);
    fields.starts_with(&MAGIC) && checksum == crc32fast::hash(fields).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_stream(keyring: &Keyring, header: &[u8]) -> Vec<u8> {
        let mut stream = vec![0; 1000];
        FileCipher::from_header(keyring, header).unwrap().apply(0, &mut stream);
        stream
    }

    #[test]
    fn every_part_of_a_file_decrypts_by_itself_and_files_differ() {
        let keyring = Keyring::random();
        let header = FileCipher::new_header(&keyring);
        let whole = key_stream(&keyring, &header);
        let cipher = FileCipher::from_header(&keyring, &header).unwrap();
        for (start, end) in [(0, 0), (1, 2), (15, 17), (16, 32), (7, 1000), (999, 1000)] {
            let mut part = whole[start..end].to_vec();
            cipher.apply(start as u64, &mut part);
            assert_eq!(part, vec![0; end - start]);
        }
        assert_ne!(whole[..16], whole[16..32]);
        assert_ne!(whole, key_stream(&keyring, &FileCipher::new_header(&keyring)));
    }

    #[test]
    fn a_header_survives_the_damage_of_one_copy() {
        let keyring = Keyring::random();
        let header = FileCipher::new_header(&keyring);
        for byte in 0..RECORD_BYTES {
            let mut damaged = header;
            damaged[byte] ^= 1;
            assert_eq!(key_stream(&keyring, &damaged), key_stream(&keyring, &header));
            damaged[COPIES_AT[1] + byte] ^= 1;
            assert!(FileCipher::from_header(&keyring, &damaged).is_err());
        }
        assert!(FileCipher::from_header(&keyring, &header[..100]).is_err());
    }
}
