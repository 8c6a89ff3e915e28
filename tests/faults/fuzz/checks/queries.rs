//! The parser of queries, and their reading of values against serde_json. The input is a query, a zero byte, and a
//! value, which is also the parameter if the query has one.

use super::{ERROR_BYTES_MAX, Subject, stretched};
use rangedb_query::{Collector, Dialect, FieldPath, Fields, Merger, Query, ResultError, Value};
use std::sync::Arc;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b" NOT ",
        b" OR ",
        b" IN ($1)",
        b" LIKE '%_%'",
        b"''",
        b"\"\"",
        b"/*",
        b"1e400",
        b"\\ud83d",
        b"\\u0000",
        b"\xc3\xbc",
        b"[0]",
        b" / 0",
        b" % -1",
        b" * a",
        b"DISTINCT ",
        b" HAVING ",
        b" OFFSET 1",
        b" NULLS LAST",
        b" BETWEEN a AND ",
        b"CASE a WHEN ",
        b" END",
        b"substr(",
        b"split_part(",
        b"date_trunc('week', ",
        b"'2024-02-29T23:59:60.5+01:00'",
        b"round(",
        b" AS TEXT)",
        b" AS DECIMAL)",
        b"TRY_CAST(",
        b"typeof(",
        b"NaN",
        b"340282366920938463463374607431768211455",
        b"-170141183460469231731687303715884105728",
        b"\"a\":",
    ],
};

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "SELECT *, a.b[0] FROM \"\" WHERE a IS NOT NULL LIMIT 1\0{\"a\": {\"b\": [1.5e3, \"\\n\"]}, \"c\": null}",
        "SELECT a, sum(b), min(_value) FROM '' GROUP BY 1 ORDER BY avg(b) DESC\0{\"a\":\"x\",\"b\":-0.25}",
        "SELECT _key FROM 'k' WHERE _value[1] IN ($1) OR (a BETWEEN -1 AND .5)\0[true, 2, {\"base64\":\"AA==\"}]",
        "SELECT a AS x FROM '' WHERE a LIKE '_!%%' ESCAPE '!' ORDER BY x LIMIT 5;\0{\"a\":\"\\u00fc%\"}",
        "SELECT -a * (b + 1) / 3 % 2 x, round(b, a), abs(a) FROM '' ORDER BY x - 1 DESC NULLS FIRST\0{\"a\":2,\"b\":-2.675}",
        "SELECT DISTINCT substr(upper(a), -2, length(b)), CAST(a AS REAL), CAST(b AS TEXT) FROM ''\0{\"a\":\"1e2ü\",\"b\":1e-7}",
        "SELECT CASE a WHEN 1 THEN b ELSE coalesce(b, a) END c, count(DISTINCT a) n FROM '' GROUP BY c HAVING n IN (1, sum(a > 0))\0{\"a\":3e38}",
        "SELECT b = ANY(a) FROM '' WHERE 1 IN a OR lower(b) NOT ILIKE 'X%' LIMIT 1 + 1 OFFSET 0\0{\"a\":[[2],\"],\",1],\"b\":\"y\"}",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).to_vec()
}

fn check(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let (sql, value) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    check_field(value);
    for sql in [sql.to_vec(), stretched(sql, value.len() as u8)] {
        let sql = String::from_utf8_lossy(&sql);
        let parameter = sql.contains("$1").then(|| String::from_utf8_lossy(value).into_owned());
        for dialect in Dialect::ALL {
            match Query::parse(&sql, parameter.as_slice(), dialect) {
                Ok(query) => check_result(query, value),
                Err(error) => assert!(error.to_string().len() < ERROR_BYTES_MAX),
            }
        }
    }
}

/// The field `a` is what serde_json finds, except where the rules differ.
fn check_field(value: &[u8]) {
    let fields = Fields::new(vec![FieldPath::parse("a").expect("a field")], Dialect::Sixth);
    let found = fields.extract(value).value(0);
    match serde_json::from_slice::<serde_json::Value>(value) {
        // serde_json allows more levels.
        Ok(_) if value.iter().filter(|byte| b"[{".contains(byte)).count() > 100 => {}
        Ok(json) => {
            let found: serde_json::Value = serde_json::from_str(&found.to_json()).expect("JSON");
            // serde_json rounds numbers, and not always to the nearest double.
            assert!(found == json["a"] || (found.is_number() && json["a"].is_number()), "{found}");
        }
        Err(_) => {
            // This reads the grammar alone: numbers of any size, and halves of surrogate pairs.
            let text = str::from_utf8(value).unwrap_or_default().trim_start_matches('\u{feff}');
            let finite = text
                .replace("-Infinity", "null")
                .replace("Infinity", "null")
                .replace("NaN", "null");
            assert!(is_json(&finite) || found == Value::Null, "{found:?}");
        }
    }
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()
}

/// A value fails a query only as a misfit, and every cell is JSON.
fn check_result(query: Query, value: &[u8]) {
    let mut collector = Collector::new(&query, usize::MAX, 0);
    collector.add(b"k\xff", value, 1).expect("a small row");
    if collector.row_error().is_some() {
        return;
    }
    let page = collector.finish();
    let mut merger = Merger::new(Arc::new(query));
    let mut rows = merger.add(&page).expect("a valid page");
    match merger.finish() {
        Err(ResultError::Data(_)) => return,
        finished => finished.expect("a small result"),
    }
    rows.extend(merger.take_rows(usize::MAX).expect("valid rows"));
    assert!(rows.len() <= 1 && rows.iter().flatten().all(|cell| is_json(cell)), "{rows:?}");
}
