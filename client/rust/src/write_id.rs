//! The id with which servers recognise the retry of a write.

use crate::Version;
use bytes::Bytes;
use rangedb_host::SystemRandom;
use rangedb_proto::v1;
use rangedb_types::{Random as _, RequestId, planted};
use std::fmt;

/// Identifies a write over all its attempts. [`crate::Client::commit_status`] needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// 128 random bits.
    pub request_id: RequestId,
    /// A version from before the first attempt.
    pub seen: Version,
}

impl WriteId {
    /// Creates the id of a new write.
    #[must_use]
    pub fn new(seen: Version) -> Self {
        Self { request_id: RequestId(SystemRandom.next_id()), seen }
    }

    pub(crate) fn context(&self, repeated: bool) -> v1::RequestContext {
        if planted!("client-retries-without-id") && repeated {
            return v1::RequestContext::default();
        }
        v1::RequestContext {
            request_id: Bytes::copy_from_slice(&self.request_id.to_bytes()),
            seen_version: self.seen.0,
            retry: repeated,
            ..Default::default()
        }
    }
}

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.request_id.fmt(f)
    }
}
