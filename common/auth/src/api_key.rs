//! The format of API keys.
//!
//! `rdb_`, 10 characters of id, 44 of secret and 6 of checksum, all in base 62. The prefix and the checksum let scanners
//! of repositories find leaked keys without false alarms. A secret has 256 random bits, so its hash needs no salt and no
//! slow function: it cannot be guessed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use ring::{digest, hmac};
use std::fmt;

/// The beginning of every API key.
pub const API_KEY_PREFIX: &str = "rdb_";
const ID_DIGITS: usize = 10;
/// The digits of each half of the secret.
const HALF_DIGITS: usize = 22;
const CHECKSUM_DIGITS: usize = 6;
const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A complete API key, with its secret.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey(String);

fn push_digits(text: &mut String, mut number: u128, count: usize) {
    let mut digits = vec![DIGITS[0]; count];
    for digit in digits.iter_mut().rev() {
        *digit = DIGITS[usize::try_from(number % 62).unwrap_or_default()];
        number /= 62;
    }
    text.extend(digits.into_iter().map(char::from));
}

impl ApiKey {
    /// The key of these random numbers.
    pub fn new(id: u64, secret: [u128; 2]) -> Self {
        let mut text = API_KEY_PREFIX.to_owned();
        push_digits(&mut text, id.into(), ID_DIGITS);
        push_digits(&mut text, secret[0], HALF_DIGITS);
        push_digits(&mut text, secret[1], HALF_DIGITS);
        let checksum = crc32fast::hash(text.as_bytes());
        push_digits(&mut text, checksum.into(), CHECKSUM_DIGITS);
        Self(text)
    }

    /// The key with this id that belongs to a secret of the cluster. It can be derived from the secret again.
    pub fn derived(cluster_secret: &[u8], id: u64) -> Self {
        let signing = hmac::Key::new(hmac::HMAC_SHA256, cluster_secret);
        let tag = hmac::sign(&signing, format!("first admin key {id}").as_bytes());
        let (halves, _) = tag.as_ref().as_chunks::<16>();
        Self::new(id, [halves[0], halves[1]].map(u128::from_be_bytes))
    }

    /// `None` if the text is not a complete API key.
    pub fn parse(text: &str) -> Option<Self> {
        let length = API_KEY_PREFIX.len() + ID_DIGITS + 2 * HALF_DIGITS + CHECKSUM_DIGITS;
        let digits = text.strip_prefix(API_KEY_PREFIX)?;
        if text.len() != length || !digits.bytes().all(|digit| digit.is_ascii_alphanumeric()) {
            return None;
        }
        let (checked, checksum) = text.split_at(length - CHECKSUM_DIGITS);
        let mut expected = String::new();
        push_digits(&mut expected, crc32fast::hash(checked.as_bytes()).into(), CHECKSUM_DIGITS);
        (checksum == expected).then(|| Self(text.to_owned()))
    }

    /// Identifies the key. It is no secret.
    pub fn id(&self) -> &str {
        &self.0[API_KEY_PREFIX.len()..API_KEY_PREFIX.len() + ID_DIGITS]
    }

    /// What the cluster stores of the key.
    pub fn hash(&self) -> String {
        BASE64.encode(digest::digest(&digest::SHA256, self.0.as_bytes()))
    }

    /// The complete key, to show it once to its owner.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ApiKey({}…)", self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_survive_text_and_typing_errors_are_detected() {
        for key in [ApiKey::new(7, [0, 1]), ApiKey::new(u64::MAX, [u128::MAX; 2])] {
            assert_eq!(ApiKey::parse(key.reveal()), Some(key.clone()));
            assert_eq!(key.id().len(), ID_DIGITS);
            for at in 0..key.reveal().len() {
                let mut changed = key.reveal().as_bytes().to_vec();
                changed[at] = if changed[at] == b'x' { b'y' } else { b'x' };
                assert_eq!(ApiKey::parse(std::str::from_utf8(&changed).unwrap()), None, "{at}");
            }
        }
        assert_eq!(ApiKey::parse("rdb_é"), None);
        assert!(!format!("{:?}", ApiKey::new(7, [8, 9])).contains(&ApiKey::new(7, [8, 9]).hash()));
    }

    #[test]
    fn derived_keys_depend_on_the_secret_and_the_id() {
        let key = ApiKey::derived(b"secret", 1);
        assert_eq!(ApiKey::derived(b"secret", 1), key);
        assert_ne!(ApiKey::derived(b"other", 1).hash(), key.hash());
        assert_ne!(ApiKey::derived(b"secret", 2).hash(), key.hash());
    }
}
