//! Values that do not fit their use, `NaN`, decimals, and the case of letters.

use super::{matching, outcome, result};
use crate::Dialect;

const ROWS: [&str; 5] = [
    r#"{"a":100,"b":1,"tags":["x"]}"#,
    r#"{"a":"250","b":2}"#,
    r#"{"a":300,"b":1,"c":NaN}"#,
    r#"{"a":"n/a"}"#,
    r#"{"a":5,"b":1"#,
];

fn error(sql: &str, values: &[&str]) -> String {
    outcome(Dialect::Sixth, sql, &[], values).expect_err(sql)
}

#[test]
fn a_misfit_is_an_error_that_names_the_first_key() {
    for (sql, expected) in [
        ("sum(a) FROM ''", "`k1`, `a` has the type text, and is used as number"),
        ("a FROM '' WHERE 100 < a", "`k1`, `a` has the type text, and is compared with number"),
        ("a FROM '' WHERE a NOT IN ('1', NULL)", "`k0`, `a` has the type number"),
        ("a FROM '' WHERE a LIKE '1%'", "`k0`, `a` has the type number"),
        ("a FROM '' WHERE b", "compared with boolean"),
        ("a FROM '' WHERE tags = 'x'", "`value IN tags`"),
        ("a FROM '' WHERE 1 IN tags", "an element of the type text"),
        ("a FROM '' WHERE 1 IN b", "used as array"),
        ("length(tags) FROM ''", "`tags` has the type array"),
        ("a FROM '' WHERE substr(a, 1, 2) = 10", "`k0`, a value computed from `a`"),
        ("CAST(a AS REAL) FROM '' ORDER BY b DESC LIMIT 1", "`k3`, `a` is text that is not"),
        ("count(b) FROM ''", "`k4`, the value begins like JSON but is invalid"),
        ("_key FROM '' WHERE b IS NULL", "`k4`"),
        ("b FROM '' WHERE _key < 'k2' GROUP BY b HAVING b = '1'", "computed from `b`"),
    ] {
        let error = error(&format!("SELECT {sql}"), &ROWS);
        assert!(error.contains(expected), "{sql}: {error}");
    }
}

#[test]
fn a_misfit_on_which_nothing_depends_is_no_error() {
    for (condition, expected) in [
        ("a > 100 AND typeof(a) = 'number'", "2"),
        ("a > 100 AND b = 1", "2"),
        ("NOT (a <= 100 OR b != 1)", "2"),
        ("a > 100 OR typeof(a) = 'text'", "123"),
        ("a IN (100, '250')", "01"),
        ("a NOT IN (100, '250')", "23"),
        ("TRY_CAST(a AS REAL) > 100", "12"),
        ("CAST(nullif(a, 'n/a') AS REAL) > 100", "12"),
    ] {
        assert_eq!(matching(condition, &ROWS[..4]), expected, "{condition}");
    }
    assert_eq!(result("SELECT a + 1 FROM '' LIMIT 1", &ROWS), "101");
    assert_eq!(result("SELECT count(*), count(_value) FROM ''", &ROWS), "5,5");
    assert_eq!(matching("b = 1 AND typeof(_value) != 'text'", &ROWS), "02");
}

#[test]
fn numbers_are_not_sorted_or_grouped_with_numbers_as_text() {
    for sql in ["max(a) FROM ''", "a FROM '' ORDER BY b, a LIMIT 1", "DISTINCT a FROM ''"] {
        assert!(error(&format!("SELECT {sql}"), &ROWS[..4]).contains("number as text"), "{sql}");
    }
    let by_type = "SELECT a FROM '' ORDER BY typeof(a), a";
    assert_eq!(result(by_type, &ROWS[..4]), r#"100 300 "250" "n/a""#);
    assert_eq!(result("SELECT a FROM '' ORDER BY a", &ROWS[2..4]), r#"300 "n/a""#);
}

#[test]
fn numbers_that_are_not_finite_are_null() {
    let row = r#"{"a":NaN,"b":[Infinity, -Infinity,-1],"NaN":"NaN"}"#;
    let expected = r#"null,"null",true,{"a":null,"b":[null,null,-1],"NaN":"NaN"}"#;
    assert_eq!(result("SELECT a, typeof(b[1]), -1 IN b, _value FROM ''", &[row]), expected);
    assert_eq!(result("SELECT _value FROM ''", &["Infinity"]), r#""Infinity""#);
}

#[test]
fn a_cast_reads_all_of_a_text() {
    let casts = "SELECT TRY_CAST(_value AS REAL), TRY_CAST(_value AS INT) FROM ''";
    assert_eq!(
        result(casts, &[" +12.7", "1e3 "].map(|it| format!("\"{it}\""))),
        "12.7,12 1000,1000"
    );
    for text in ["1,250", "12 kg", "", ".", "-", "1e", "e1", "NaN", "inf", "0x10"] {
        let value = format!("\"{text}\"");
        assert_eq!(result(casts, &[&value]), "null,null", "{text}");
        assert!(error("SELECT CAST(_value AS REAL) FROM ''", &[&value]).contains("TRY_CAST"));
    }
}

#[test]
fn decimals_are_computed_with_their_digits() {
    let sum = "SELECT sum(CAST(_value AS DECIMAL)) FROM ''";
    for (values, expected) in [
        (&["0.10", "0.20", "-0.30"][..], "0"),
        (&[r#""0.10""#, "-0.3", "-7"], "-7.2"),
        (&["1e300", "5e-324", "-1e300"], "5e-324"),
        (
            &["340282366920938463463374607431768211455", "-0.5", "-0.5"],
            "340282366920938463463374607431768211454",
        ),
        (&["1.5e308", "1.5e308"], "null"),
    ] {
        assert_eq!(result(sum, values), expected, "{values:?}");
    }
    for (items, expected) in [
        ("# + 0.2, # * 3, 0.3 / #, 1 - abs(-#) * 9, coalesce(#, 0) + 0.2", "0.3,0.3,3,0.1,0.3"),
        ("sum(# * 3), avg(# + 0.6), sum(#) + 0.1, max(#) + 0.2", "0.6,0.7,0.3,0.3"),
        ("sum(_value + CAST(0.2 AS DECIMAL))", "0.6"),
    ] {
        let sql =
            format!("SELECT {} FROM '' LIMIT 1", items.replace('#', "CAST(_value AS DECIMAL)"));
        assert_eq!(result(&sql, &["0.1", "0.1"]), expected, "{items}");
    }
    assert!(error(sum, &["12345678901234567.89"]).contains("more digits"));
}

#[test]
fn all_letters_have_a_case() {
    let names = ["Émile", "ΟΔΌΣ", "İz", "Grüße"].map(|it| format!("\"{it}\""));
    assert_eq!(matching("_value ILIKE 'éMILE%' OR _value ILIKE '%δός'", &names), "01");
    assert_eq!(matching("_value ILIKE '_Z'", &names), "2");
    assert_eq!(result("SELECT lower(_value) FROM '' LIMIT 2", &names), r#""émile" "οδός""#);
    assert_eq!(result("SELECT upper(_value) FROM ''", &names[3..]), r#""GRÜSSE""#);
}
