//! Filters, order, aggregates, and the restrictions from which indexes are read.

use super::{fifth, matching, paged, parse, result};
use crate::{Dialect, FieldPath, Fields, ResultError, encode_for_index};

const MIXED: [&str; 9] = [
    r#"{"a":1}"#,
    r#"{"a":2.5}"#,
    r#"{"a":"1"}"#,
    r#"{"a":true}"#,
    r#"{"a":null}"#,
    "{}",
    r#"{"a":[1]}"#,
    r#"{"a":1"#,
    r#"{"a":1.0}"#,
];

#[test]
fn comparisons_with_null_and_between_types_are_unknown() {
    for (condition, expected) in [
        ("a = 1", "08"),
        ("a != 1", "1"),
        ("NOT a = 1", "1"),
        ("1 < a", "1"),
        ("a >= ''", "2"),
        ("a", "3"),
        ("a = a", "01238"),
        ("a = NULL OR NOT a = NULL", ""),
        ("a IS NULL", "457"),
        ("a IS NOT NULL", "012368"),
        ("a IN (1, '1', NULL)", "028"),
        ("a NOT IN (1, 3)", "1"),
        ("a NOT IN (1, NULL)", ""),
        ("a NOT IN (1, 'x')", ""),
        ("a BETWEEN -1 AND +2", "08"),
        ("a NOT BETWEEN .5 AND 2e0", "1"),
        ("a NOT LIKE '2%'", "2"),
        ("a[0] = 1", "6"),
        ("a = 1 OR a IS NULL AND _key = 'k4'", "048"),
        ("NOT (a = 7 AND _version = 8)", "012345678"),
    ] {
        assert_eq!(fifth::matching(condition, &MIXED), expected, "{condition}");
    }
}

#[test]
fn patterns_match_characters() {
    let values = ["", "abc", "aüc", "ABC", "a%c", "abcabc", "ac"].map(|text| format!("\"{text}\""));
    for (pattern, expected) in [
        ("''", "0"),
        ("'%%'", "0123456"),
        ("'abc'", "1"),
        ("'ab%'", "15"),
        ("'a_c'", "124"),
        ("'%__c'", "1245"),
        ("'%a_c%'", "1245"),
        ("'%b%b%'", "5"),
        ("'%a_%_'", "1245"),
        ("'%a_%__'", "5"),
        ("'%____%'", "5"),
        ("'abc%abc'", "5"),
        ("'a!%c' ESCAPE '!'", "4"),
    ] {
        assert_eq!(matching(&format!("_value LIKE {pattern}"), &values), expected, "{pattern}");
    }
    assert_eq!(matching("contains(_value, '%')", &values), "4");
    assert_eq!(matching("contains(_value, '')", &values), "0123456");
}

