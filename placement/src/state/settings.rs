//! The runtime settings of a cluster: names, defaults, allowed values.
//!
//! Sizes and durations are parsed only here, independently of the rest of the workspace: when the log is replayed, the
//! same values must be accepted and refused as before. The server rewrites other spellings before it proposes them.

use rangedb_types::FeatureLevel;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The number of replicas of each range.
pub const REPLICATION_FACTOR: &str = "replication_factor";
/// How long a node may send no heartbeat before its replicas are rebuilt on other nodes.
pub const NODE_DEAD_AFTER: &str = "node_dead_after";
/// Ranges above this size are split.
pub const RANGE_SPLIT_SIZE: &str = "range_split_size";
/// Neighbouring ranges below this size are merged.
pub const RANGE_MERGE_SIZE: &str = "range_merge_size";
/// The size of the pieces in which a large range moves.
pub const RANGE_PIECE_SIZE: &str = "range_piece_size";

/// Ranges with more requests per second are split.
pub const RANGE_SPLIT_REQUESTS: &str = "range_split_requests_per_second";
/// Ranges with more bytes written per second are split.
pub const RANGE_SPLIT_BYTES: &str = "range_split_bytes_per_second";
/// Maximum number of new replicas that one node sends or receives at the same time.
pub const REPLICA_MOVES: &str = "replica_moves_per_node";

/// How long a range must be idle before it moves to the cold tier; zero: never.
pub const COLD_AFTER: &str = "cold_after";

/// The region that is preferred for leaders; empty: none.
pub const LEADER_REGION: &str = "leader_region";

/// Whether reads and timestamps rest on leases alone.
pub const LEASE_READS: &str = "lease_reads";

/// How long versions are kept after they were replaced.
pub const GC_RETENTION: &str = "gc_retention";
/// The longest duration of a transaction.
pub const TRANSACTION_LIFETIME: &str = "transaction_lifetime_max";

/// The value that leaves a threshold to the planner.
pub const AUTO: &str = "auto";
/// The settings that may be [`AUTO`], and what that stands for where ranges stay small.
const AUTOMATIC: &[(&str, &str)] = &[
    (RANGE_MERGE_SIZE, "64MiB"),
    (RANGE_SPLIT_BYTES, "16MiB"),
    (RANGE_SPLIT_REQUESTS, "25000"),
    (RANGE_SPLIT_SIZE, "256MiB"),
];

enum Kind {
    Integer { min: u64, max: u64 },
    Period { min: Duration, max: Duration },
    Bytes { min: u64, max: u64 },
    Text,
    Switch,
}

struct Setting {
    name: &'static str,
    default: &'static str,
    kind: Kind,
    description: &'static str,
}

const SETTINGS: &[Setting] = &[
    Setting {
        name: COLD_AFTER,
        default: "0s",
        // A range with a new leader reports no load for ten seconds.
        kind: Kind::Period { min: Duration::from_secs(30), max: Duration::from_secs(365 * 86_400) },
        description: "how long a range must be idle before it moves to cold nodes; 0s (never), or 30s to 365d",
    },
    Setting {
        name: GC_RETENTION,
        default: "10m",
        kind: Kind::Period { min: Duration::from_secs(10), max: Duration::from_secs(30 * 86_400) },
        description: "how long versions are kept after they were replaced or deleted; 10s to 720h",
    },
    Setting {
        name: LEADER_REGION,
        default: "",
        kind: Kind::Text,
        description: "the region that leads placement and all ranges while it can; that of a storage node, or '' (none)",
    },
    Setting {
        name: LEASE_READS,
        default: "false",
        kind: Kind::Switch,
        description: "leaders serve reads and timestamps without asking a majority, which is stale if a clock misses a pause; true or false",
    },
    Setting {
        name: NODE_DEAD_AFTER,
        default: "5m",
        kind: Kind::Period { min: Duration::from_secs(1), max: Duration::from_secs(86_400) },
        description: "how long a node may send no heartbeat before its replicas are rebuilt on other nodes; 1s to 24h",
    },
    Setting {
        name: RANGE_MERGE_SIZE,
        default: AUTO,
        kind: Kind::Bytes { min: 0, max: 8 << 30 },
        description: "neighbouring ranges below this size are merged; auto (any size on the same nodes), or 0B (never) to 8GiB, at most half of range_split_size",
    },
    Setting {
        name: RANGE_PIECE_SIZE,
        default: "256MiB",
        kind: Kind::Bytes { min: 1 << 10, max: 4 << 30 },
        description: "a large range is cut into pieces of this size while it moves to another node; 1KiB to 4GiB",
    },
    Setting {
        name: RANGE_SPLIT_BYTES,
        default: AUTO,
        kind: Kind::Bytes { min: 0, max: 16 << 30 },
        description: "ranges with more bytes written a second are split if that helps to spread the load; auto (when nodes are busy), or 0B (never) to 16GiB",
    },
    Setting {
        name: RANGE_SPLIT_REQUESTS,
        default: AUTO,
        kind: Kind::Integer { min: 0, max: 10_000_000 },
        description: "ranges with more requests a second are split if that helps to spread the load; auto (when nodes are busy), or 0 (never) to 10000000",
    },
    Setting {
        name: RANGE_SPLIT_SIZE,
        default: AUTO,
        kind: Kind::Bytes { min: 1 << 20, max: 16 << 30 },
        description: "ranges above this size are split; auto (256 times range_piece_size), or 1MiB to 16GiB",
    },
    Setting {
        name: REPLICA_MOVES,
        default: "4",
        kind: Kind::Integer { min: 1, max: 64 },
        description: "how many new replicas one node may send or receive at the same time; 1 to 64",
    },
    Setting {
        name: REPLICATION_FACTOR,
        default: "3",
        kind: Kind::Integer { min: 1, max: 9 },
        description: "how many replicas each range has; 1 to 9, preferably odd",
    },
    Setting {
        name: TRANSACTION_LIFETIME,
        default: "10m",
        kind: Kind::Period { min: Duration::from_secs(10), max: Duration::from_secs(86_400) },
        description: "how long a transaction may take; versions are kept at least as long; 10s to 24h",
    },
];

