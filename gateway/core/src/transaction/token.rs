//! Transaction tokens: the state of a transaction, signed by a gateway and held by the client.
//!
//! Layout: a format byte, the message, and 32 bytes of HMAC-SHA256 (RFC 2104) over both. The key is the cluster's
//! secret, so a token of another cluster, or a modified one, is refused.

use super::condensed_spans::CondensedSpans;
use super::digest::combine;
use super::reservation::SpanReservation;
use super::retry_token::LostAttempts;
use crate::errors::Failure;
use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message as _;
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1::{TokenKeyRequest, TokenSpan, TransactionToken};
use rangedb_types::{FeatureGate, FeatureLevel, Span, Timestamp, TransactionId};
use ring::hmac;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const FORMAT: u8 = 1;
const SIGNATURE_BYTES: usize = 32;
/// The time for one attempt to fetch the key ahead of its use, and the pause after it.
const KEY_FETCH_TIME: Duration = Duration::from_secs(2);

/// The isolation level of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    ReadCommitted,
    Snapshot,
    Serializable,
}

/// The state of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The start timestamp; an optimistic transaction reads at it.
    pub id: Timestamp,
    pub isolation: Isolation,
    pub timeout: Duration,
    /// The identity that may use the token; empty if the gateway requires none.
    pub owner: String,
    /// Present in pessimistic transactions.
    pub pessimistic: Option<PessimisticState>,
    /// The spans that were reserved for this attempt. Only an optimistic transaction may have a reservation.
    pub reservation: Option<SpanReservation>,
    pub lost: LostAttempts,
}

/// The state of a pessimistic transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PessimisticState {
    /// The primary key; empty until a key is locked.
    pub primary: Bytes,
    /// The version at which the transaction reads; zero until its first read.
    pub snapshot: Timestamp,
    /// Number of calls that locked keys.
    pub calls: u32,
    /// Number of locked keys; repeated ones count again.
    pub keys: u32,
    /// Size of the locked keys and their new values; repeated ones count again.
    pub write_bytes: u64,
    /// Spans that contain all intents of the transaction.
    pub spans: CondensedSpans,
    /// The digest of all Acquires that write. The primary has that of the newest, and refuses writes and Commits with
    /// any other. Zero throughout if the transaction began below feature level 6.
    pub acquired_digest: u64,
}

impl PessimisticState {
    /// The state after Begin.
    pub fn new(levels: &FeatureGate) -> Self {
        Self { acquired_digest: levels.is_active(FeatureLevel::SIXTH).into(), ..Self::default() }
    }

    /// Adds a locked key; the first one is the primary.
    pub fn add(&mut self, key: &Bytes) {
        if self.primary.is_empty() {
            self.primary = key.clone();
        }
        self.spans.add(key);
    }
}

impl Token {
    /// The id of the Commit that has this digest. Commits with tokens that cover other locks have other ids.
    pub fn commit_id(&self, digest: u64) -> TransactionId {
        let state = self.pessimistic.as_ref().filter(|state| state.acquired_digest != 0);
        let writes_digest = state.map_or(digest, |state| {
            let bounds = state.spans.as_slice().iter().flat_map(|it| [&it.start[..], &it.end[..]]);
            combine(&[digest, state.acquired_digest], bounds.chain([&state.primary[..]]))
        });
        TransactionId { start_ts: self.id, writes_digest }
    }

    /// True if the transaction has exceeded its timeout at this time of the oracle.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        now.since(self.id) > self.timeout
    }

    /// The version at which the transaction reads; zero: the latest, or no snapshot yet.
    pub fn read_version(&self) -> Timestamp {
        match (self.isolation, &self.pessimistic) {
            (Isolation::ReadCommitted, _) => Timestamp::ZERO,
            (Isolation::Snapshot | Isolation::Serializable, None) => self.id,
            (Isolation::Snapshot | Isolation::Serializable, Some(state)) => state.snapshot,
        }
    }
}

/// Signs and verifies tokens.
pub struct TokenSigner {
    placement: Arc<PlacementClient>,
    key: RwLock<Option<hmac::Key>>,
}

impl TokenSigner {
    pub const fn new(placement: Arc<PlacementClient>) -> Self {
        Self { placement, key: RwLock::new(None) }
    }

    pub async fn sign(&self, token: &Token, deadline: Instant) -> Result<Bytes, Failure> {
        Ok(signed(&self.key(deadline).await?, token))
    }

    /// Verifies and decodes a token. Fails with `Invalid` if the token does not belong to this cluster and `owner`.
    pub async fn read(
        &self,
        token: &[u8],
        owner: &str,
        deadline: Instant,
    ) -> Result<Token, Failure> {
        let token = verified(&self.key(deadline).await?, token);
        token.filter(|token| token.owner == owner).ok_or_else(|| {
            let message =
                "the token belongs to another caller or cluster, or was modified; call Begin";
            Failure::invalid("token", message)
        })
    }

    /// Caches the key, so that reads with cursors continue while placement is down.
    pub async fn fetch_key(self: Arc<Self>) {
        while self.key(Instant::now() + KEY_FETCH_TIME).await.is_err() {
            tokio::time::sleep(KEY_FETCH_TIME).await;
        }
    }

