//! What the parser accepts, and how it refuses the rest.

use super::{parse, result, result_with};
use crate::FieldPath;
use rangedb_types::Span;

fn refusal(sql: &str) -> String {
    parse(sql, &[]).expect_err(sql)
}

#[test]
fn what_is_not_supported_is_refused_by_name_at_its_position() {
    // The error is at `^`.
    for (marked, name) in [
        ("SELECT a FROM 'a' ^JOIN 'b' ON x = y", "JOIN"),
        ("SELECT a FROM 'a' x ^left join 'b'", "JOIN"),
        ("SELECT a FROM 'a'^, 'b'", "JOIN"),
        ("SELECT ^ALL a FROM ''", "ALL"),
        ("SELECT a ^ISNULL FROM ''", "ISNULL"),
        ("SELECT ^TOP 5 a FROM ''", "TOP"),
        ("SELECT a FROM '' ^UNION SELECT a FROM 'b'", "UNION"),
        ("^WITH t AS (SELECT a FROM '') SELECT a FROM t", "WITH"),
        ("SELECT a FROM ^(SELECT a FROM '')", "a subquery"),
        ("SELECT a FROM '' WHERE a IN (^SELECT a FROM '')", "a subquery"),
        ("SELECT a FROM '' WHERE a = ^(SELECT a FROM '')", "a subquery"),
        ("SELECT a FROM '' WHERE ^EXISTS (SELECT a FROM '')", "a subquery"),
        ("SELECT a^::int FROM ''", "CAST"),
        ("SELECT sum(a) ^OVER () FROM ''", "OVER"),
        ("SELECT a ^|| b FROM ''", "concatenation"),
        ("SELECT ^trim(a) FROM ''", "trim()"),
        ("SELECT a FROM '' WHERE a ^GLOB 'x'", "GLOB"),
        ("SELECT a FROM '' WHERE a = ^?", "parameter"),
        ("SELECT a FROM '' ORDER BY a ^COLLATE nocase", "COLLATE"),
        ("SELECT a FROM '' ^FOR UPDATE", "FOR"),
        ("EXPLAIN ^ANALYZE SELECT a FROM ''", "EXPLAIN ANALYZE"),
        ("^DELETE FROM 'a'", "DELETE"),
        ("SELECT a FROM ''; ^DROP TABLE a", "a second statement"),
    ] {
        let (error, column) = (refusal(&marked.replace('^', "")), marked.find('^').unwrap() + 1);
        assert!(error.starts_with(&format!("line 1, column {column}: ")), "{marked}: {error}");
        assert!(error.contains(name) && error.contains("not supported"), "{marked}: {error}");
    }
}

#[test]
fn mistakes_are_explained() {
    for (sql, advice) in [
        ("", "line 1, column 1: expected `SELECT`, but the query ends"),
        ("SELECT a FROM orders", "in quotes"),
        ("SELECT a, count(*) FROM ''", "`a` must be in GROUP BY"),
        ("SELECT a FROM '' ORDER BY 'a'", "a constant neither sorts"),
        ("SELECT DISTINCT a FROM '' ORDER BY b", "`b` must be a column"),
        ("SELECT sum(b) b FROM '' GROUP BY a HAVING b > 1", "choose another alias"),
        ("SELECT CAST(a AS date) FROM ''", "column 18: CAST converts to"),
        ("SELECT max(a, b) FROM ''", "takes one argument"),
        ("SELECT a FROM '' ORDER BY 2 LIMIT 1", "from 1 to 1"),
        ("SELECT count(*) FROM '' GROUP BY 1", "not aggregates"),
        ("SELECT a FROM '' WHERE count(*) > 1", "not allowed in WHERE"),
        ("SELECT a FROM '' WHERE 'a'", "is no condition"),
        ("SELECT a FROM '' WHERE a IN 1", "with an array"),
        ("SELECT _KEY FROM ''", "in lower case"),
        ("SELECT a FROM '' WHERE _version BETWEEN '1' AND '2'", "is a number"),
        ("SELECT a FROM '' WHERE _key = 5", "_key is text"),
        ("SELECT a FROM '' WHERE typeof(a) = 'string'", "'number', 'text'"),
        ("SELECT CASE typeof(a) WHEN 'real' THEN 1 END FROM ''", "'number', 'text'"),
        ("SELECT CAST('1,250' AS REAL) FROM ''", "column 8: a constant or parameter is text that"),
        ("SELECT sum(*) FROM ''", "takes a field"),
        ("SELECT a FROM '' WHERE a = 'x", "no closing quote"),
        ("SELECT a FROM '' /* x", "no end"),
        ("SELECT a FROM '' WHERE a = 1x", "not a number"),
        ("SELECT a FROM '' WHERE a = $1", "$1 has no value"),
        ("SELECT a FROM '' LIMIT -1", "not negative"),
        ("SELECT a FROM '' LIMIT '2'", "this is a string"),
        ("SELECT a FROM '' LIMIT 1 WHERE a", "in this order"),
        ("\u{feff}SELECT \"ü\"\r\nFROM 'ü' \u{1b}", "line 2, column 10: "),
    ] {
        let error = refusal(sql);
        assert!(error.contains(advice) && !error.contains('\u{1b}'), "{sql}: {error}");
    }
}

