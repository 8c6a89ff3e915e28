//! Where request execution gets timestamps from.

use super::error::RequestError;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rangedb_placement_client::{PlacementError, TimestampClient};
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::time::Instant;

/// A request with less time left than this gets `NotReady` if no timestamp arrives: so short a wait does not show that
/// placement is unavailable.
const TIMESTAMP_TIME_MIN: Duration = Duration::from_millis(10);

/// The timestamp oracle, as request execution sees it.
pub trait TimestampSource: Send + Sync {
    /// A timestamp that the oracle allocated after this call began.
    fn get(&self, deadline: Instant) -> BoxFuture<'_, Result<Timestamp, RequestError>> {
        self.request(false, deadline)
    }

    /// As [`Self::get`], but returns an aligned timestamp if `is_aligned`: see [`TimestampClient::request`].
    fn request(
        &self,
        is_aligned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Timestamp, RequestError>>;

    /// The largest timestamp that this process has received.
    fn latest_seen(&self) -> Timestamp;

    /// Resolves when the oracle cannot be reached: see [`TimestampClient::disconnected`].
    fn disconnected(&self) -> BoxFuture<'_, ()>;
}

impl TimestampSource for TimestampClient {
    fn request(
        &self,
        is_aligned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Timestamp, RequestError>> {
        async move {
            let had_time = deadline > Instant::now() + TIMESTAMP_TIME_MIN;
            TimestampClient::request(self, is_aligned, deadline).await.map_err(
                |error| match error {
                    PlacementError::Overloaded => {
                        RequestError::Overloaded("too many requests wait for a timestamp")
                    }
                    _ if !had_time => RequestError::NotReady(
                        "the deadline passed before the request could get a timestamp",
                    ),
                    error => RequestError::NoTimestamp(error.to_string()),
                },
            )
        }
        .boxed()
    }

    fn latest_seen(&self) -> Timestamp {
        TimestampClient::latest_seen(self)
    }

    fn disconnected(&self) -> BoxFuture<'_, ()> {
        TimestampClient::disconnected(self).boxed()
    }
}
