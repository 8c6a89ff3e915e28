//! Entries that a replica cannot apply: unknown ones, damaged ones, and those that would break an invariant.
//!
//! Such a replica stops before the entry. Its data stays at the last applied index. It keeps its log, acknowledges
//! new entries and votes, so that the range keeps its majority, but it neither leads nor campaigns. After a restart
//! with a release that can apply the entry, it continues from there. See `docs/internals/feature-levels.md`.

use super::command::DamagedEntry;
use bytes::Bytes;
use rangedb_types::{FeatureLevel, RangeId, SupportedLevels, UnsupportedLevel};

/// Why a replica stopped applying.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    #[error("log entry {index} cannot be applied: {source}")]
    Level { index: u64, source: UnsupportedLevel },
    #[error(transparent)]
    Damaged(#[from] DamagedEntry),
    #[error("log entry {index} splits the range, which needs a damaged file of this node")]
    DamagedFile { index: u64 },
    #[error("its next entry merges range {right}, whose replica on this node has stopped")]
    Neighbour { right: RangeId },
    #[error(
        "log entry {index} would break an invariant: {rule}; keep the data folder, and report this as a bug"
    )]
    Invariant { index: u64, rule: &'static str },
}

impl Halt {
    /// Checks an invariant of replicated or stored state, and halts only the replica if it is broken. A panic would end
    /// every node of the range, at every start.
    pub const fn unless(holds: bool, index: u64, rule: &'static str) -> Result<(), Self> {
        if holds { Ok(()) } else { Err(Self::Invariant { index, rule }) }
    }
}

/// Separates the feature level from the rest of a command, or of the context of a replica change. The level is
/// checked before the rest is decoded.
pub(super) fn split_feature_level(
    index: u64,
    data: &Bytes,
    supported: SupportedLevels,
) -> Result<(FeatureLevel, Bytes), Halt> {
    let Some(level) = data.first().copied().filter(|level| *level > 0).map(FeatureLevel) else {
        return Err(DamagedEntry { index, detail: "it has no feature level".to_owned() }.into());
    };
    supported.check(level).map_err(|source| Halt::Level { index, source })?;
    Ok((level, data.slice(1..)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_without_a_supported_level_is_refused() {
        let split = |data: &'static [u8]| {
            split_feature_level(7, &Bytes::from_static(data), SupportedLevels::THIS_RELEASE)
        };
        assert_eq!(split(b"\x01ab"), Ok((FeatureLevel::FIRST, Bytes::from_static(b"ab"))));
        assert_eq!(split(b"\x02ab"), Ok((FeatureLevel::SECOND, Bytes::from_static(b"ab"))));
        assert!(matches!(split(b""), Err(Halt::Damaged(_))));
        assert!(matches!(split(b"\x00ab"), Err(Halt::Damaged(_))));
        let text = split(b"\x63ab").unwrap_err().to_string();
        assert!(text.contains("log entry 7") && text.contains("level 99 is needed"), "{text}");
    }
}