#[test]
fn deep_long_and_wide_queries_meet_their_limits() {
    let with = |condition: String| format!("SELECT a FROM '' WHERE {condition}");
    let nested = |depth: usize| with(format!("{}a{}", "(".repeat(depth), ")".repeat(depth)));
    assert_eq!(result(&nested(32), &[r#"{"a":true}"#]), "true");
    assert!(refusal(&nested(33)).contains("32 levels"));
    assert!(refusal(&with("NOT ".repeat(900))).contains("32 levels"));
    assert_eq!(result(&with("a = 0 OR ".repeat(240) + "a = 1"), &[r#"{"a":1}"#]), "1");
    assert!(refusal(&with("a = 0 OR ".repeat(260) + "a")).contains("1000 tokens"));
    assert!(refusal(&with(format!("a = '{}'", "ü".repeat(40_000)))).contains("64 KiB"));
    let fields = |count: usize| (1..count).map(|at| format!("f{at} OR ")).collect::<String>();
    assert_eq!(result(&with(fields(64) + "a"), &[r#"{"f63":true,"a":5}"#]), "5");
    assert!(refusal(&with(fields(65) + "a")).contains("64 different fields"));
    assert!(refusal(&format!("SELECT {}a FROM ''", "a,".repeat(64))).contains("64 items"));
    assert!(refusal(&with(format!("a LIKE '%{}%'", "_".repeat(65)))).contains("64 bytes"));
    let large = format!("\"{}\"", "x".repeat(200 << 10));
    assert!(parse(&with("a = $1".into()), &[&large]).is_ok());
    assert!(parse(&with("a = $1 OR b = $1".into()), &[&large]).unwrap_err().contains("256 KiB"));
    assert!(
        parse(&with("a IN ($1, $2)".into()), &[&large, &large]).unwrap_err().contains("256 KiB")
    );
}

#[test]
fn parameters_are_values_and_never_text_of_the_query() {
    let values = [r#"{"a":"x' OR 'a'='a"}"#, r#"{"a":"%"}"#, r#"{"a":"2"}"#, r#"{"a":"],"}"#];
    let keys = |condition: &str, parameter: &str| {
        result_with(&format!("SELECT _key FROM '' WHERE {condition}"), &[parameter], &values)
    };
    assert_eq!(keys("a = $1", r#""x' OR 'a'='a""#), r#""k0""#);
    assert_eq!(keys("starts_with(a, $1)", r#""%""#), r#""k1""#);
    assert_eq!(keys("a IN ($1)", r#"[ "2" , "],", {"base64": "JQ=="} ]"#), r#""k1" "k2" "k3""#);
    assert_eq!(keys("a IN ($1)", "[]"), "");
    assert_eq!(keys("a IS NOT NULL LIMIT $1", "1"), r#""k0""#);
    let query = parse("SELECT * FROM $1", &[r#"{"base64":"/g=="}"#]).unwrap();
    assert_eq!(query.span(), Some(Span::of_prefix(b"\xfe")));
    for (condition, parameter, advice) in [
        ("a = $1", "x", "$1 is not JSON"),
        ("a = $1", r#"{"a":1}"#, "no supported form"),
        ("a IN ($1)", "[[1]]", "no supported form"),
        ("a IN ($1)", r#"[{"a":"}"}]"#, "no supported form"),
        ("a = $1", "[1]", "only IN"),
        ("a LIKE $1", "1", "must be a string"),
        ("a = '$1'", "1", "does not use it"),
    ] {
        let error =
            parse(&format!("SELECT a FROM '' WHERE {condition}"), &[parameter]).unwrap_err();
        assert!(error.contains(advice), "{condition}: {error}");
    }
}

#[test]
fn columns_have_different_names() {
    let columns = |sql: &str| parse(sql, &[]).unwrap().columns.join(" ");
    let sql = r#"select *, a.b, "x-y"[0], a.b, order.from as "n ""1""" from "" -- end"#;
    assert_eq!(columns(sql), r#"_key _value a.b x-y[0] a.b_2 n "1""#);
    assert_eq!(columns("SELECT COUNT(*), Sum(a.b) FROM '';"), "count(*) sum(a.b)");
}

#[test]
fn the_text_of_a_field_parses_again() {
    for text in
        ["a.b", r#""a.b""#, r#""_key""#, r#""from".from[2]"#, "_value", "_value[0].a", r#""""""#]
    {
        assert_eq!(FieldPath::parse(text).unwrap().to_string(), text);
    }
    assert_eq!(FieldPath::parse(r#"_value."a""#), FieldPath::parse("a"));
    for text in ["", "_key", "_version", "a-b", "a.", "a[-1]", "count(a)"] {
        assert!(FieldPath::parse(text).is_err(), "{text}");
    }
}

#[test]
fn conditions_on_the_key_narrow_the_span() {
    for (condition, expected) in [
        ("a = 1", Some(("o/", "o0"))),
        ("_key = 'o/5'", Some(("o/5", "o/5\0"))),
        ("_key > 'o/1' AND 'o/5' >= _key AND a", Some(("o/1\0", "o/5\0"))),
        ("_key < 'o/5' OR _key LIKE 'o/7%'", Some(("o/", "o/8"))),
        ("_key IN ('a', 'o/2', 'o/4', 'z', 3)", Some(("o/2", "o/4\0"))),
        ("_key = 'o/5' OR a", Some(("o/", "o0"))),
        ("NOT _key = 'o/5' AND _key != 'o/'", Some(("o/", "o0"))),
        ("_key >= ''", Some(("o/", "o0"))),
        ("_key < ''", None),
        ("_key = 'p'", None),
        ("_key = NULL", None),
        ("_key BETWEEN 'o/5' AND 'o/1'", None),
    ] {
        let query = parse(&format!("SELECT a FROM 'o/' WHERE {condition}"), &[]).unwrap();
        let expected = expected.map(|(start, end)| Span { start: start.into(), end: end.into() });
        assert_eq!(query.span(), expected, "{condition}");
    }
}
