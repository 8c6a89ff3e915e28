//! What the next attempt of a client's transaction inherits from the lost ones (`docs/internals/contention.md`).
//!
//! A conflict gives the client a retry token, and the next Begin takes it back. So the client counts nothing, and any
//! gateway can continue.

use super::reservation::{MayWrite, ReservationPlan, SMALL_LOSSES_MIN};
use crate::errors::Failure;
use bytes::Bytes;
use prost::Message as _;
use rangedb_proto::error::RETRY_TOKEN_BYTES_MAX;
use rangedb_proto::internal::v1::{self as wire, TokenSpan};
use rangedb_service::Budget;
use rangedb_types::{Span, Timestamp};
use std::time::Duration;

/// The size of a token without spans, at most.
const NUMBERS_BYTES: usize = 17;

/// The attempts of a transaction that have ended in a conflict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LostAttempts {
    /// The id of the first one, which is the age of the transaction. Zero if it is not known.
    pub first_id: Timestamp,
    pub count: u32,
}

impl LostAttempts {
    /// The same with the attempt `id`. The lost attempts of this call have taken `cost`. If that is much, they
    /// count as enough for a reservation.
    pub(super) fn and(self, id: Timestamp, cost: Duration, budget: Budget) -> Self {
        let first_id = if self.first_id.is_zero() { id } else { self.first_id };
        let least = if cost >= budget.patience() { SMALL_LOSSES_MIN } else { 0 };
        Self { first_id, count: self.count.saturating_add(1).max(least) }
    }
}

/// The default is that of a first attempt.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RetryToken {
    pub lost: LostAttempts,
    /// What the last attempt has read and written, once the next one should reserve it.
    pub spans: Vec<Span<Bytes>>,
}

impl RetryToken {
    /// `spans` returns what the last attempt has read and written.
    pub(super) fn new(
        lost: LostAttempts,
        spans: impl FnOnce() -> Vec<Span<Bytes>>,
        may_write: MayWrite<'_>,
    ) -> Self {
        let plan = ReservationPlan::after(lost.count, spans, may_write);
        let spans = plan.map(|it| it.condensed(RETRY_TOKEN_BYTES_MAX - NUMBERS_BYTES, may_write));
        Self { lost, spans: spans.unwrap_or_default() }
    }

    pub(super) fn encode(self) -> Bytes {
        let spans = self.spans.into_iter().map(|Span { start, end }| TokenSpan { start, end });
        let LostAttempts { first_id, count: losses } = self.lost;
        wire::RetryToken { first_id: first_id.0, losses, spans: spans.collect() }
            .encode_to_vec()
            .into()
    }

    /// An empty token is that of a first attempt.
    pub fn decode(token: Bytes) -> Result<Self, Failure> {
        let message = Some(token).filter(|it| it.len() <= RETRY_TOKEN_BYTES_MAX);
        let Some(Ok(wire::RetryToken { first_id, losses, spans })) =
            message.map(wire::RetryToken::decode)
        else {
            return Err(Failure::invalid(
                "retry_token",
                "pass the retry token of a conflict unchanged",
            ));
        };
        let spans = spans.into_iter().map(|TokenSpan { start, end }| Span { start, end }).collect();
        Ok(Self { lost: LostAttempts { first_id: Timestamp(first_id), count: losses }, spans })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(count: u32, keys: &[String]) -> RetryToken {
        let lost = LostAttempts { first_id: Timestamp::MAX, count };
        let spans = || keys.iter().map(|key| Span::of_key(key.as_bytes()).into()).collect();
        let token =
            RetryToken::decode(RetryToken::new(lost, spans, &|_, _| true).encode()).unwrap();
        assert_eq!(token.lost, lost);
        token
    }

    #[test]
    fn a_token_fits_into_an_error_and_covers_all_keys_once_they_are_to_be_reserved() {
        for (count, length) in [(2, 8), (16, 30), (5_000, 8), (3, 64), (40, 65), (500, 4_000)] {
            let keys: Vec<_> = (0..count).map(|at| format!("{:x<length$}", at * 7)).collect();
            assert_eq!(after(1, &keys).spans, []);
            let spans = after(u32::MAX, &keys).spans;
            let is_covered = |key: &String| spans.iter().any(|span| span.contains(key.as_bytes()));
            assert!(keys.iter().all(is_covered), "{count} keys of {length} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_keeps_its_age_and_reserves_early_if_its_attempts_are_slow() {
        let (second, quick) = (Duration::from_secs(1), Duration::ZERO);
        let budget = Budget::from(tokio::time::Instant::now() + 4 * second);
        let once = LostAttempts::default().and(Timestamp(7), quick, budget);
        let lost = once.and(Timestamp(9), quick, budget);
        assert_eq!(lost, LostAttempts { first_id: Timestamp(7), count: 2 });
        assert_eq!(once.and(Timestamp(9), second, budget).count, SMALL_LOSSES_MIN);
    }

    #[test]
    fn other_bytes_are_no_token() {
        assert_eq!(RetryToken::decode(Bytes::new()), Ok(RetryToken::default()));
        for token in [vec![0xff; 3], [8, 1].repeat(RETRY_TOKEN_BYTES_MAX)] {
            let refusal = RetryToken::decode(token.into());
            assert!(matches!(refusal, Err(Failure::Invalid { field: "retry_token", .. })));
        }
    }
}
