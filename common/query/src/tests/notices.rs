//! The notices about mixed types and about `CAST`. `tests/cluster/queries/test_notices.py` has the others.

use super::parse;
use crate::{Collector, FieldTypes, Merger, Notices};
use std::sync::Arc;

/// Each value of `x` is in a page of its own. `page_bytes` cuts the types that a page reports.
fn notices_with(items: &str, rest: &str, values: &[&str], page_bytes: usize) -> Vec<String> {
    let query = parse(&format!("SELECT {items} FROM '' {rest}"), &[]).unwrap();
    let (mut merger, mut types) = (Merger::new(Arc::new(query.clone())), FieldTypes::default());
    for value in values {
        let mut collector = Collector::new(&query, usize::MAX, 0);
        collector.add(b"7a", format!(r#"{{"x":{value},"y":"1"}}"#).as_bytes(), 1).unwrap();
        let mut page_types = collector.field_types();
        page_types.truncate(page_bytes);
        types.add_page(&page_types);
        merger.add(&collector.finish()).unwrap();
    }
    merger.finish().unwrap();
    types.add_page(&merger.field_types());
    Notices::new(&query, types, values.len() as u64).finish()
}

#[test]
fn mixed_types_and_dropped_characters_get_one_notice() {
    let (mixed, commas) = (["5", r#""70""#, r#""n.a.""#], [r#""1,50""#, r#""2,75""#]);
    let cases: &[(&str, &str, &[&str], &str)] = &[
        ("sum(x)", "", &mixed, "`x` has mixed types"),
        ("max(x)", "", &mixed[..2], "write CAST(x AS REAL)"),
        ("sum(x > 1)", "", &mixed, "CAST(nullif(x, 'n/a') AS REAL)"),
        ("count(*)", "GROUP BY x", &["1", "true"], "boolean or number"),
        ("sum(x)", "", &commas, "no CAST reads a comma"),
        ("sum(nullif(x, ''))", "", &[r#""1""#, r#""""#], "CAST(nullif(x, '') AS REAL)"),
        ("sum(CAST(x AS REAL)), sum(CAST(y AS REAL))", "", &commas, "dropped characters of `x`"),
        ("CAST(x AS INT)", "", &[r#""1e3""#], "dropped characters of `x`"),
        ("CAST(x AS REAL)", "", &[r#""""#], "dropped characters of `x`"),
        ("CAST(substr(x, 2) AS REAL)", "", &[r#""$1,200""#], "dropped characters of `x`"),
        ("count(y), CAST(x AS REAL)", "GROUP BY x", &commas, "dropped characters of `x`"),
        ("CAST(_key AS INT)", "", &commas, "dropped characters of `_key`"),
        ("CAST('1,5' AS REAL)", "", &commas, "a constant"),
        ("sum(CAST(nullif(x, 'n.a.') AS REAL))", "WHERE x IS NOT NULL", &mixed, ""),
        ("CAST(x AS REAL)", "WHERE x != 'a'", &[r#"" -1.5e3 ""#, r#""007""#, r#""a""#], ""),
        ("sum(x)", "", &["1", "null"], ""),
    ];
    for (items, rest, values, expected) in cases {
        let notices = notices_with(items, rest, values, usize::MAX);
        assert_eq!(notices.len(), usize::from(!expected.is_empty()), "{items}: {notices:?}");
        assert!(notices.concat().contains(expected), "{items}: {notices:?}");
    }
}

#[test]
fn mixed_types_are_found_in_the_pages_of_the_previous_release() {
    let notices = notices_with("sum(CAST(y AS REAL)), sum(x)", "", &["5", r#""70""#], 2);
    assert!(matches!(&notices[..], [only] if only.contains("`x` has mixed")), "{notices:?}");
}

#[test]
fn no_field_with_a_finding_is_left_out() {
    let notices = notices_with("a, b, c, d, e, f, g, h, i, x", "", &["5", "true"], usize::MAX);
    assert_eq!(notices[8..], ["also check the names and types of `i`, `x`"]);
}
