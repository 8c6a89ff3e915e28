//! Tokens of users, API keys, tokens of transactions and cursors of pages. The input is tried as it is, and as the content
//! of a token with a valid signature.

use super::Subject;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use prost::Message as _;
use rangedb_auth::{ApiKey, Directory, Identity, Principals};
use rangedb_gateway::sign_token_again;
use rangedb_proto::internal::v1::{TokenSpan, TransactionToken};
use ring::hmac;
use serde_json::{Value, json};
use std::sync::LazyLock;
use std::time::Duration;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b"\"alg\":",
        b"\"none\"",
        b"\"HS512\"",
        b"\"kid\":",
        b"\"exp\":",
        b"\"gen\":",
        b"null",
        b"rdb_",
    ],
};

const SECRET: &str = "a secret of the cluster";
const NOW: u64 = 1_000;

/// The callers of a cluster, the token of its user, and its API key.
static CLUSTER: LazyLock<(Principals, String, ApiKey)> = LazyLock::new(|| {
    let key = ApiKey::new(7, [8, 9]);
    let key_record = json!({
        "secret_hash": key.hash(), "roles": [], "description": "", "created_at": 0, "expires_at": 0
    });
    let records = [
        ("users/ada".to_owned(), json!({ "password_hash": "", "roles": [], "generation": 3 })),
        ("signing_keys/k".to_owned(), json!({ "secret": SECRET, "created_at": 0 })),
        (format!("api_keys/{}", key.id()), key_record),
    ]
    .map(|(name, record)| (format!("_/auth/{name}"), record.to_string()));
    let directory = Directory::new(records.iter().map(|(name, json)| (&**name, &**json)));
    let principals = Principals::new(directory.expect("valid records"), 5, "c");
    let (token, _) = principals.issue_token("ada", 1, Duration::from_secs(60), NOW).expect("a key");
    (principals, token, key)
});

fn seeds() -> Vec<Vec<u8>> {
    let (_, token, key) = &*CLUSTER;
    let parts = token.split('.').take(2).map(|part| BASE64.decode(part).expect("a token"));
    let spans = vec![TokenSpan { start: "a".into(), end: "b".into() }; 2];
    let state =
        TransactionToken { id: 7, isolation: 3, pessimistic: true, spans, ..Default::default() };
    let message = [&[1], &state.encode_to_vec()[..]].concat();
    vec![
        token.clone().into(),
        key.reveal().into(),
        parts.collect::<Vec<_>>().join(&b'\n'),
        [&message[..], signature(&message).as_ref()].concat(),
        message,
        [&7_u64.to_be_bytes()[..], b"last/key"].concat(),
    ]
}

fn signature(content: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), content)
}

fn check(input: &[u8]) {
    let ((principals, token, key), text) = (&*CLUSTER, String::from_utf8_lossy(input));
    assert_eq!(principals.bearer(&text, NOW).is_ok(), text == *token || text == key.reveal());
    if let Some(parsed) = ApiKey::parse(&text) {
        assert!(parsed.reveal() == text && text.contains(parsed.id()));
    }
    if let Some(at) = input.iter().position(|byte| *byte == b'\n') {
        check_user_token(&input[..at], &input[at + 1..]);
    }
    check_transaction_token(input);
    super::rest_json::check_refusals(format!("cursor={}", BASE64.encode(input)).as_bytes());
}

/// Even with a valid signature, only claims that a plain reading confirms are accepted.
fn check_user_token(header: &[u8], claims: &[u8]) {
    let content = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
    let token = format!("{content}.{}", BASE64.encode(signature(content.as_bytes())));
    let Ok(session) = CLUSTER.0.bearer(&token, NOW) else { return };
    assert_eq!(*session.identity(), Identity::User("ada".to_owned()));
    assert!(session.expires_at() > NOW);
    if let Ok(Value::Object(header)) = serde_json::from_slice(header) {
        assert!(header["alg"] == "HS256" && header["kid"] == "k", "{header:?}");
    }
    if let Ok(Value::Object(claims)) = serde_json::from_slice(claims) {
        assert!(claims["iss"] == "c" && claims["gen"] == 3, "{claims:?}");
        assert_eq!(claims["exp"], session.expires_at());
    }
}

fn check_transaction_token(input: &[u8]) {
    let again = |token: &[u8]| sign_token_again(SECRET.as_bytes(), token);
    let has_signature = |(content, tag): (&[u8], &[u8; 32])| signature(content).as_ref() == tag;
    assert!(again(input).is_none() || input.split_last_chunk().is_some_and(has_signature));

    let plain = input.strip_prefix(&[1]).and_then(|it| TransactionToken::decode(it).ok());
    let plain = plain.filter(|plain| (1..=3).contains(&plain.isolation));
    let token = again(&[input, signature(input).as_ref()].concat());
    assert_eq!(token.is_some(), plain.is_some());
    let Some((token, plain)) = token.zip(plain) else { return };
    assert_eq!(again(&token).as_ref(), Some(&token));
    let read = TransactionToken::decode(&token[1..token.len() - 32]).expect("a message");
    assert_eq!((read.id, read.isolation, &read.owner), (plain.id, plain.isolation, &plain.owner));
    assert!(read.spans.len() <= 16, "{read:?}");
}
