//! `date_trunc`: times as ISO 8601 text, and the start of the period in which they lie.
//!
//! Invariant: all periods are those of UTC, so no result depends on a server's zone or on its table of zones.

use chrono::{Datelike as _, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, Timelike as _};

const DAY_SECONDS: u32 = 86_400;
/// As in PostgreSQL.
const OFFSET_HOURS_MAX: u32 = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A length that divides a day.
    Seconds(u32),
    /// It begins on Monday.
    Week,
    /// A length that divides a year.
    Months(u32),
    /// A length, and a year in which such a period begins.
    Years(i32, i32),
}

const UNITS: [(&str, Unit); 11] = [
    ("second", Unit::Seconds(1)),
    ("minute", Unit::Seconds(60)),
    ("hour", Unit::Seconds(3600)),
    ("day", Unit::Seconds(DAY_SECONDS)),
    ("week", Unit::Week),
    ("month", Unit::Months(1)),
    ("quarter", Unit::Months(3)),
    ("year", Unit::Months(12)),
    ("decade", Unit::Years(10, 0)),
    ("century", Unit::Years(100, 1)),
    ("millennium", Unit::Years(1000, 1)),
];

impl Unit {
    /// The error lists the units.
    pub fn parse(name: &[u8]) -> Result<Self, String> {
        let found = UNITS.iter().find(|it| it.0.as_bytes().eq_ignore_ascii_case(name));
        found.map(|it| it.1).ok_or_else(|| {
            format!("the unit of date_trunc() is one of {}", UNITS.map(|it| it.0).join(", "))
        })
    }

    /// The start of the period, in the form `2026-03-01T00:00:00Z`. `None` if the text is no time.
    pub fn truncate(self, text: &[u8]) -> Option<Vec<u8>> {
        let start = self.start(parse(text)?)?;
        let (year, month, day) = (start.year(), start.month(), start.day());
        let (hour, minute, second) = (start.hour(), start.minute(), start.second());
        Some(format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z").into())
    }

    fn start(self, time: NaiveDateTime) -> Option<NaiveDateTime> {
        let (date, year) = (time.date(), time.year());
        let first_day = match self {
            Self::Seconds(length) => {
                let passed = time.num_seconds_from_midnight() % length;
                return time.checked_sub_signed(TimeDelta::seconds(passed.into()));
            }
            Self::Week => {
                let passed = date.weekday().num_days_from_monday();
                date.checked_sub_signed(TimeDelta::days(passed.into()))
            }
            Self::Months(length) => {
                NaiveDate::from_ymd_opt(year, date.month() - date.month0() % length, 1)
            }
            Self::Years(length, first) => {
                NaiveDate::from_ymd_opt(year - (year - first) % length, 1, 1)
            }
        };
        Some(first_day?.and_time(NaiveTime::MIN))
    }
}

/// True for the form of the results of [`Unit::truncate`]. Only texts of that form are ordered as their times are.
pub fn has_result_form(text: &[u8]) -> bool {
    Unit::Seconds(1).truncate(text).is_some_and(|it| it == text)
}

/// The time in UTC, without its fraction of a second. The formats of chrono would also accept `26-3-1`, as the year 26.
fn parse(text: &[u8]) -> Option<NaiveDateTime> {
    let mut rest = text.trim_ascii();
    let year = take_number(&mut rest, b"", 4)?;
    let (month, day) = (take_number(&mut rest, b"-", 2)?, take_number(&mut rest, b"-", 2)?);
    let seconds = match rest {
        [] => 0,
        [b'T' | b't' | b' ', time @ ..] => seconds_in_utc(time)?,
        _ => return None,
    };
    let date = NaiveDate::from_ymd_opt(year.cast_signed(), month, day)?;
    let time = date.and_time(NaiveTime::MIN).checked_add_signed(TimeDelta::seconds(seconds))?;
    (1..=9999).contains(&time.year()).then_some(time)
}

/// The distance of a time of day from midnight in UTC. As in PostgreSQL, `24:00` and a leap second begin the next minute.
fn seconds_in_utc(mut rest: &[u8]) -> Option<i64> {
    let (hour, minute) = (take_number(&mut rest, b"", 2)?, take_number(&mut rest, b":", 2)?);
    let second = take_number(&mut rest, b":", 2);
    if let (Some(_), [b'.' | b',', fraction @ ..]) = (second, rest) {
        let digits = fraction.iter().take_while(|it| it.is_ascii_digit()).count();
        rest = fraction.get(digits..).filter(|_| digits > 0)?;
    }
    let second = second.unwrap_or(0);
    let local = hour * 3600 + minute * 60 + second;
    let offset = offset_seconds(rest.trim_ascii_start())?;
    (minute < 60 && second <= 60 && local <= DAY_SECONDS).then_some(i64::from(local) - offset)
}

/// The zone is empty, `Z`, or an offset like `+01:00`, `+0100` or `+01`.
fn offset_seconds(zone: &[u8]) -> Option<i64> {
    let (sign, mut rest) = match zone {
        [] | [b'Z' | b'z'] => return Some(0),
        [b'+', rest @ ..] => (1, rest),
        [b'-', rest @ ..] => (-1, rest),
        _ => return None,
    };
    let hours = take_number(&mut rest, b"", 2)?;
    let minutes = take_number(&mut rest, b":", 2).or_else(|| take_number(&mut rest, b"", 2));
    let minutes = minutes.unwrap_or(0);
    (rest.is_empty() && hours <= OFFSET_HOURS_MAX && minutes < 60)
        .then_some(sign * i64::from(hours * 3600 + minutes * 60))
}

/// Takes the separator and so many digits from the start of the text, or else nothing.
fn take_number(text: &mut &[u8], separator: &[u8], count: usize) -> Option<u32> {
    let (digits, rest) = text.strip_prefix(separator)?.split_at_checked(count)?;
    let add = |number: u32, digit: &u8| Some(number * 10 + char::from(*digit).to_digit(10)?);
    let number = digits.iter().try_fold(0, add)?;
    *text = rest;
    Some(number)
}
