//! How stored bytes become values, and how those are encoded.

use super::{fifth, matching, result};
use crate::encoding::{decode_exact, encode_exact};
use crate::{Value, encode_for_index, index_encoding_len};

#[test]
fn a_value_that_is_not_json_has_no_fields() {
    let deep =
        |depth: usize| format!("{{\"a\":1,\"b\":{}{}}}", "[".repeat(depth), "]".repeat(depth));
    for broken in [
        r#"{"a":1}x"#,
        r#"{"a":1,}"#,
        r#"{"a":1]"#,
        r#"{"a":1,"b":01}"#,
        r#"{"a":1,"b":1.}"#,
        r#"{"a":1,"b":NaN}"#,
        r#"{"a":1,"b":"\x"}"#,
        r#"{"a":1,"b":"\u12"}"#,
        "{\"a\":1,\"b\":\"more than eight bytes\n\"}",
        "{'a':1}",
        "",
        deep(100).as_str(),
        deep(1 << 20).as_str(),
    ] {
        assert_eq!(fifth::result("SELECT a FROM ''", &[broken]), "null", "{broken:.40}");
    }
    assert_eq!(fifth::result("SELECT a FROM ''", &[b"{\"a\":1,\"b\":\"\xff\"}"]), "null");
    for whole in ["\u{feff}{\r\n\t\"a\" : 1 }\r\n", r#"{"\u0061":1}"#, deep(99).as_str()] {
        assert_eq!(fifth::result("SELECT a FROM ''", &[whole]), "1", "{whole:.40}");
    }
}

