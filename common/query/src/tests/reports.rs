//! What reports need: many groups, periods of time, and parts of keys. The functions follow PostgreSQL in the zone UTC.

use super::{fifth, matching, outcome, paged, parse, result, result_with};
use crate::limits::GROUPS_PER_STEP_MAX;
use crate::{Collector, Dialect, Merger, ResultError};
use std::sync::Arc;

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

fn truncated(unit: &str, time: &str) -> Result<String, String> {
    let sql = format!("SELECT date_trunc('{unit}', _value) FROM ''");
    outcome(Dialect::Sixth, &sql, &[], &[format!("\"{time}\"")]).map(|it| it.replace('"', ""))
}

#[test]
fn groups_are_limited_by_bytes_alone() {
    let run = |sql: &str, values: &[String]| paged(&parse(sql, &[]).unwrap(), values, 1 << 20);
    let (customers, sums) = (numbers(15_000), "SELECT sum(_value) FROM '' GROUP BY _value");
    let best = run(&format!("{sums} ORDER BY 1 DESC LIMIT 2"), &customers).unwrap();
    assert_eq!(best, ["14999", "14998"]);
    for (sql, first) in [
        (sums.to_owned(), 0),
        (format!("{sums} ORDER BY 1 LIMIT 20000 OFFSET 12000"), 12_000),
        ("SELECT DISTINCT _value FROM ''".to_owned(), 0),
    ] {
        assert!(run(&sql, &customers).unwrap() == customers[first..], "{sql}");
    }
    let large: Vec<String> = (0..33).map(|more| "x".repeat((1 << 20) + more)).collect();
    assert_eq!(run("SELECT 1 FROM '' GROUP BY _value LIMIT 1", &large), Err(ResultError::TooLarge));
}

#[test]
fn groups_are_evaluated_in_bounded_steps() {
    let query = parse("SELECT DISTINCT count(*) FROM '' GROUP BY _key", &[]).unwrap();
    let mut collector = Collector::new(&query, usize::MAX, 0);
    for key in numbers(3 * GROUPS_PER_STEP_MAX + 1) {
        collector.add(key.as_bytes(), b"", 7).unwrap();
    }
    let mut merger = Merger::new(Arc::new(query.clone()));
    merger.add(&collector.finish()).unwrap();
    assert_eq!([(); 4].map(|()| merger.finish_step().unwrap()), [false, false, false, true]);
    assert_eq!(merger.take_rows(usize::MAX).unwrap(), [["1"]]);
}

#[test]
fn date_trunc_gives_the_start_of_the_period() {
    for (unit, start) in [
        ("second", "2026-08-02T20:38:40Z"),
        ("minute", "2026-08-02T20:38:00Z"),
        ("hour", "2026-08-02T20:00:00Z"),
        ("DAY", "2026-08-02T00:00:00Z"),
        ("week", "2026-07-27T00:00:00Z"),
        ("month", "2026-08-01T00:00:00Z"),
        ("quarter", "2026-07-01T00:00:00Z"),
        ("year", "2026-01-01T00:00:00Z"),
        ("decade", "2020-01-01T00:00:00Z"),
        ("century", "2001-01-01T00:00:00Z"),
        ("millennium", "2001-01-01T00:00:00Z"),
    ] {
        assert_eq!(truncated(unit, "2026-08-02T20:38:40.9999999Z").unwrap(), start, "{unit}");
    }
    assert_eq!(truncated("week", "2027-01-01").unwrap(), "2026-12-28T00:00:00Z");
    assert_eq!(truncated("century", "2000-12-31").unwrap(), "1901-01-01T00:00:00Z");
    assert_eq!(truncated("week", "0001-01-01").unwrap(), "0001-01-01T00:00:00Z");
}

#[test]
fn date_trunc_converts_offsets_to_utc() {
    for time in [
        "2024-02-29",
        " 2024-02-29 00:00 ",
        "2024-02-29t00:00:00,5z",
        "2024-02-29T05:30+05:30",
        "2024-02-29 01:00:00 +0100",
        "2024-02-28T16:00:00.25-08",
        "2024-02-28T24:00",
        "2024-02-28T23:59:60Z",
    ] {
        assert_eq!(truncated("second", time).unwrap(), "2024-02-29T00:00:00Z", "{time}");
    }
    assert_eq!(truncated("month", "2026-03-01T00:30+01:00").unwrap(), "2026-02-01T00:00:00Z");
}

