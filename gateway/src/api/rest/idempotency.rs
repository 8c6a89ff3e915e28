//! The header `Idempotency-Key`, which makes a write safe to repeat.
//!
//! A key stands for a request id.
//!
//! Browsers and proxies repeat requests by themselves, so a client cannot say whether one is its first attempt, and
//! every attempt is sent as a retry. Its seen version is that of the header `Seen-Version`. Without that header,
//! storage nodes search all versions that are kept. Only a write in a list of `/share` can say that it is a first attempt.

use super::call::Call;
use super::json::version;
use axum::http::HeaderName;
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::RequestContext;
use rangedb_types::{RequestId, Timestamp};
use serde::Deserialize;
use std::time::Duration;
use utoipa::ToSchema;

/// The age of the seen version without the header. Nodes of 0.4.0 search only the versions above it, and all nodes refuse
/// one that is more than ten minutes old.
const SEEN_AGE: Duration = Duration::from_secs(60);
const HEADER: &str = "idempotency-key";
const FIELD: &str = "Idempotency-Key";
/// Where a UUID has its hyphens.
const UUID_HYPHENS: [usize; 4] = [8, 13, 18, 23];

/// The request id in a request, if it has one.
pub fn request_id(call: &Call) -> Result<Option<RequestId>, Failure> {
    let Some(key) = call.header(HeaderName::from_static(HEADER), FIELD)? else { return Ok(None) };
    // The header is a string in quotes in the draft of its standard, and in practice also without them.
    let key = key.trim_matches('"');
    if key.is_empty() {
        return Err(Failure::invalid(FIELD, "the key is empty; send a random UUID"));
    }
    Ok(Some(id_of(key)))
}

/// A UUID or 32 hexadecimal digits are the id itself, which other interfaces can use. Any other text is hashed.
fn id_of(key: &str) -> RequestId {
    let is_uuid = key.len() == 36 && UUID_HYPHENS.iter().all(|at| key.as_bytes()[*at] == b'-');
    let digits = if is_uuid { key.replace('-', "") } else { key.to_owned() };
    digits.parse().unwrap_or_else(|_| {
        let hash = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
        let bytes: &[u8] = hash.as_ref();
        RequestId(u128::from_be_bytes(*bytes.first_chunk().expect("SHA-256 has 32 bytes")))
    })
}

/// The context of a write with this id. `now` is a timestamp that the gateway has already received.
pub fn context(id: RequestId, now: Timestamp) -> RequestContext {
    let age = u64::try_from(SEEN_AGE.as_millis()).unwrap_or(u64::MAX);
    let seen = Timestamp::new(now.physical_ms().saturating_sub(age), 0);
    RequestContext { search_kept_only: true, ..repetition(id, seen.0.max(1)) }
}

/// The context of a write that may have been sent before.
fn repetition(id: RequestId, seen_version: u64) -> RequestContext {
    let request_id = Bytes::copy_from_slice(&id.to_bytes());
    RequestContext { request_id, seen_version, retry: true, ..RequestContext::default() }
}

/// The context of a write with this id, if the client names a version from before its first attempt.
pub fn exact_context(call: &Call, id: RequestId) -> Result<Option<RequestContext>, Failure> {
    const SEEN_FIELD: &str = "Seen-Version";
    let Some(text) = call.header(HeaderName::from_static("seen-version"), SEEN_FIELD)? else {
        return Ok(None);
    };
    let seen_version =
        text.parse::<u64>().ok().filter(|version| *version > 0).ok_or_else(|| {
            Failure::invalid(
                SEEN_FIELD,
                "send the version of an answer from before the first attempt",
            )
        })?;
    Ok(Some(repetition(id, seen_version)))
}

/// Makes a write of a list safe to repeat.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = WriteId)]
pub struct IdJson {
    /// As the header `Idempotency-Key`.
    #[schema(min_length = 1)]
    key: String,
    /// As the header `Seen-Version`.
    #[schema(pattern = "^[0-9]{1,19}$")]
    seen_version: String,
    /// True if the write was not sent before. It is then cheaper, and an error speaks only for this copy of it.
    first_attempt: Option<bool>,
}

impl IdJson {
    pub fn into_context(self) -> Result<RequestContext, Failure> {
        if self.key.is_empty() {
            return Err(Failure::invalid("id", "the key of `id` is empty; send a random UUID"));
        }
        let context = repetition(id_of(&self.key), version("seen_version", &self.seen_version)?);
        Ok(RequestContext { retry: self.first_attempt != Some(true), ..context })
    }
}

/// Refuses the header for a call that it would not make safe to repeat. `message` says what does.
pub fn refuse(call: &Call, message: &'static str) -> Result<(), Failure> {
    if call.headers.contains_key(HEADER) {
        return Err(Failure::invalid(FIELD, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_is_the_id_itself() {
        let id = RequestId(0x8e03_978e_40d5_43e8_bc93_6894_a57f_9324);
        assert_eq!(id_of("8e03978e-40d5-43e8-bc93-6894a57f9324"), id);
        assert_eq!(id_of("8E03978E40D543E8BC936894A57F9324"), id);
    }

    #[test]
    fn any_other_text_is_hashed() {
        let ids = ["a", "b", "8e03978e-40d5-43e8-bc93-6894a57f932g", "é", &"x".repeat(500)];
        for (at, key) in ids.iter().enumerate() {
            assert!(!id_of(key).is_none());
            assert!(ids[..at].iter().all(|other| id_of(other) != id_of(key)), "{key}");
            assert_eq!(id_of(key), id_of(key));
        }
    }

    #[test]
    fn the_first_attempt_is_newer_than_the_seen_version_of_its_retries() {
        let first = Timestamp::new(10_000_000, 3);
        let retried = Timestamp::new(first.physical_ms() + 59_000, 0);
        let context = context(RequestId(7), retried);
        assert!(context.retry && context.seen_version < first.0);
        assert_eq!(context.request_id.len(), 16);
    }
}