#[test]
fn a_value_that_is_not_json_is_a_string_of_its_bytes() {
    let values: [&[u8]; 4] = [b"plain\n\0", b"\xff\x00", b"", b"42"];
    let expected = r#""plain\n\u0000" {"base64":"/wA="} "" 42"#;
    assert_eq!(result("SELECT _value FROM ''", &values), expected);
    assert_eq!(matching("_value LIKE 'plain%'", &values[..3]), "0");
    let zeros = result("SELECT * FROM ''", &[vec![0_u8; 8 << 20]]);
    assert!(zeros.starts_with(r#""k0",{"base64":"AAAA"#) && zeros.len() < 11 << 20);
}

#[test]
fn the_last_member_of_a_name_counts() {
    let value = r#"{"a":{"b":1,"c":2},"x":{"a":{"b":5}},"a":{"c":[3, {"d":4}]}}"#;
    let sql = "SELECT a.b, a.c[0], a.c[1].d, a.c[2], a, a.c.d FROM ''";
    assert_eq!(result(sql, &[value]), r#"null,3,4,null,{"c":[3,{"d":4}]},null"#);
}

#[test]
fn strings_are_compared_without_their_escapes() {
    let values = [r#""\u00fc\ud83d\ude00\/""#, "\"ü😀/\"", r#""\ud83d x""#, r#""\"\\\b""#];
    assert_eq!(matching("_value = 'ü😀/'", &values), "01");
    let expected = "\"ü😀/\" \"ü😀/\" \"\u{fffd} x\" \"\\\"\\\\\\b\"";
    assert_eq!(result("SELECT _value FROM ''", &values), expected);
}

#[test]
fn whole_numbers_are_exact_however_they_are_written() {
    let values = [
        "9007199254740992",
        "9007199254740993",
        "9007199254740993.00",
        "90071992547409930e-1",
        "-0.0",
    ];
    assert_eq!(matching("_value = 9007199254740993", &values), "123");
    assert_eq!(matching("_value < 9.007199254740993e15", &values), "04");
    assert_eq!(matching("_value = 0", &values), "4");
    assert_eq!(matching("_value = 1000000000000000000000000000000", &["1e30"]), "0");
    assert_eq!(matching("_value > 1e308", &["1e999", "1e99999999999999999999", "0e999"]), "01");
}

#[test]
fn whole_numbers_are_exact_at_both_ends_of_128_bits() {
    let signed = [i128::MIN, -1, i128::MAX - 1].map(|it| [it, it + 1].map(|it| it.to_string()));
    let unsigned =
        [(1 << 127) - 1, 1 << 127, u128::MAX - 1].map(|it| [it, it + 1].map(|it| it.to_string()));
    for [low, high] in signed.into_iter().chain(unsigned) {
        let values = [format!("{high}.0"), format!("{low}0e-1")];
        assert_eq!(matching(&format!("_value = {high}"), &values), "0");
        assert_eq!(matching(&format!("_value < {high} AND _value IN ({low})"), &values), "1");
        let sql = "SELECT _value, min(_value), sum(_value), avg(_value) FROM '' GROUP BY 1";
        assert_eq!(
            result(sql, &values),
            format!("{low},{low},{low},{low} {high},{high},{high},{high}")
        );
        let sql = "SELECT max(_value) - min(_value), min(_value) + 1 FROM ''";
        assert_eq!(result(sql, &values), format!("1,{high}"));
    }
}

#[test]
fn other_numbers_are_the_nearest_double_and_keep_their_digits_in_a_field() {
    let values = ["-1e400", "-5e-324", "1e-400", "0.10000000000000000001", "1E+400"];
    assert_eq!(result("SELECT _value FROM '' ORDER BY 1", &values), values.join(" "));
    let doubles = "-1.7976931348623157e308 -5e-324 0 0.1 1.7976931348623157e308";
    assert_eq!(result("SELECT DISTINCT _value FROM ''", &values), doubles);
    assert_eq!(fifth::matching("_value = 0 OR _value = 1", &["false", "true"]), "");
    for beyond in ["1e400", "-1e400"] {
        assert_eq!(result("SELECT sum(_value), avg(_value) FROM ''", &[beyond; 2]), "null,null");
    }
}

#[test]
fn strings_are_compared_by_all_of_their_bytes() {
    let values: [&[u8]; 5] = [b"\xff", "😀".as_bytes(), "\u{ffff}".as_bytes(), b"\0", b""];
    let sql = "SELECT substr(_key, 2) FROM '' ORDER BY _value";
    assert_eq!(result(sql, &values), r#""4" "3" "2" "1" "0""#);
    assert_eq!(result(sql, &["b", "a"].map(|last| "x".repeat((8 << 20) - 1) + last)), r#""1" "0""#);
}

#[test]
fn encodings_sort_as_their_values() {
    let (min, max, long) = (i128::MIN.to_string(), i128::MAX.to_string(), "x".repeat(256));
    let ascending = format!(
        r#"null false true -1e300 {min} -9007199254740993 -9007199254740992 -1.5 -1 0 5e-324 1 9007199254740991
        9007199254740992 9007199254740993 {max} 170141183460469231731687303715884105728
        170141183460469231731687303715884105729 199999999999999995497619646912068059135
        199999999999999995497619646912068059136 2e38 340282366920938463463374607431768211455
        340282366920938463463374607431768211456 1e300
        "" "\u0000" "\u0000\u0001" "\u0001" "a" "a\u0000" "{long}" "{long}a" "{long}b" "ü" [1] {{}}"#
    );
    let mut previous: Option<(Value<'_>, Vec<u8>, Vec<u8>)> = None;
    for text in ascending.split_whitespace() {
        let (value, mut exact, mut indexed) = (Value::from_json(text.as_bytes()), vec![], vec![]);
        encode_exact(&value, &mut exact);
        encode_for_index(&value, &mut indexed);
        let followed = [&exact[..], &b"\0\x01"[..]].concat();
        let mut rest = &followed[..];
        assert_eq!((decode_exact(&mut rest).as_ref(), rest.len()), (Some(&value), 2), "{text}");
        let followed = [&indexed[..], &b"\0\x01"[..]].concat();
        assert_eq!(index_encoding_len(&followed), Some(indexed.len()), "{text}");
        if let Some((smaller, its_exact, its_indexed)) = &previous {
            assert!(*its_exact < exact && *its_indexed <= indexed, "{text}");
            assert!(smaller.compare(&value).is_none_or(|order| order.is_lt()), "{text}");
        }
        previous = Some((value, exact, indexed));
    }
}
