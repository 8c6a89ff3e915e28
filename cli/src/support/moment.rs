//! Moments in arguments: versions, times with their zone, and times ago. Invariant: a time without a zone is refused,
//! because the user and the cluster may be in different ones.

use crate::support::clock::date;
use crate::support::exit::Failure;
use rangedb_client::{Client, TransactionOptions, Version};
use rangedb_service::Period;
use rangedb_types::timestamp::LOGICAL_BITS;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A smaller number is a Unix time or a mistake: as a version it would lie before the year 2001.
const VERSION_MIN: Version = Version::new(1_000_000_000_000, 0);
/// Placement follows smaller steps of its clock at once.
const BEHIND_MAX: Duration = Duration::from_secs(5);
/// Elections and recoveries put the cluster's time some seconds ahead.
const AHEAD_MAX: Duration = Duration::from_secs(60);
const DATE_BYTES: usize = "2026-01-31".len();
const TIME_FORMS: &str = "a time ago like 5m, or a time with its zone like 2026-01-31T13:00+01:00 or 2026-01-31T12:00:30Z";

/// A moment in the history of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    At(Version),
    /// A time of day, as the first version of its millisecond.
    Time(Version),
    Ago(Duration),
}

impl Moment {
    /// Refuses a number that cannot be a version of any cluster, such as an age without its unit.
    pub fn parse(text: &str) -> Result<Self, String> {
        if let Ok(version) = text.parse().map(Version) {
            let refusal = || format!("no version is so small; write a version, {TIME_FORMS}");
            return (version >= VERSION_MIN).then_some(Self::At(version)).ok_or_else(refusal);
        }
        if let Some(age) = age(text) {
            return Ok(Self::Ago(age));
        }
        let time = calendar_time(text)?.ok_or_else(|| format!("write a version, {TIME_FORMS}"))?;
        let since_epoch = time.duration_since(UNIX_EPOCH);
        let version = since_epoch.ok().and_then(versions_in).filter(|it| *it >= VERSION_MIN.0);
        let version = version.ok_or("no cluster has versions of that year")?;
        Ok(Self::Time(Version(version)))
    }

    /// The version of the moment. A time ago counts from the clock of the cluster. A time or an age is refused if that
    /// clock does not show the time of day. The local clock is the reference: users read their times from it, it needs no
    /// permission, and it also reveals a server whose own clock has stood still.
    pub async fn version(self, client: &Client) -> Result<Version, Failure> {
        let asked = rangedb_host::wall_time();
        let (version, now) = match self {
            Self::At(version) => return Ok(version),
            Self::Ago(age) if age.is_zero() => return now(client).await,
            Self::Time(version) => (Some(version), now(client).await?),
            Self::Ago(age) => {
                let now = now(client).await?;
                (before(now, age), now)
            }
        };
        let version =
            version.ok_or_else(|| Failure::usage("no cluster has versions of so long ago"))?;
        match clock_difference(now, asked) {
            None => Ok(version),
            Some(difference) => Err(Failure::usage(format!(
                "the cluster's time is {difference} this machine's clock, so a time or an age may name another moment than \
                 you mean; give a version. By the cluster's time, this one is {version}"
            ))),
        }
    }
}

/// The version of an optional moment.
pub async fn version_of(
    moment: Option<Moment>,
    client: &Client,
) -> Result<Option<Version>, Failure> {
    match moment {
        Some(moment) => moment.version(client).await.map(Some),
        None => Ok(None),
    }
}

/// The present version of the cluster.
pub async fn now(client: &Client) -> Result<Version, Failure> {
    // The id is a new timestamp. The cluster keeps nothing for a transaction that is not committed.
    Ok(client.begin(TransactionOptions::default()).await?.id())
}

/// How far the cluster's time `now`, which was `asked` for at that local time, is off. `None` if it is about right.
fn clock_difference(now: Version, asked: SystemTime) -> Option<String> {
    let time = UNIX_EPOCH + Duration::from_millis(now.physical_ms());
    // The duration of the call does not count as a difference.
    let (behind, ahead) =
        (asked.duration_since(time), time.duration_since(rangedb_host::wall_time()));
    let (difference, direction) = match (behind, ahead) {
        (Ok(by), _) if by > BEHIND_MAX => (by, "behind"),
        (_, Ok(by)) if by > AHEAD_MAX => (by, "ahead of"),
        _ => return None,
    };
    let difference = humantime::format_duration(Duration::from_secs(difference.as_secs()));
    Some(format!("{difference} {direction}"))
}

/// The time of a version as text, for example `2026-01-31T12:00:00Z`.
pub fn time_of(version: Version) -> String {
    date(version.physical_ms() / 1_000)
}

/// Versions are strings in JSON; 0 stands for none.
pub fn version_text(version: u64) -> Option<String> {
    (version > 0).then(|| version.to_string())
}

/// Parses a time with its zone, or a time ago by the local clock.
pub fn parse_time(text: &str) -> Result<SystemTime, String> {
    let time = match age(text) {
        Some(age) => rangedb_host::wall_time().checked_sub(age),
        None => calendar_time(text)?,
    };
    time.filter(|time| *time >= UNIX_EPOCH).ok_or_else(|| format!("write {TIME_FORMS}"))
}

/// The distance between two versions that are this far apart in time.
fn versions_in(time: Duration) -> Option<u64> {
    u64::try_from(time.as_millis()).ok()?.checked_mul(1 << LOGICAL_BITS)
}

fn before(now: Version, age: Duration) -> Option<Version> {
    // Zero would mean the latest version.
    now.0.checked_sub(versions_in(age)?).filter(|version| *version > 0).map(Version)
}

