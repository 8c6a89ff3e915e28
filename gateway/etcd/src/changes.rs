//! The changes of native keys, as [`crate::Backend::follow`] delivers them.

use crate::backend::Record;
use crate::error::Error;
use crate::keys::KeySpan;
use bytes::Bytes;
use futures::stream::BoxStream;
use rangedb_service::calls::CallReservation;
use rangedb_types::Timestamp;
use tokio::sync::watch;

/// Which changes are followed.
#[derive(Debug)]
pub struct Follow {
    /// Not empty.
    pub span: KeySpan,
    /// Changes above this version, which is not above a timestamp of the oracle.
    pub after: Timestamp,
    pub previous_values: bool,
    /// A batch that reaches this version comes soon, also without changes. It is not above a timestamp of the oracle.
    pub wanted: watch::Receiver<Timestamp>,
}

/// What has happened to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Put(Bytes),
    Delete,
    /// No call of this crate does that, such as deleting a span.
    Foreign,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: Bytes,
    pub version: Timestamp,
    pub kind: ChangeKind,
    /// If previous values were asked for, and the key existed.
    pub previous: Option<Record>,
}

/// All changes between the batch before and `reached`, in the order of versions and keys. There may be none.
#[derive(Debug, Default)]
pub struct ChangeBatch {
    pub changes: Vec<Change>,
    pub reached: Timestamp,
    pub memory: CallReservation,
}

/// Never ends, and waits for ranges that are unavailable. Its usual error is `VersionTooOld`.
pub type ChangeStream = BoxStream<'static, Result<ChangeBatch, Error>>;
