//! Tests the paths, the framing and JSON. The expected texts are answers of etcd 3.5.

use super::*;
use crate::error::Error;
use crate::wire;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message;
use tonic::Code;

fn read<T: Message + Default>(method: Method, json: &str) -> Result<Vec<T>, Error> {
    let messages = Schema::default().request(method).read_json(json.as_bytes())?;
    Ok(messages.into_iter().map(|message| T::decode(message).unwrap()).collect())
}

fn written(method: Method, response: &impl Message) -> String {
    let (schema, mut text) = (Schema::default(), Vec::new());
    let encoded = Bytes::from(response.encode_to_vec());
    schema.response(method).write_json(&encoded, &mut text);
    assert_eq!(schema.response(method).json_bytes(&encoded), text.len());
    String::from_utf8(text).unwrap()
}

#[test]
fn every_call_is_offered_or_names_a_replacement() {
    let pool = prost_reflect::DescriptorPool::decode(wire::FILE_DESCRIPTOR_SET).unwrap();
    assert_eq!(pool.services().map(|service| service.methods().len()).sum::<usize>(), ROUTES.len());
    for (index, route) in ROUTES.iter().enumerate() {
        assert_eq!(route.method as usize, index);
        assert_eq!(Method::of_grpc_path(route.grpc_path), Some(route.method));
        assert_eq!(Method::of_json_path(&format!("/v3/{}", route.json_path)), Some(route.method));
    }
    assert_eq!(Method::of_json_path("/v3beta/kv/lease/revoke"), Some(Method::LeaseRevoke));
    let json = ["/v3/cluster/member/add", "/v3/maintenance/transfer-leadership"];
    for path in wire::REFUSED_PATHS.iter().chain(&json) {
        let error = refusal(path).unwrap_or_else(|| panic!("{path}"));
        assert_eq!(error.code(), Code::Unimplemented);
        assert!(["`rangedb-cli ", "--certs-dir"].iter().any(|it| error.to_string().contains(it)));
    }
    assert_eq!(refusal("/rangedb.v1.Auth/Login"), None);
}

