//! The JSON requests of the etcd port. An input is refused by a short text, or becomes messages that can be decoded.

use super::{ERROR_BYTES_MAX, Subject, stretched};
use bytes::Bytes;
use prost::{DecodeError, Message};
use rangedb_etcd::encoding::{Method, Schema};
use rangedb_etcd::wire::{AuthenticateRequest, TxnRequest, WatchRequest};
use std::sync::LazyLock;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b"\"key\":",
        b"\"lease\":",
        b"\"request_txn\":",
        b"\"success\":",
        b"\"DESCEND\"",
        b"null",
        b"true",
        b"[]",
        b"{}",
        b"-1e15",
        b"\\ud800",
        b"18446744073709551616",
    ],
};

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::default);

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"7"}],"success":[{"requestPut":{"key":"YQ==","lease":5}}]}"#,
        r#"{"failure":[{"request_txn":{"success":[{"request_range":{"key":"YQ==","sort_order":2,"keys_only":true}}]}}]}"#,
        r#"{"create_request":{"key":"YQ==","filters":["NOPUT",1]}} {"cancel_request":{"watch_id":-1}}"#,
        r#"{"name":"ann","password":"\u00e9"}"#,
        r#""a text""#,
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).to_vec()
}

fn check(input: &[u8]) {
    for input in [input, &stretched(input, input.last().copied().unwrap_or_default())] {
        check_as(Method::Txn, input, TxnRequest::decode);
        check_as(Method::Watch, input, WatchRequest::decode);
        check_as(Method::Authenticate, input, AuthenticateRequest::decode);
    }
}

fn check_as<T: Message>(method: Method, input: &[u8], decode: fn(Bytes) -> Result<T, DecodeError>) {
    match SCHEMA.request(method).read_json(input) {
        Err(error) => assert!(error.to_string().len() <= ERROR_BYTES_MAX, "{method:?}: {error}"),
        Ok(messages) => {
            for error in messages.into_iter().filter_map(|message| decode(message).err()) {
                assert!(error.to_string().contains("recursion limit"), "{method:?}: {error}");
            }
        }
    }
}
