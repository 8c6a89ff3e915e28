//! Properties of the parsers, on random input. `RANGEDB_TEST_SEED` repeats a run.

use super::super::events::write_events;
use super::*;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_json::Batch;
use rangedb_proto::v1::transaction_write::WriteOp;
use rangedb_proto::v1::{Change, ChangeKind, WatchResponse};
use serde_json::{Value, json};

const ROUNDS: usize = 1000;
/// Valid inputs of each parser, which are then damaged.
const SAMPLES: [&str; 12] = [
    r#"{"writes":[{"op":"put","key":"k","value_base64":"/w==","ttl_ms":5},{"op":"check","key":"l"}]}"#,
    r#"{"conditions":[{"key":"k","version":"7"}],"then":[{"op":"get","key":"k"}],"otherwise":[]}"#,
    r#"{"token":"AQ==","reads":[{"prefix":"a"},{"start":"a","end":"b"}],"first_attempt":true}"#,
    r#"{"token":"AQ==","key":"k"}"#,
    r#"{"operations":[{"begin":{},"get":{"key":"k"}},{"delete":{"key":"k","id":{"key":"a","seen_version":"7"}}}]}"#,
    r#"{"isolation":"snapshot","timeout_ms":5}"#,
    r#"{"username":"a","password":"b","lifetime_seconds":5}"#,
    r#"{"roles":["a"],"description":"b","rate_limit":5}"#,
    "prefix=a%2F&limit=5&reverse&cursor=AAAAAAAAAAdhL2I&at=7",
    "key=YQ&encoding=base64url&kinds=put,delete&from=7&previous=true",
    "\"471209923683811329\", W/\"7\"",
    "8e03978e-40d5-43e8-bc93-6894a57f9324",
];
const PIECES: [&str; 16] = [
    "\"", "\\", "[", "]", "{", "}", ",", ":", "%", "&", "null", "1e999", "\\ud800", "\u{7f}", "é",
    "9",
];

fn random() -> StdRng {
    let given = std::env::var("RANGEDB_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let seed = given.unwrap_or_else(rand::random);
    eprintln!("seed: RANGEDB_TEST_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// Text in half of the cases.
fn random_bytes(random: &mut StdRng) -> Bytes {
    let last = if random.random() { 0x7f } else { 0xff };
    (0..random.random_range(1..20)).map(|_| random.random_range::<u8, _>(0..=last)).collect()
}

fn damage(input: &mut Vec<u8>, random: &mut StdRng) {
    let start = random.random_range(0..=input.len());
    let end = input.len().min(start + random.random_range(0..8));
    let inserted = match random.random_range(0..4) {
        0 => Vec::new(),
        1 => random_bytes(random).to_vec(),
        2 => PIECES.choose(random).unwrap().as_bytes().to_vec(),
        _ => PIECES.choose(random).unwrap().as_bytes().repeat(5000),
    };
    input.splice(start..end, inserted);
}

#[test]
fn any_input_is_parsed_or_refused_by_a_short_document() {
    let mut random = random();
    for _ in 0..ROUNDS {
        let mut input = SAMPLES.choose(&mut random).unwrap().as_bytes().to_vec();
        for _ in 0..random.random_range(0..4) {
            damage(&mut input, &mut random);
        }
        for line in parse_rest_input(&input) {
            let problem: Value = serde_json::from_str(&line).unwrap();
            let status = problem["status"].as_u64().unwrap();
            assert!(line.len() < 1024 && (400..500).contains(&status), "{line}");
        }
    }
}

#[test]
fn any_cursor_survives_a_query() {
    let mut random = random();
    for _ in 0..ROUNDS {
        let (version, last_key) = (random.random_range(1..=u64::MAX), random_bytes(&mut random));
        let text = Cursor { version, last_key: last_key.clone() }.encode();
        let query = Query::parse(&format!("reverse&cursor={text}"), &list::LIST).unwrap();
        let mut range = list::range_request(&query).unwrap();
        let sent: String = query.parse_value("cursor").unwrap().unwrap();
        list::continue_at(&mut range, Cursor::decode(&sent).unwrap()).unwrap();
        assert_eq!((range.context.unwrap().at_version, range.end), (version, last_key));
    }
}

#[test]
fn any_event_can_be_resumed_after_and_written_back() {
    let mut random = random();
    for _ in 0..ROUNDS {
        let (key, value) = (random_bytes(&mut random), random_bytes(&mut random));
        let (version, ttl_ms) = (random.random_range(1..=u64::MAX), random.random_range(0..3));
        let kind = ChangeKind::Put.into();
        let put = Change { kind, key, value, version, ttl_ms, ..Change::default() };
        let mut text = Vec::new();
        write_events(&mut text, &WatchResponse { changes: vec![put.clone()], version }, false);
        let text = String::from_utf8(text).unwrap();
        let [id, "event: put", data, "", ""] = text.split(['\n', '\r']).collect::<Vec<_>>()[..]
        else {
            panic!("{text:?}")
        };

        let resumed = Request::get("/watch").header("last-event-id", &id["id: ".len()..]);
        let (call, _) = Call::new(resumed.body(Body::empty()).unwrap(), &[]).unwrap();
        assert_eq!(watch::watch_request(&call).unwrap().after_version, version);

        let mut write: Value = serde_json::from_str(&data["data: ".len()..]).unwrap();
        write["op"] = write["kind"].clone();
        write.as_object_mut().unwrap().retain(|name, _| name != "kind" && name != "version");
        let body = json!({ "writes": [write] }).to_string();
        let Ok(Batch::Plain(batch)) = decode(body.as_bytes()).and_then(batch_call) else {
            panic!("{body}")
        };
        let written = &batch.writes[0];
        assert_eq!((&written.key, written.ttl_ms), (&put.key, ttl_ms));
        assert_eq!(written.write_op, Some(WriteOp::Put(put.value)));
    }
}
