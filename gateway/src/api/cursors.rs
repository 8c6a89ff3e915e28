//! Encrypts the cursors of queries and lists, which applications put into links. Feature level 6.
//!
//! A sealed cursor is base64url of a format byte, a salt, and the padded position under AES-256-GCM. Each cursor has a key
//! of its own, derived from the cluster's secret and the salt, so no nonce is repeated however long that secret lasts.
//! The salt is a keyed hash of the position, so a page always has the same link.
//!
//! Invariant: from level 6 on, only sealed cursors are accepted. With positions of its own choice, a visitor could find
//! the sorted values of a row by bisection.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::transaction::TokenSigner;
use rangedb_types::{FeatureGate, FeatureLevel};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// No plain cursor begins with it.
const FORMAT: u8 = 0xc0;
const SALT_BYTES: usize = 16;
/// The position is padded to a multiple of this, so that the length of a cursor does not tell that of a short value.
const BLOCK_BYTES: usize = 128;
/// The padding is this byte, and then zeros.
const PADDING: u8 = 0x80;

/// Converts between the plain cursors of readers, which are base64url, and those of callers.
#[derive(Clone)]
pub struct Cursors {
    pub tokens: Arc<TokenSigner>,
    pub levels: FeatureGate,
    /// The time for fetching the secret from placement, which happens once.
    pub timeout: Duration,
    /// A sealed cursor opens only with the same bytes. They identify a list; the position of a query has its own checksum.
    pub scope: Vec<u8>,
}

impl Cursors {
    pub async fn seal(&self, plain: String) -> Result<String, Failure> {
        // Older gateways could not continue it.
        if !self.levels.is_active(FeatureLevel::SIXTH) {
            return Ok(plain);
        }
        let position = URL_SAFE_NO_PAD.decode(plain).expect("readers give base64url");
        Ok(URL_SAFE_NO_PAD.encode(sealed(&self.secret().await?, position)))
    }

    pub async fn open(&self, cursor: &str) -> Result<String, Failure> {
        let position = match URL_SAFE_NO_PAD.decode(cursor).unwrap_or_default().split_first() {
            Some((&FORMAT, rest)) => opened(&self.secret().await?, rest),
            _ if !self.levels.is_active(FeatureLevel::SIXTH) => return Ok(cursor.to_owned()),
            _ => None,
        };
        position.map(|it| URL_SAFE_NO_PAD.encode(it)).ok_or_else(|| {
            let message = "the cursor is damaged or belongs to another query, list, cluster or release; pass it unchanged with the parameters of its first page, or begin with the first page";
            Failure::invalid("cursor", message)
        })
    }

    async fn secret(&self) -> Result<hmac::Key, Failure> {
        let secret = self.tokens.key(Instant::now() + self.timeout).await?;
        let scoped = derived(&secret, "cursor scope", &self.scope);
        Ok(hmac::Key::new(hmac::HMAC_SHA256, scoped.as_ref()))
    }
}

/// The labels keep these hashes apart from each other, and from the signatures of transaction tokens.
fn derived(secret: &hmac::Key, label: &str, input: &[u8]) -> hmac::Tag {
    hmac::sign(secret, &[label.as_bytes(), input].concat())
}

fn cipher(secret: &hmac::Key, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&AES_256_GCM, derived(secret, "cursor key", salt).as_ref());
    let key = key.expect("a hash has the size of a key");
    (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN]))
}

fn sealed(secret: &hmac::Key, mut position: Vec<u8>) -> Vec<u8> {
    position.push(PADDING);
    position.resize(position.len().next_multiple_of(BLOCK_BYTES), 0);
    let hash = derived(secret, "cursor salt", &position);
    let salt = &hash.as_ref()[..SALT_BYTES];
    let (key, nonce) = cipher(secret, salt);
    key.seal_in_place_append_tag(nonce, Aad::empty(), &mut position).expect("a cursor is short");
    [&[FORMAT][..], salt, &position].concat()
}

/// `cursor` lacks its format byte.
fn opened(secret: &hmac::Key, cursor: &[u8]) -> Option<Vec<u8>> {
    let (salt, encrypted) = cursor.split_at_checked(SALT_BYTES)?;
    let ((key, nonce), mut buffer) = (cipher(secret, salt), encrypted.to_vec());
    let padded = key.open_in_place(nonce, Aad::empty(), &mut buffer).ok()?;
    Some(padded[..padded.iter().rposition(|byte| *byte == PADDING)?].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_cursor_of_the_own_cluster_opens() {
        let [own, other] = [b"a", b"b"].map(|it| hmac::Key::new(hmac::HMAC_SHA256, it));
        for position in [vec![], vec![PADDING, 0], vec![0; BLOCK_BYTES - 1], vec![7; BLOCK_BYTES]] {
            let cursor = sealed(&own, position.clone()).split_off(1);
            assert_eq!((opened(&own, &cursor), opened(&other, &cursor)), (Some(position), None));
            for at in 0..cursor.len() {
                let mut changed = cursor.clone();
                changed[at] ^= 1;
                assert_eq!(opened(&own, &changed).or(opened(&own, &cursor[..at])), None);
            }
        }
    }
}