/// Settings that need a feature level above the first. They keep their defaults until that level is active.
const LEVEL_GATED: &[(&str, FeatureLevel)] = &[
    (COLD_AFTER, FeatureLevel::SECOND),
    (LEADER_REGION, FeatureLevel::THIRD),
    (LEASE_READS, FeatureLevel::SIXTH),
    (RANGE_PIECE_SIZE, FeatureLevel::SIXTH),
];

/// Checks whether a setting may be changed while this feature level is active.
pub(super) fn check_level(name: &str, active: FeatureLevel) -> Result<(), FeatureLevel> {
    match LEVEL_GATED.iter().find(|(newer, _)| *newer == name) {
        Some((_, needed)) if *needed > active => Err(*needed),
        _ => Ok(()),
    }
}

/// A setting as it is shown to administrators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingView {
    pub name: String,
    pub value: String,
    /// The metadata revision of its last change; 0 while it has its default.
    pub version: u64,
    pub default_value: String,
    pub description: String,
    /// A warning if the value is allowed but not recommended; otherwise empty.
    pub warning: String,
}

/// The names of all settings, ordered.
pub fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.name)
}

fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

/// The default of a setting.
pub fn default_of(name: &str) -> Option<&'static str> {
    find(name).map(|setting| setting.default)
}

/// The value itself, or what [`AUTO`] stands for where ranges stay small.
pub(super) fn resolved<'a>(name: &str, value: &'a str) -> &'a str {
    let automatic = AUTOMATIC.iter().find(|(known, _)| *known == name && value == AUTO);
    automatic.map_or(value, |(_, value)| value)
}

/// True if the setting is a size.
pub fn is_size(name: &str) -> bool {
    find(name).is_some_and(|setting| matches!(setting.kind, Kind::Bytes { .. }))
}

/// True if the setting is a duration.
pub fn is_period(name: &str) -> bool {
    find(name).is_some_and(|setting| matches!(setting.kind, Kind::Period { .. }))
}

/// Why the value is not allowed; `None` if it is. The setting must exist.
pub(super) fn validation_error(name: &str, value: &str) -> Option<String> {
    let setting = find(name)?;
    let allowed = match setting.kind {
        Kind::Integer { min, max } => {
            parse_integer(value).map(|number| (min..=max).contains(&number))
        }
        Kind::Period { min, max } => {
            let is_never = |period: Duration| name == COLD_AFTER && period.is_zero();
            parse_period(value).map(|period| (min..=max).contains(&period) || is_never(period))
        }
        Kind::Bytes { min, max } => parse_bytes(value).map(|bytes| (min..=max).contains(&bytes)),
        Kind::Text => Some(true),
        Kind::Switch => value.parse::<bool>().ok().map(|_| true),
    };
    match (allowed, &setting.kind) {
        (Some(true), _) | (_, Kind::Text) => None,
        (Some(false), _) => Some(format!("out of bounds ({})", setting.description)),
        (None, Kind::Switch) => Some("expected true or false".to_owned()),
        (None, Kind::Integer { .. }) => Some("expected a whole number".to_owned()),
        (None, Kind::Period { .. }) => Some("expected a duration such as 90s, 5m or 1h".to_owned()),
        (None, Kind::Bytes { .. }) => Some("expected a size such as 64MiB or 1GiB".to_owned()),
    }
}

