//! The parsers of the REST interface: bodies, queries, cursors and headers. Each gets the input, also with a long run of
//! one of its bytes.

use super::{ERROR_BYTES_MAX, Subject, stretched};
use rangedb_gateway::parse_rest_input;
use serde_json::Value;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b"\"op\":",
        b"\"key\":",
        b"\"key_base64\":",
        b"\"value\":",
        b"\"ttl_ms\":",
        b"\"version\":",
        b"\"delete\"",
        b"\"absent\":",
        b"null",
        b"true",
        b"[]",
        b"{}",
        b"1e999",
        b"\\ud800",
        b"\\u0000",
        b"18446744073709551616",
        b"&cursor=",
        b"&encoding=",
        b"&consistency=",
        b"%00",
        b"%ff",
        b"W/",
    ],
};

/// The routes that have a body.
const BODY_PARSERS: usize = 8;

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"writes":[{"op":"put","key":"k","value_base64":"/w==","ttl_ms":5},{"op":"check","key":"l"}]}"#,
        r#"{"conditions":[{"key":"k","version":"7"}],"then":[{"op":"get","key":"k"}],"otherwise":[]}"#,
        r#"{"token":"AQ==","reads":[{"prefix":"a"},{"start":"a","end":"b"}],"first_attempt":true}"#,
        r#"{"isolation":"snapshot","timeout_ms":5}"#,
        r#"{"username":"a","password":"b","lifetime_seconds":5}"#,
        r#"{"roles":["a"],"description":"b","rate_limit":5}"#,
        r#"{"grants":["write:orders/"]}"#,
        "prefix=a%2F&limit=5&reverse&cursor=AAAAAAAAAAdhL2I&at=7",
        "key=YQ&encoding=base64url&kinds=put,delete&from=7&previous=true",
        "\"471209923683811329\", W/\"7\"",
    ];
    seeds.map(Vec::from).to_vec()
}

fn check(input: &[u8]) {
    let refusals = check_refusals(input);
    let text = input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(input).trim_ascii();
    if !text.is_empty() && !matches!(serde_json::from_slice(text), Ok(Value::Object(_))) {
        assert!(refusals >= BODY_PARSERS, "a body that is no JSON object was accepted");
    }
    check_refusals(&stretched(input, input.iter().fold(0, |sum, byte| sum ^ byte)));
}

/// Every refusal is one short line of JSON that blames the client. Returns their number.
pub(super) fn check_refusals(input: &[u8]) -> usize {
    let refusals = parse_rest_input(input);
    for line in &refusals {
        assert!(line.len() < ERROR_BYTES_MAX && line.trim_end().lines().count() == 1, "{line}");
        let problem: Value = serde_json::from_str(line).expect("a problem is JSON");
        assert!(matches!(problem["status"].as_u64(), Some(400..500)), "{line}");
    }
    refusals.len()
}
