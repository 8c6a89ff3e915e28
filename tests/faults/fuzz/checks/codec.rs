//! The codec that counts list elements, against the plain decoder. The input is the kind of request, the logarithm of how
//! often the message is repeated (which appends to its lists), and the message.

use super::{ERROR_BYTES_MAX, Subject, block_on};
use bytes::Bytes;
use http_body::{Body, Frame};
use prost::{Message, Name};
use rangedb_proto::codec::{BoundedCodec, PIPELINE_OPERATIONS_MAX};
use rangedb_proto::v1::{self, pipeline_operation::Operation};
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::codec::Codec as _;
use tonic::{Status, Streaming};

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b"\x0a\0",
        b"\x12\0",
        b"\x8a\0\0",
        b"\x7b\x7c",
        b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    ],
};

/// Enough to exceed the limits of calls. Those of transactions need megabytes, and have unit tests.
const MESSAGE_BYTES_MAX: usize = 72 << 10;
const CALL_ELEMENTS_MAX: usize = 20_000;
const TRANSACTION_ELEMENTS_MAX: usize = 1_000_100;

fn seeds() -> Vec<Vec<u8>> {
    let get = v1::BatchGetRequest { keys: vec!["a".into(), Bytes::new()], context: None };
    let operation = Some(Operation::BatchGet(get.clone()));
    let operations =
        vec![v1::PipelineOperation { tag: 1, timeout_ms: 5, operation, ..Default::default() }];
    let reads = v1::TransactionReads { keys: get.keys.clone(), spans: vec![Default::default()] };
    let commit = v1::CommitRequest { reads: Some(reads), ..Default::default() };
    let mut seeds = vec![
        [&[0, 1], &v1::PipelineRequest { operations }.encode_to_vec()[..]].concat(),
        [&[1, 1], &get.encode_to_vec()[..]].concat(),
        [&[5, 1], &commit.encode_to_vec()[..]].concat(),
    ];
    for (kind, list) in [(0, 1), (1, 1), (2, 2), (3, 1), (4, 2), (6, 3), (7, 2), (8, 1)] {
        seeds.extend([0, 15].map(|repeated| vec![kind, repeated, list << 3 | 2, 0]));
    }
    seeds
}

fn check(input: &[u8]) {
    let [kind, repeated, part @ ..] = input else { return };
    let message =
        part.repeat((1 << (repeated % 16)).min(1 + MESSAGE_BYTES_MAX / part.len().max(1)));
    let (call, transaction) = (CALL_ELEMENTS_MAX, TRANSACTION_ELEMENTS_MAX);
    match kind % 9 {
        0 => compare(&message, PIPELINE_OPERATIONS_MAX, |it: &v1::PipelineRequest| {
            it.operations.len()
        }),
        1 => compare(&message, call, |it: &v1::BatchGetRequest| it.keys.len()),
        2 => compare(&message, call, |it: &v1::ConditionalRequest| {
            it.conditions.len() + it.then.len() + it.otherwise.len()
        }),
        3 => compare(&message, transaction, |it: &v1::BatchRequest| it.writes.len()),
        4 => compare(&message, transaction, |it: &v1::AcquireRequest| it.writes.len()),
        5 => compare(&message, transaction, |it: &v1::CommitRequest| it.writes.len()),
        6 => compare(&message, call, |it: &v1::PutUserRequest| it.roles.len()),
        7 => compare(&message, call, |it: &v1::PutRoleRequest| it.grants.len()),
        _ => compare(&message, call, |it: &v1::CreateApiKeyRequest| it.roles.len()),
    }
}

fn compare<M>(message: &[u8], elements_max: usize, elements: fn(&M) -> usize)
where
    M: Message + Name + Default + PartialEq + 'static,
{
    let length = u32::try_from(message.len()).expect("a small message").to_be_bytes();
    let body = OneFrame(Some([&[0], &length[..], message].concat().into()));
    let decoder = BoundedCodec::<(), M>::default().decoder();
    let bounded = block_on(Streaming::new_request(decoder, body, None, None).message());
    match (bounded, M::decode(message)) {
        (Ok(Some(bounded)), Ok(plain)) => {
            assert!(bounded == plain, "the decoders differ for {}", M::NAME);
            assert!(elements(&bounded) <= elements_max, "{} has too many elements", M::NAME);
        }
        (Ok(_), _) => panic!("an invalid {} was accepted", M::NAME),
        (Err(status), plain) => {
            assert!(status.message().len() < ERROR_BYTES_MAX);
            // Every field takes at least one byte.
            let is_over = status.message().contains("more than") && message.len() > elements_max;
            assert!(plain.is_err() || is_over, "a valid {} was refused: {status}", M::NAME);
        }
    }
}

struct OneFrame(Option<Bytes>);

impl Body for OneFrame {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.take().map(|bytes| Ok(Frame::data(bytes))))
    }
}