#[test]
fn text_that_is_no_time_is_an_error_with_its_key() {
    for time in [
        "",
        "2026-02-29",
        "26-03-01",
        "2026-3-1",
        "2026-03",
        "20260301",
        "2026-03-01T",
        "2026-03-01T12",
        "2026-03-01T24:01",
        "2026-03-01T12:60",
        "2026-03-01T12:00.5",
        "2026-03-01T12:00:00.",
        "2026-03-01T12:00 CET",
        "2026-03-01T12:00+16",
        "2026-03-01T12:00+01:0",
        "0000-01-01",
        "9999-12-31T23:00-02",
    ] {
        let error = truncated("day", time).unwrap_err();
        assert!(error.contains("`k0`") && error.contains("ISO 8601"), "{time}: {error}");
    }
    let rows = [r#"{"t":"2026-03-09"}"#, r#"{"t":"soon"}"#, "{}"];
    let months = "SELECT date_trunc('month', t) FROM ''";
    let chosen = format!("{months} WHERE t IS NULL OR t LIKE '____-__-__%'");
    assert_eq!(result(&chosen, &rows), r#""2026-03-01T00:00:00Z" null"#);
    assert_eq!(fifth::result(months, &rows), r#""2026-03-01T00:00:00Z" null null"#);
}

#[test]
fn mistakes_with_date_trunc_are_refused_before_a_row_is_read() {
    for (condition, words) in [
        ("date_trunc('fortnight', t) IS NULL", "is one of second, minute"),
        ("date_trunc(unit, t) IS NULL", "the unit in single quotes"),
        ("date_trunc('day', t, 'Europe/Berlin') IS NULL", "takes no time zone"),
        ("date_trunc('day', t) = '2026-03-01'", "'2026-03-01T00:00:00Z'"),
        ("date_trunc('day', t) BETWEEN '2026-03-01' AND '2026-03-02'", "'2026-03-01T00:00:00Z'"),
        ("date_trunc('day', t) IN ('2026-03-01T00:00:00+00:00')", "'2026-03-01T00:00:00Z'"),
    ] {
        let error = parse(&format!("SELECT 1 FROM '' WHERE {condition}"), &[]).unwrap_err();
        assert!(error.contains(words), "{condition}: {error}");
    }
    let rows = [r#"{"t":"2026-03-09"}"#, r#"{"t":"2026-04-01"}"#];
    assert_eq!(matching("date_trunc('month', t) = '2026-03-01T00:00:00Z'", &rows), "0");
    assert_eq!(matching("date_trunc('month', t) = date_trunc('month', '2026-04-30')", &rows), "1");
}

#[test]
fn a_period_is_not_compared_with_a_plain_date_through_other_expressions() {
    let groups = |having: &str| {
        let having = having.replace("DAY", "date_trunc('day', t)");
        let sql = format!("SELECT count(*) FROM '' GROUP BY t HAVING {having}");
        outcome(Dialect::Sixth, &sql, &[], &[r#"{"t":"2026-03-01"}"#, "{}"])
    };
    for having in [
        "max(DAY) <= '2026-03-01'",
        "min(DAY) IN ('2026-03-01')",
        "coalesce(DAY, date_trunc('year', t)) = '2026-03-01'",
        "CASE WHEN t IS NOT NULL THEN DAY END = '2026-03-01'",
        "DAY IN ('2026-03-01', date_trunc('year', t))",
        "nullif(DAY, '2026-03-01') IS NULL",
    ] {
        assert!(groups(having).unwrap_err().contains("'2026-03-01T00:00:00Z'"), "{having}");
    }
    for having in [
        "max(DAY) <= '2026-03-01T00:00:00Z'",
        "max(t) <= '2026-03-01'",
        "coalesce(DAY, 'never') = 'never'",
        "substr(DAY, 1, 10) = '2026-03-01'",
    ] {
        assert_eq!(groups(having).unwrap(), "1", "{having}");
    }
}

#[test]
fn split_part_counts_from_either_end() {
    let row = [r#"{"s":"a/ü//d","n":2.5}"#];
    for (arguments, expected) in [
        ("s, '/', 1", r#""a""#),
        ("s, '/', 2.0", r#""ü""#),
        ("s, '/', 3", r#""""#),
        ("s, '/', 5", r#""""#),
        ("s, '/', -1", r#""d""#),
        ("s, '/', -4", r#""a""#),
        ("s, '/', -5", r#""""#),
        ("s, '/', -1e30", r#""""#),
        ("s, '//', 2", r#""d""#),
        ("s, '', -1", r#""a/ü//d""#),
        ("s, '', 2", r#""""#),
        ("'aaa', 'aa', -1", r#""a""#),
        ("n, '.', 2", r#""5""#),
        ("s, NULL, 1", "null"),
    ] {
        let sql = format!("SELECT split_part({arguments}) FROM ''");
        assert_eq!(result(&sql, &row), expected, "{arguments}");
    }
    for position in ["0", "n"] {
        let sql = format!("SELECT split_part(s, '/', {position}) FROM ''");
        let error = outcome(Dialect::Sixth, &sql, &[], &row).unwrap_err();
        assert!(error.contains("whole number other than 0"), "{error}");
    }
}

#[test]
fn revenue_is_grouped_by_month_and_tenant() {
    let rows = [
        r#"{"id":"a/1","t":"2026-01-31T23:00:00Z","total":1}"#,
        r#"{"id":"a/2","t":"2026-02-01T00:30:00+01:00","total":2}"#,
        r#"{"id":"a/3","t":"2026-02-01","total":4}"#,
        r#"{"id":"b/1","t":"2026-01-05","total":8}"#,
    ];
    let sql = "SELECT substr(date_trunc($1, t), 1, 7), split_part(id, '/', 1), sum(total) FROM '' GROUP BY 1, 2";
    let expected = r#""2026-01","a",3 "2026-01","b",8 "2026-02","a",4"#;
    assert_eq!(result_with(sql, &[r#""month""#], &rows), expected);
}