/// Parses `5m`, `5m ago`, `-5m` and `now`.
fn age(text: &str) -> Option<Duration> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("now") {
        return Some(Duration::ZERO);
    }
    let text = text.strip_suffix("ago").or_else(|| text.strip_prefix('-')).unwrap_or(text);
    text.parse().ok().map(Period::get)
}

/// Parses a time as in RFC 3339, with optional seconds. `None` if the text is no time; an error if it lacks the zone.
fn calendar_time(text: &str) -> Result<Option<SystemTime>, String> {
    let Some((day, rest)) = text.trim().split_at_checked(DATE_BYTES) else { return Ok(None) };
    let rest = if rest.is_empty() { Some("00:00") } else { rest.strip_prefix(['T', 't', ' ']) };
    let Some(rest) = rest else { return Ok(None) };
    let zone = rest.trim_start_matches(|it: char| it.is_ascii_digit() || ":.,".contains(it));
    let clock = rest[..rest.len() - zone.len()].replace(',', ".");
    let seconds = if clock.len() == "00:00".len() { ":00" } else { "" };
    let Ok(local) = humantime::parse_rfc3339_weak(&format!("{day}T{clock}{seconds}")) else {
        return Ok(None);
    };
    if zone.is_empty() {
        return Err(format!(
            "the time has no zone; write {day}T{clock}Z for UTC, or add the offset as in {day}T{clock}+01:00"
        ));
    }
    Ok(in_utc(local, zone.trim()))
}

/// The zone is `Z`, `UTC`, or an offset like `+01:00`, `+0100` or `+01`.
fn in_utc(local: SystemTime, zone: &str) -> Option<SystemTime> {
    if ["Z", "UTC"].iter().any(|name| zone.eq_ignore_ascii_case(name)) {
        return Some(local);
    }
    let (hours, rest) = zone.strip_prefix(['+', '-'])?.split_at_checked(2)?;
    let minutes = if rest.is_empty() { "00" } else { rest.strip_prefix(':').unwrap_or(rest) };
    let number = |digits: &str, end: u64| {
        let is_two_digits = digits.len() == 2 && digits.bytes().all(|it| it.is_ascii_digit());
        digits.parse::<u64>().ok().filter(|number| is_two_digits && *number < end)
    };
    let offset = Duration::from_secs(number(hours, 24)? * 3600 + number(minutes, 60)? * 60);
    if zone.starts_with('+') { local.checked_sub(offset) } else { local.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_MS: u64 = 1_769_860_800_000;

    fn at(unix_ms: u64) -> Result<Moment, String> {
        Ok(Moment::Time(Version::new(unix_ms, 0)))
    }

    #[test]
    fn a_moment_is_a_version_or_a_time_with_its_zone() {
        let version = Version::new(NOON_MS + 250, 0);
        assert_eq!(Moment::parse(&version.to_string()), Ok(Moment::At(version)));
        for text in [
            "2026-01-31T12:00:00.25Z",
            "2026-01-31T13:30:00.25+01:30",
            "2026-01-31 07:00:00.25-05:00",
            "2026-01-31T12:00:00,250000000+00:00",
        ] {
            assert_eq!(Moment::parse(text), at(NOON_MS + 250), "{text}");
        }
        for text in [
            "2026-01-31T13:00+01:00",
            "2026-01-31t12:00z",
            "2026-01-31 12:00 UTC",
            "2026-01-31 13:00:00 +0100",
            "2026-02-01T01:00+13",
        ] {
            assert_eq!(Moment::parse(text), at(NOON_MS), "{text}");
            assert_eq!(parse_time(text), Ok(UNIX_EPOCH + Duration::from_millis(NOON_MS)), "{text}");
        }
    }

    #[test]
    fn a_time_ago_counts_back_from_now() {
        for text in ["5m", "300s", "4m 60s", "5m ago", "5 minutes ago", "-5m"] {
            assert_eq!(Moment::parse(text), Ok(Moment::Ago(Duration::from_secs(300))), "{text}");
        }
        assert_eq!(Moment::parse("now"), Ok(Moment::Ago(Duration::ZERO)));
        let version = |unix_ms| Version::new(unix_ms, 3);
        let ago = |seconds| before(version(NOON_MS), Duration::from_secs(seconds));
        assert_eq!(ago(300), Some(version(NOON_MS - 300_000)));
        assert_eq!([ago(NOON_MS), ago(u64::MAX)], [None, None]);
    }

    #[test]
    fn a_time_without_a_zone_is_refused_with_the_form_to_write() {
        for (text, proposed) in [
            ("2026-01-31T12:00:00", "2026-01-31T12:00:00Z"),
            ("2026-01-31 12:00", "2026-01-31T12:00Z"),
            ("2026-01-31", "2026-01-31T00:00Z"),
        ] {
            for error in [Moment::parse(text).unwrap_err(), parse_time(text).unwrap_err()] {
                assert!(error.contains("no zone") && error.contains(proposed), "{error}");
            }
            assert!(Moment::parse(proposed).is_ok(), "{proposed}");
        }
    }

    #[test]
    fn other_texts_are_refused() {
        for text in [
            "",
            "0",
            "3600",
            "1769860800",
            "-5",
            "18:00",
            "ago",
            "+5m",
            "ääääää",
            "2026-01-3ä",
            "2026-02-30T12:00Z",
            "2026-01-31T12Z",
            "2026-01-31T12:00 CET",
            "2026-01-31T12:00+24:00",
            "2026-01-31T12:00+1:00",
            "2026-01-31T12:00Z+01:00",
            "1999-01-01T00:00Z",
            "9999-01-01T00:00:00Z",
        ] {
            assert!(Moment::parse(text).is_err(), "{text}");
        }
    }
}