/// The warning for an allowed value that is not recommended; otherwise empty.
fn warning(name: &str, value: &str) -> String {
    if name == REPLICATION_FACTOR
        && let Some(factor) = parse_integer(value)
    {
        if factor == 1 {
            return "one replica: if its node is lost, the data is lost".to_owned();
        }
        if factor.is_multiple_of(2) {
            return format!(
                "an even number of replicas survives no more failures than {}, and costs one replica more",
                factor - 1
            );
        }
    }
    String::new()
}

/// The view of a setting. `stored` is its changed value, with the revision of the change.
pub(super) fn view(name: &str, stored: Option<(&str, u64)>) -> Option<SettingView> {
    let setting = find(name)?;
    let (value, version) = stored.unwrap_or((setting.default, 0));
    Some(SettingView {
        name: name.to_owned(),
        value: value.to_owned(),
        version,
        default_value: setting.default.to_owned(),
        description: setting.description.to_owned(),
        warning: warning(name, value),
    })
}

/// A whole number.
pub fn parse_integer(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

fn number_and_unit(text: &str) -> Option<(u64, &str)> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    Some((number.parse().ok()?, unit.trim_start()))
}

/// A number with `ms`, `s`, `m`, `h` or `d`.
pub fn parse_period(text: &str) -> Option<Duration> {
    let (number, unit) = number_and_unit(text)?;
    let unit_ms: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" | "min" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    number.checked_mul(unit_ms).map(Duration::from_millis)
}

/// A number with `B`, `KiB`, `MiB`, `GiB` or `TiB`.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = number_and_unit(text)?;
    let unit_bytes: u64 = match unit {
        "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        _ => return None,
    };
    number.checked_mul(unit_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_allowed_without_a_warning() {
        for name in names() {
            let default = resolved(name, default_of(name).unwrap());
            assert_eq!(validation_error(name, default), None, "{name}");
            assert_eq!(warning(name, default), "", "{name}");
        }
    }

    #[test]
    fn bad_values_are_refused_with_a_reason() {
        assert!(validation_error(REPLICATION_FACTOR, "0").unwrap().contains("1 to 9"));
        assert!(validation_error(REPLICATION_FACTOR, "-3").unwrap().contains("whole number"));
        assert!(validation_error(REPLICATION_FACTOR, "").is_some());
        assert!(validation_error(NODE_DEAD_AFTER, "5").unwrap().contains("duration"));
        assert!(validation_error(NODE_DEAD_AFTER, "999ms").unwrap().contains("out of bounds"));
        assert!(validation_error(REPLICA_MOVES, "0").unwrap().contains("1 to 64"));
        assert!(validation_error(RANGE_SPLIT_SIZE, "99999999999GiB").unwrap().contains("size"));
        assert!(validation_error(COLD_AFTER, "29s").unwrap().contains("0s (never)"));
        assert_eq!(validation_error(RANGE_SPLIT_REQUESTS, "0"), None);
        assert_eq!(validation_error(RANGE_SPLIT_BYTES, "0B"), None);
    }

    #[test]
    fn an_even_replication_factor_is_allowed_with_a_warning() {
        assert_eq!(validation_error(REPLICATION_FACTOR, "4"), None);
        assert!(view(REPLICATION_FACTOR, Some(("4", 7))).unwrap().warning.contains("than 3"));
    }

    #[test]
    fn a_setting_of_the_next_level_waits_for_it() {
        let check = |name, active| check_level(name, FeatureLevel(active));
        assert_eq!(check(COLD_AFTER, 1), Err(FeatureLevel(2)));
        assert_eq!((check(COLD_AFTER, 2), check(GC_RETENTION, 1)), (Ok(()), Ok(())));
        assert_eq!(check_level(LEADER_REGION, FeatureLevel::SECOND), Err(FeatureLevel::THIRD));
        assert!(LEVEL_GATED.iter().all(|(name, _)| find(name).is_some()));
    }

    #[test]
    fn units() {
        assert_eq!(parse_period("90s"), Some(Duration::from_secs(90)));
        assert_eq!(parse_period("2h"), Some(Duration::from_secs(7200)));
        assert_eq!(parse_bytes("3KiB"), Some(3072));
        assert_eq!(parse_bytes("3"), None);
    }
}