    /// The cluster's signing key. It never changes, so it is cached after the first fetch from placement.
    pub async fn key(&self, deadline: Instant) -> Result<hmac::Key, Failure> {
        if let Some(key) = self.key.read().as_ref() {
            return Ok(key.clone());
        }
        let call = |mut rpc: rangedb_placement_client::PlacementRpc| async move {
            rpc.token_key(TokenKeyRequest {}).await
        };
        let answer = self.placement.call(call, deadline).await;
        let secret =
            answer.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?.key;
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
        *self.key.write() = Some(key.clone());
        Ok(key)
    }
}

/// Verifies and decodes a token, and then encodes and signs it again. For fuzzing and property tests.
pub fn sign_token_again(secret: &[u8], token: &[u8]) -> Option<Bytes> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    verified(&key, token).map(|token| signed(&key, &token))
}

fn signed(key: &hmac::Key, token: &Token) -> Bytes {
    let state = token.pessimistic.clone().unwrap_or_default();
    let reservation = token.reservation.as_ref();
    let spans = reservation.map_or(&state.spans, |it| &it.spans).as_slice().iter().cloned();
    let message = TransactionToken {
        id: token.id.0,
        isolation: match token.isolation {
            Isolation::ReadCommitted => 1,
            Isolation::Snapshot => 2,
            Isolation::Serializable => 3,
        },
        timeout_ms: u64::try_from(token.timeout.as_millis()).unwrap_or(u64::MAX),
        pessimistic: token.pessimistic.is_some(),
        primary: state.primary,
        snapshot_version: state.snapshot.0,
        calls: state.calls,
        keys: state.keys,
        write_bytes: state.write_bytes,
        commit_takes_writes: token.pessimistic.is_some(),
        acquired_digest: state.acquired_digest,
        spans: spans.map(|Span { start, end }| TokenSpan { start, end }).collect(),
        owner: token.owner.clone(),
        reservation: reservation.map_or(0, |it| it.id.0),
        first_id: token.lost.first_id.0,
        losses: token.lost.count,
    };
    let mut bytes = vec![FORMAT];
    bytes.extend(message.encode_to_vec());
    let signature = hmac::sign(key, &bytes);
    bytes.extend_from_slice(signature.as_ref());
    bytes.into()
}

fn verified(key: &hmac::Key, token: &[u8]) -> Option<Token> {
    let (signed, signature) = token.split_at_checked(token.len().checked_sub(SIGNATURE_BYTES)?)?;
    hmac::verify(key, signed, signature).ok()?;
    let message = TransactionToken::decode(signed.strip_prefix(&[FORMAT])?).ok()?;
    let spans = message.spans.into_iter().map(|it| Span { start: it.start, end: it.end }).collect();
    let state = PessimisticState {
        primary: message.primary,
        snapshot: Timestamp(message.snapshot_version),
        calls: message.calls,
        keys: message.keys,
        write_bytes: message.write_bytes,
        acquired_digest: message.acquired_digest,
        spans: CondensedSpans::new(spans),
    };
    Some(Token {
        id: Timestamp(message.id),
        isolation: match message.isolation {
            1 => Isolation::ReadCommitted,
            2 => Isolation::Snapshot,
            3 => Isolation::Serializable,
            _ => return None,
        },
        timeout: Duration::from_millis(message.timeout_ms),
        owner: message.owner,
        reservation: (message.reservation != 0).then(|| SpanReservation {
            id: Timestamp(message.reservation),
            spans: state.spans.clone(),
        }),
        pessimistic: message.pessimistic.then_some(state),
        lost: LostAttempts { first_id: Timestamp(message.first_id), count: message.losses },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_verified_and_modified_ones_refused() {
        let key = |byte| hmac::Key::new(hmac::HMAC_SHA256, &[byte; 32]);
        let token = Token {
            lost: LostAttempts { first_id: Timestamp(3), count: 2 },
            id: Timestamp(12_345),
            isolation: Isolation::Serializable,
            timeout: Duration::from_secs(60),
            owner: format!("user:{}", "u".repeat(64)),
            pessimistic: None,
            reservation: None,
        };
        assert_eq!(verified(&key(1), &signed(&key(1), &token)), Some(token.clone()));
        let mut spans = CondensedSpans::default();
        (0..40_u8).for_each(|number| spans.add(&[number * 5; 300]));
        let reservation = Some(SpanReservation { id: Timestamp(12_344), spans: spans.clone() });
        let reserved = Token { reservation, ..token.clone() };
        assert_eq!(verified(&key(1), &signed(&key(1), &reserved)), Some(reserved));
        let primary = Bytes::from(vec![7; crate::transaction::pessimistic::PRIMARY_BYTES_MAX]);
        let state = PessimisticState {
            primary,
            snapshot: Timestamp(12_346),
            calls: u32::MAX,
            keys: u32::MAX,
            write_bytes: 64 << 20,
            acquired_digest: u64::MAX,
            spans,
        };
        let token = Token { pessimistic: Some(state), ..token };
        let bytes = signed(&key(1), &token);
        assert!(bytes.len() <= 4096, "{} bytes", bytes.len());
        assert_eq!(verified(&key(1), &bytes), Some(token));
        assert_eq!(verified(&key(2), &bytes), None, "another cluster");
        for at in (0..bytes.len()).step_by(97) {
            let mut altered = bytes.to_vec();
            altered[at] ^= 1;
            assert_eq!(verified(&key(1), &altered), None);
        }
        for length in (0..bytes.len()).step_by(97) {
            assert_eq!(verified(&key(1), &bytes[..length]), None);
        }
    }
}
