//! Deletions of many keys. An empty bound or prefix is usually a variable that was not set, so it is refused, and each
//! open end has a method of its own.

use crate::attempts::TimeShare;
use crate::client::{key_value, timed};
use crate::error::classify_status;
use crate::{Client, Error, Version, limits};
use bytes::Bytes;
use rangedb_proto::v1::DeleteRangeRequest;
use rangedb_types::Span;
use rangedb_types::key::prefix_end;

impl Client {
    /// Deletes all keys from `start` (inclusive) to `end` (exclusive), atomically and at one version.
    ///
    /// # Errors
    /// `Invalid` if a bound is empty: use [`Self::delete_from`] or [`Self::delete_all`]. See
    /// [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn delete_range(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
    ) -> Result<Version, Error> {
        self.delete_span(not_empty("start", start.into())?, not_empty("end", end.into())?).await
    }

    /// Deletes all keys with this prefix.
    ///
    /// # Errors
    /// As for [`Self::delete_range`].
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<Version, Error> {
        let prefix = not_empty("prefix", prefix.into())?;
        let end = prefix_end(&prefix).into();
        self.delete_span(prefix, end).await
    }

    /// Deletes `start` and all keys after it.
    ///
    /// # Errors
    /// As for [`Self::delete_range`].
    pub async fn delete_from(&self, start: impl Into<Bytes>) -> Result<Version, Error> {
        self.delete_span(not_empty("start", start.into())?, Bytes::new()).await
    }

    /// Deletes every key of the database.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn delete_all(&self) -> Result<Version, Error> {
        self.delete_span(Bytes::new(), Bytes::new()).await
    }

    /// An empty bound is an open end.
    async fn delete_span(&self, start: Bytes, end: Bytes) -> Result<Version, Error> {
        limits::bounds(&start, &end)?;
        self.check_outside_writes([Span { start: start.clone(), end: end.clone() }])?;
        let (from_first_key, to_last_key) = (start.is_empty(), end.is_empty());
        let request = DeleteRangeRequest { start, end, context: None, from_first_key, to_last_key };
        let attempts = self.write_attempts(&request.start, TimeShare::Steps).await?;
        let write = attempts.write();
        let written = self.repeat(attempts, |gateway, time, is_repeated| {
            let context = write.map(|write| write.context(is_repeated));
            let call = timed(DeleteRangeRequest { context, ..request.clone() }, time);
            let mut rpc = key_value(gateway);
            async move { rpc.delete_range(call).await.map_err(classify_status) }
        });
        let deleted = written.await.map_err(|end| end.error)?.into_inner();
        Ok(self.record_outcome(deleted.version))
    }
}

fn not_empty(field: &str, bound: Bytes) -> Result<Bytes, Error> {
    if bound.is_empty() {
        let message =
            format!("the {field} is empty; if that is meant, call `delete_from` or `delete_all`");
        return Err(Error::Invalid { field: field.to_owned(), message });
    }
    Ok(bound)
}