#[test]
fn requests_are_read_in_every_form_that_clients_send() {
    let expected = wire::RangeRequest {
        key: Bytes::from_static(b"a"),
        range_end: Bytes::from_static(b"\xfb\xff"),
        revision: 100_000_000_000_000,
        sort_order: 2,
        keys_only: true,
        ..Default::default()
    };
    for json in [
        r#"{"key":"YQ==","range_end":"+/8=","revision":"100000000000000","sort_order":"DESCEND","keys_only":true}"#,
        r#"{"key":"YQ==\n","rangeEnd":"-_8=","revision":1e14,"sortOrder":2,"keysOnly":true,"limit":null,"x":[{}]}"#,
    ] {
        let saved = format!("\u{feff}{json}\r\n");
        assert_eq!(read(Method::Range, &saved), Ok(vec![expected.clone()]));
    }
    let json = r#"{"compare":[{"target":"CREATE","create_revision":0}],"success":[{"request_txn":{}},{}]}"#;
    let txn: Vec<wire::TxnRequest> = read(Method::Txn, json).unwrap();
    assert_eq!(txn[0].compare[0].target_union, Some(wire::compare::TargetUnion::CreateRevision(0)));
    assert_eq!(
        txn[0].success.iter().map(|it| it.request.is_some()).collect::<Vec<_>>(),
        [true, false]
    );
    assert_eq!(
        Schema::default().request(Method::Txn).count_nested(&txn[0].encode_to_vec().into()),
        4
    );
    let json = r#"{"compare":[null,{"create_revision":null,"mod_revision":7,"version":7}]}"#;
    let txn: Vec<wire::TxnRequest> = read(Method::Txn, json).unwrap();
    assert_eq!(txn[0].compare[0].target_union, Some(wire::compare::TargetUnion::ModRevision(7)));
    let renewals = read(Method::LeaseKeepAlive, r#"{"ID":-5} {"ID":"6"}"#);
    assert_eq!(renewals, Ok([-5, 6].map(|id| wire::LeaseKeepAliveRequest { id }).to_vec()));
    assert_eq!(read::<wire::PutRequest>(Method::Put, " "), Ok(Vec::new()));
}

#[test]
fn a_wrong_request_is_refused_with_its_cause() {
    let deep = r#"{"success":[{"request_txn":"#.repeat(1000);
    for (method, json, cause) in [
        (Method::Put, r#"{"key":"foo"}"#, "base64 in `key`, not `foo`"),
        (Method::Put, r#"{"key":1}"#, "a base64-encoded string"),
        (Method::Put, r#"{"key":"a b!"}"#, "invalid base64"),
        (Method::Put, r#"{"lease":9223372036854775808}"#, "too large"),
        (Method::Put, r#"{"lease":7.587857e18}"#, "`lease`"),
        (Method::Put, r#"{"lease":[1]}"#, "a 64-bit signed integer"),
        (Method::Put, r#"{"prev_kv":"1"}"#, "a boolean"),
        (Method::Put, "{", "EOF"),
        (Method::Put, "[]", "a map"),
        (Method::Range, r#"{"sort_order":"UP"}"#, "enum value 'UP'"),
        (Method::Txn, r#"{"compare":[{"result":"GRATER"}],"x":1}"#, "enum value 'GRATER'"),
        (Method::Txn, r#"{"success":{}}"#, "a list"),
        (Method::Txn, deep.as_str(), "recursion"),
        (Method::Watch, "{}".repeat(257).as_str(), "at most 256"),
    ] {
        let error = Schema::default().request(method).read_json(json.as_bytes()).unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn responses_are_written_as_etcd_writes_them() {
    let key = |key: &'static str| {
        Some(wire::KeyValue { key: key.into(), mod_revision: 2, ..Default::default() })
    };
    let events = vec![
        wire::Event { r#type: 0, kv: key("a"), prev_kv: None },
        wire::Event { r#type: 1, kv: key("bc"), prev_kv: Some(wire::KeyValue::default()) },
    ];
    let header = Some(wire::ResponseHeader { cluster_id: u64::MAX, ..Default::default() });
    let response = wire::WatchResponse { header, watch_id: -1, events, ..Default::default() };
    let expected = concat!(
        r#"{"header":{"cluster_id":"18446744073709551615"},"watch_id":"-1","events":["#,
        r#"{"kv":{"key":"YQ==","mod_revision":"2"}},"#,
        r#"{"type":"DELETE","kv":{"key":"YmM=","mod_revision":"2"},"prev_kv":{}}]}"#
    );
    assert_eq!(written(Method::Watch, &response), expected);
    let errors = vec!["a\"\n".to_owned(), String::new()];
    let status = wire::StatusResponse { errors, is_learner: true, ..Default::default() };
    assert_eq!(written(Method::Status, &status), r#"{"errors":["a\"\n",""],"isLearner":true}"#);
}

#[test]
fn the_memory_of_a_tree_follows_the_structure_and_not_the_values() {
    let put = |value: &str| tree_bytes(format!(r#"{{"key":"YQ==","value":"{value}"}}"#).as_bytes());
    assert_eq!(put(""), put(&"YWFh".repeat(100_000)));
    assert!(tree_bytes(r#"{"a":0},"#.repeat(1_000).as_bytes()) > 1_000_000);
}

#[tokio::test]
async fn messages_are_found_however_the_body_is_divided() {
    let messages = [0, 1, 300].map(|id| wire::LeaseKeepAliveRequest { id });
    let body = messages.map(|it| framed(&it, it.encoded_len()).unwrap()).concat();
    let read = |body: &[u8], size| {
        let chunks: Vec<_> = body.chunks(size).map(|it| Ok(Bytes::copy_from_slice(it))).collect();
        read_messages(stream::iter(chunks).boxed()).try_collect::<Vec<_>>()
    };
    for size in 1..=body.len() {
        assert_eq!(read(&body, size).await.unwrap(), messages.map(|it| it.encode_to_vec()));
    }
    assert_eq!(read(&body[..7], 4).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(read(&[1, 0, 0, 0, 0], 5).await.unwrap_err().code(), Code::Unimplemented);
}
