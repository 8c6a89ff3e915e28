//! Expressions, names, and the clauses that filter and cut results. `tests/cluster/queries` compares them with SQLite.

use super::{fifth, matching, paged, parse, result, result_with};
use crate::{FieldPath, ResultError};

const ROWS: [&str; 5] = [
    r#"{"a":1,"s":"x"}"#,
    r#"{"a":3,"s":"X"}"#,
    r#"{"a":1.0,"s":"x"}"#,
    r#"{"a":2,"s":"y"}"#,
    "{}",
];

#[test]
fn operators_and_functions_have_their_stated_results() {
    let row = r#"{"n":7,"s":"Grüße","t":true,"list":[1, 2]}"#;
    for (items, expected) in [
        ("1 + n * 2, (1 + n) * 2, n-1-2, - -n, n / 2, -n % 4, 7.9 % 2.9", "15,16,4,7,3.5,-3,1"),
        ("n / 0, 0 / 0, n % 0.5, 1e308 * n, '1' + 1, t + 1", "null,null,null,null,null,null"),
        ("9223372036854775807 + n, 3e38 * 2", "9223372036854775814,6e38"),
        ("round(2.675, 2), round(-0.5), round(9.96, 1), round(15.5, -1)", "2.68,-1,10,16"),
        ("round(1e300, 2), round(5e-324, 99), round(n, NULL), abs(-0.5)", "1e300,0,null,0.5"),
        (
            "upper(s), lower('ÜB'), length(s), length(-1.5), length(list)",
            r#""GRüßE","Üb",5,4,null"#,
        ),
        (
            "substr(s, 3, 2), substr(s, -2), substr(s, 0, 2), substr(s, 3, -9)",
            r#""üß","ße","G","Gr""#,
        ),
        ("substr(s, 1e30, 1e30), substr(s, -1e30, -1e30), substr(2024, 3)", r#""","","24""#),
        ("CAST(' -12.7e1x' AS REAL), CAST('+1e3' AS INT), CAST('1e' AS NUMERIC)", "-127,1,1"),
        (
            "CAST('nan' AS REAL), CAST(t AS INT), CAST(-1.9 AS INT), CAST(list AS INT)",
            "0,1,-1,null",
        ),
        (
            "CAST(0.1 + 0.2 AS TEXT), CAST(1e-5 AS TEXT), CAST(list AS TEXT)",
            r#""0.3","1.0e-05","[1,2]""#,
        ),
        ("CASE n WHEN 1 THEN 2 END, CASE WHEN x THEN 1 WHEN n % 2 THEN 2 END", "null,2"),
        (
            "coalesce(x, NULL, n), n > 1, (n > 1) + 1, (n > 1) = 1, 7 IN (1, n)",
            "7,true,2,true,true",
        ),
        (
            "nullif(n, 7.0), nullif(n, '7'), nullif(n, x), nullif(x, n), ifnull(x, n)",
            "null,7,7,null,7",
        ),
        ("nullif(n > 1, 1), nullif(n > 1, 0) + 1, 1 / nullif(0, 0)", "null,2,null"),
        ("s ILIKE 'gR_ß%', 'A%' ILIKE 'aX%' ESCAPE 'X', s LIKE upper('g%')", "true,true,true"),
    ] {
        assert_eq!(fifth::result(&format!("SELECT {items} FROM ''"), &[row]), expected, "{items}");
    }
    let bounded = parse("SELECT a FROM '' WHERE a > 2 * $1", &["3"]).unwrap();
    assert!(bounded.restriction(&FieldPath::parse("a").unwrap()).is_some());
}

#[test]
fn an_array_is_a_list_of_its_elements() {
    let values = [
        r#"[ "],\"" , "\u0061" ]"#,
        r#"["b"]"#,
        "[ ]",
        r#"[["b","a"],1]"#,
        r#""a""#,
        r#"{"a":"a"}"#,
    ];
    assert_eq!(fifth::matching("'a' IN _value", &values), "0");
    assert_eq!(fifth::matching("'a' NOT IN _value", &values), "12");
    assert_eq!(fifth::matching("1.0 = ANY(_value)", &values), "3");
    assert_eq!(fifth::matching("contains(_value, 'a')", &values), "4");
    assert_eq!(result_with("SELECT a FROM '' WHERE a = ANY($1)", &["[2,3]"], &ROWS), "3 2");
}

#[test]
fn clauses_filter_sort_and_cut_results() {
    for (sql, expected) in [
        ("DISTINCT a FROM ''", "null 1 2 3"),
        ("DISTINCT count(*) FROM '' GROUP BY a ORDER BY 1 DESC", "2 1"),
        ("count(DISTINCT a), sum(DISTINCT a), count(DISTINCT 1), sum(a > 1) FROM ''", "3,6,1,2"),
        ("a + 1 FROM '' GROUP BY a HAVING count(*) > 1 OR a = 3", "2 4"),
        ("a FROM '' GROUP BY a HAVING sum(s = 'y')", "2"),
        ("count(*) FROM '' HAVING max(a) > 3", ""),
        ("a FROM '' ORDER BY a NULLS LAST OFFSET 2", "2 3 null"),
        ("a FROM '' ORDER BY a DESC NULLS FIRST LIMIT 2", "null 3"),
        ("a FROM '' LIMIT 1, 2", "3 1.0"),
        ("a FROM '' GROUP BY a LIMIT 2 OFFSET 3", "3"),
        ("a FROM '' ORDER BY a OFFSET 1000000", ""),
    ] {
        assert_eq!(result(&format!("SELECT {sql}"), &ROWS), expected, "{sql}");
    }
}

#[test]
fn an_extreme_is_converted_like_its_operand() {
    for (having, expected) in [
        ("max(a > 1) = 1", "2 3"),
        ("max(a > 1) = TRUE", "2 3"),
        ("min(a > 1) + max(a > 2) = 1", "2"),
        ("NOT max(a > 1)", "1"),
        ("max(a % 2)", "1 3"),
        ("NOT max(CASE WHEN s = 'y' THEN 1 ELSE 0 END)", "null 1 3"),
        ("min(coalesce(a - 1, NULL))", "2 3"),
        ("max(CASE WHEN a = 2 THEN s ELSE 0 END) = 'y'", "2"),
    ] {
        let sql = format!("SELECT a FROM '' GROUP BY a HAVING {having}");
        assert_eq!(fifth::result(&sql, &ROWS), expected, "{having}");
    }
    assert_eq!(fifth::result("SELECT min(a > 1), max(a / 2) FROM ''", &ROWS), "false,1.5");
}

#[test]
fn a_computed_number_is_true_unless_it_is_zero() {
    let values = ["0", "0.5", "true", "false", "null", r#""x""#];
    for (having, expected) in [
        ("max(_value)", "true 0.5"),
        ("NOT min(_value)", "false 0"),
        ("coalesce(sum(_value), 0)", "0.5"),
        ("CASE WHEN count(*) THEN avg(_value) END", "0.5"),
    ] {
        let sql = format!("SELECT _value FROM '' GROUP BY _value HAVING {having}");
        assert_eq!(fifth::result(&sql, &values), expected, "{having}");
    }
    assert_eq!(fifth::matching("coalesce(_value, 0)", &values), "12");
    assert_eq!(fifth::matching("_value", &values), "2");
}

#[test]
fn names_resolve_as_the_manual_says() {
    for (sql, expected) in [
        ("-a a FROM '' WHERE a > 1 ORDER BY a", "-3 -2"),
        ("-a a FROM '' WHERE a > 1 ORDER BY (a)", "-3 -2"),
        ("-a a FROM '' WHERE a > 1 ORDER BY a + 0", "-2 -3"),
        ("-a b FROM '' WHERE a > 1 ORDER BY -b", "-2 -3"),
        ("a b FROM '' WHERE b > 1", ""),
        ("a % 2 a FROM '' GROUP BY a", "null 1 0 1"),
        ("a % 2 b FROM '' GROUP BY b", "null 0 1"),
        ("a AS s, count(s) n FROM '' GROUP BY s HAVING n > 1", "1,2"),
        ("count(*) AS s FROM '' GROUP BY s ORDER BY s DESC", "2 1 1 1"),
        ("count(*) AS s FROM '' GROUP BY lower(s)", "1 3 1"),
        ("count(*) AS s FROM '' GROUP BY s HAVING s = 'x'", "2"),
        ("s AS a FROM '' GROUP BY s ORDER BY sum(a) DESC LIMIT 1", r#""X""#),
    ] {
        assert_eq!(result(&format!("SELECT {sql}"), &ROWS), expected, "{sql}");
    }
    let query =
        parse(r#"SELECT a  +1, (a), COUNT(1), count(DISTINCT b), a "x y" FROM '' GROUP BY a"#, &[]);
    assert_eq!(query.unwrap().columns, ["a  +1", "a", "count(*)", "count(DISTINCT b)", "x y"]);
}

#[test]
fn keywords_remain_names_of_fields() {
    let words = "having offset nulls first last when then else end cast ilike any all top describe round \
                 length coalesce text order group limit in is like between desc isnull";
    for it in words.split(' ') {
        let sql = format!(
            "SELECT {it}, max({it}) FROM '' WHERE {it} AND {it} = {it} GROUP BY {it} ORDER BY {it} DESC LIMIT 1"
        );
        assert_eq!(result(&sql, &[format!("{{\"{it}\":true}}")]), "true,true", "{it}");
    }
}

#[test]
fn every_form_has_a_limit_of_size_or_depth() {
    let select = |item: &str| format!("SELECT {item} FROM ''");
    let nested =
        |form: &str, depth: usize| (0..depth).fold("a".to_owned(), |it, _| form.replace('#', &it));
    let refusal = |sql: &str| parse(sql, &[]).expect_err(sql);
    for form in [
        "- #",
        "+ #",
        "abs(#)",
        "CAST(# AS INT)",
        "coalesce(b, #)",
        "CASE WHEN b THEN 0 ELSE # END",
    ] {
        let deepest = nested(form, 32) + &" + a".repeat(200);
        assert_eq!(result(&select(&deepest), &ROWS[..1]), "201", "{form}");
        assert!(refusal(&select(&nested(form, 33))).contains("32 levels"), "{form}");
    }
    assert_eq!(matching(&nested("(#)", 32).replace('a', "contains(s, 'y')"), &ROWS), "3");
    for (sql, limit) in [
        (select(&nested("contains(#, '')", 34)), "32 levels"),
        (select(&nested("(a = ANY(#))", 33)), "32 levels"),
        (select(&nested("# * a", 201)), "200 arithmetic"),
        (select(&format!("coalesce({})", nested("#, a", 64))), "2 to 64"),
        (select(&nested("(# BETWEEN a AND b)", 30)), "512 KiB"),
        (select(&nested("nullif(#, b)", 30)), "512 KiB"),
        (select("nullif(a)"), "2 arguments"),
        (select(&nested("(# IN (a, b))", 30)), "512 KiB"),
        (select(&nested("CASE # WHEN 1 THEN 2 WHEN 2 THEN 1 END", 30)), "512 KiB"),
        (
            format!("SELECT {} b FROM '' ORDER BY {}", nested("# + a", 99), nested("# + b", 99)),
            "512 KiB",
        ),
        (select(&format!("a ILIKE '%{}%'", "_".repeat(65))), "64 bytes"),
        (select("a") + " OFFSET 1000001", "at most 1000000"),
    ] {
        assert!(refusal(&sql).contains(limit), "{sql}");
    }
}

#[test]
fn sorted_and_distinct_results_are_whole_or_refused() {
    let run = |sql: &str, values: &[String]| {
        paged(&parse(sql, &[]).unwrap(), values, 1 << 20).map(|rows| rows.len())
    };
    let numbers: Vec<String> = (0..=10_000).map(|number| number.to_string()).collect();
    let sorted = "SELECT _key FROM '' ORDER BY _value";
    assert_eq!(run(sorted, &numbers[1..]), Ok(10_000));
    assert_eq!(run(&format!("{sorted} LIMIT 1 OFFSET 9999"), &numbers), Ok(1));
    for rest in ["", "LIMIT 10001", "LIMIT 1 OFFSET 10000"] {
        assert_eq!(run(&format!("{sorted} {rest}"), &numbers), Err(ResultError::TooManySortedRows));
    }
    assert_eq!(run("SELECT DISTINCT _value FROM ''", &numbers), Ok(10_001));
    let counted = "SELECT count(DISTINCT _value) FROM ''";
    assert_eq!(result(counted, &numbers), "10001");
    let large: Vec<String> = (0..33).map(|more| "x".repeat((1 << 20) + more)).collect();
    assert_eq!(run(counted, &large), Err(ResultError::TooLarge));
    let patterns = format!(
        "SELECT 1 FROM '' GROUP BY _value HAVING {}FALSE",
        "_value LIKE 'y' OR ".repeat(100)
    );
    assert_eq!(run(&patterns, &large[..1]), Ok(0));
    assert_eq!(run(&patterns, &large[..2]), Err(ResultError::TooMuchText));
}