#[test]
fn rows_are_sorted_by_type_and_value_and_then_by_key() {
    let sorted = |clauses: &str| fifth::result(&format!("SELECT a AS x FROM '' {clauses}"), &MIXED);
    assert_eq!(sorted("ORDER BY a LIMIT 9"), r#"null null null true 1 1.0 2.5 "1" [1]"#);
    assert_eq!(sorted("ORDER BY x DESC LIMIT 5"), r#"[1] "1" 2.5 1 1.0"#);
    assert_eq!(sorted("ORDER BY 1 DESC, _key DESC LIMIT 5"), r#"[1] "1" 2.5 1.0 1"#);
    assert_eq!(sorted("WHERE a > 0 ORDER BY _key"), "1 2.5 1.0");
    assert_eq!(sorted("LIMIT 2"), "1 2.5");
    assert_eq!(sorted("ORDER BY a LIMIT 0"), "");
}

#[test]
fn aggregates_skip_what_they_cannot_use() {
    let all = "SELECT count(*), count(a), sum(a), avg(a), min(a), max(a) FROM ''";
    assert_eq!(fifth::result(all, &MIXED), "9,6,4.5,1.5,true,[1]");
    assert_eq!(fifth::result(&format!("{all} WHERE FALSE"), &MIXED), "0,0,null,null,null,null");
    assert_eq!(fifth::result(&format!("{all} WHERE FALSE GROUP BY a"), &MIXED), "");
    assert_eq!(fifth::result(&format!("{all} LIMIT 0"), &MIXED), "");
    let groups = "SELECT a, count(*) FROM '' GROUP BY a";
    assert_eq!(fifth::result(groups, &MIXED), r#"null,3 true,1 1,2 2.5,1 "1",1 [1],1"#);
    let largest = "SELECT a FROM '' GROUP BY 1 ORDER BY count(*) DESC LIMIT 3";
    assert_eq!(fifth::result(largest, &MIXED), "null 1 true");
}

#[test]
fn sums_are_exact_in_any_order() {
    let (max, min) = (i128::MAX.to_string(), i128::MIN.to_string());
    let (max, min) = (max.as_str(), min.as_str());
    for (mut values, expected) in [
        (vec!["9007199254740993", "2"], "9007199254740995"),
        (vec!["18446744073709551615", "18446744073709551615"], "36893488147419103230"),
        (vec![max, max, min, min, "5"], "3"),
        (vec![max, "1"], "170141183460469231731687303715884105728"),
        (vec![max, max, "1"], "340282366920938463463374607431768211455"),
        (vec![max, max, "2"], "3.402823669209385e38"),
        (vec!["340282366920938463463374607431768211455", min], max),
        (vec!["1.7976931348623157e308", "1"], "1.7976931348623157e308"),
        (vec!["-1.5e308", "-1.5e308"], "null"),
        (vec![min, "0.5", "-0.5"], min),
        (vec!["1e300", "0.25", "-1e300"], "0.25"),
        (vec!["0.1"; 10], "1"),
        (vec!["0.1", "0.2"], "0.30000000000000004"),
        (vec!["-0.75", "-2"], "-2.75"),
        (vec!["5e-324", "5e-324"], "1e-323"),
        (vec!["1.5e308", "1.5e308", "-1.5e308"], "1.5e308"),
        (vec!["1.5e308", "1.5e308"], "null"),
        // Just above a tie between two doubles.
        (vec!["9007199254740993", "1e-200"], "9007199254740994"),
    ] {
        for _ in 0..values.len() {
            values.rotate_left(1);
            assert_eq!(result("SELECT sum(_value) FROM ''", &values), expected, "{values:?}");
        }
    }
    let values = ["9007199254740992", "9007199254740994"];
    assert_eq!(result("SELECT avg(_value) FROM ''", &values), "9007199254740993");
}

#[test]
fn results_meet_their_limits() {
    let run = |sql: &str, values: &[String]| {
        paged(&parse(sql, &[]).unwrap(), values, 1 << 20).map(|rows| rows.len())
    };
    let large = vec!["x".repeat(7 << 20); 5];
    assert_eq!(run("SELECT _value, _value, _value FROM ''", &large), Err(ResultError::RowTooLarge));
    assert_eq!(
        run("SELECT * FROM '' ORDER BY _key DESC LIMIT 5", &large),
        Err(ResultError::TooLarge)
    );
}

#[test]
fn every_row_that_matches_or_fails_is_inside_the_restriction_of_its_field() {
    let long = "x".repeat(300);
    let constants =
        ["NULL", "TRUE", "-1", "0", "2.5", "9007199254740992", "9007199254740993", "''"];
    let mut constants = constants.map(str::to_owned).to_vec();
    constants.extend(
        ["x".to_owned(), format!("{long}a"), format!("{long}b")].map(|it| format!("'{it}'")),
    );
    let json = |constant: &String| constant.to_lowercase().replace('\'', "\"");
    let values: Vec<String> =
        constants.iter().map(|it| format!("{{\"a\":{}}}", json(it))).collect();
    let mut conditions = vec![
        "a IS NULL".to_owned(),
        format!("a LIKE '{long}a%'"),
        "a LIKE 'x_%'".into(),
        "typeof(a) = 'text'".into(),
    ];
    for constant in &constants {
        conditions.extend(["=", "<", ">="].map(|operator| format!("a {operator} {constant}")));
        conditions.extend([format!("{constant} < a"), format!("a IN (0, {constant})")]);
    }
    let path = FieldPath::parse("a").unwrap();
    let fields = Fields::new(vec![path.clone()], Dialect::Sixth);
    let pairs = conditions.iter().flat_map(|a| conditions.iter().map(move |b| (a, b)));
    for condition in pairs.flat_map(|(a, b)| [format!("{a} AND {b}"), format!("{a} OR {b}")]) {
        let query = parse(&format!("SELECT _value FROM '' WHERE {condition}"), &[]).unwrap();
        let restriction = query.restriction(&path).expect(&condition);
        assert!(
            restriction.spans.windows(2).all(|pair| pair[0].end <= pair[1].start),
            "{condition}"
        );
        for value in &values {
            let mut encoded = Vec::new();
            encode_for_index(&fields.extract(value.as_bytes()).value(0), &mut encoded);
            let span = restriction.spans.iter().find(|span| span.contains(&encoded));
            let is_inside = span.is_some_and(|it| !restriction.is_points || it.start == encoded);
            let may_fail = restriction.misfit_spans().iter().any(|span| span.contains(&encoded));
            let is_excluded = paged(&query, &[value], usize::MAX).is_ok_and(|rows| rows.is_empty());
            assert!(is_excluded || is_inside || may_fail, "{condition}: {value}");
        }
    }
    for condition in ["a != 1", "NOT a = 1", "a = 1 OR b = 1", "a = b"] {
        let query = parse(&format!("SELECT a FROM '' WHERE {condition}"), &[]).unwrap();
        assert_eq!(query.restriction(&path), None, "{condition}");
    }
}
