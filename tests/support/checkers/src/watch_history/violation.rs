//! What can be wrong with a history, and where it was found.

use rangedb_client::proto::Change;
use std::fmt;

/// Longer values are cut in the text of a violation.
const SHOWN_BYTES_MAX: usize = 64;

/// The rule that a history violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ViolationKind {
    /// A write that was refused was delivered.
    Refused,
    /// No client made this change.
    NeverWritten,
    /// A put with another value, key or time to live than it was written with.
    WrongValue,
    /// One write was delivered with two versions.
    AppliedTwice,
    /// Two writes of one key have the same version.
    SharedVersion,
    /// A change is missing, though the stream was complete up to its version.
    Missing,
    /// Only a part of the changes of one version was delivered.
    Torn,
    /// A stream delivered a change twice.
    Doubled,
    /// A change at or below the version after which the stream began.
    BeforeStart,
    /// A change of a key, or of a kind, that is not watched.
    Outside,
    /// Versions, or the keys of one version, are not in order.
    OutOfOrder,
    /// The version of a response is lower than that of an earlier one.
    WentBack,
    /// A change at or below the version of an earlier response.
    Late,
    /// A response has a change above its version.
    BeyondVersion,
    /// A response without a version is not continued by the next one.
    NotContinued,
    /// The previous value is not that of the newest earlier change.
    WrongPrevious,
    /// A key expired that had no value, or whose time to live was not over.
    ExpiredEarly,
    /// A key whose time to live was over was not removed.
    NotExpired,
}

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub violation_kind: ViolationKind,
    /// The watch and its stream, if the violation is that of one.
    pub stream: Option<(usize, usize)>,
    /// Empty if the violation is not that of one key.
    pub key: Vec<u8>,
    detail: String,
}

impl Violation {
    pub(super) fn new(violation_kind: ViolationKind, detail: impl Into<String>) -> Self {
        Self { violation_kind, stream: None, key: Vec::new(), detail: detail.into() }
    }

    pub(super) fn of(violation_kind: ViolationKind, change: &Change) -> Self {
        let (key, end) = (change.key.escape_ascii(), change.end.escape_ascii());
        let (kind, version) = (change.kind().as_str_name(), change.version);
        let shown = |value: &[u8]| {
            let end = value.len().min(SHOWN_BYTES_MAX);
            value[..end].escape_ascii().to_string()
        };
        let (value, ttl_ms) = (shown(&change.value), change.ttl_ms);
        let previous = change.previous.as_ref().map(|it| (it.version, shown(&it.value)));
        let detail = format!(
            "{kind} of `{key}` (end `{end}`) at {version}, value `{value}`, {ttl_ms} ms to live, previous {previous:?}"
        );
        Self::new(violation_kind, detail).about(&change.key)
    }

    pub(super) fn about(self, key: &[u8]) -> Self {
        Self { key: key.to_vec(), ..self }
    }

    pub(super) fn add(&mut self, detail: &str) {
        self.detail.push_str(", ");
        self.detail.push_str(detail);
    }

    pub(super) fn at(self, watch: usize, stream: usize) -> Self {
        Self { stream: Some((watch, stream)), ..self }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((watch, stream)) = self.stream {
            write!(f, "watch {watch}, stream {stream}: ")?;
        }
        write!(f, "{:?}: {}", self.violation_kind, self.detail)
    }
}

impl std::error::Error for Violation {}
