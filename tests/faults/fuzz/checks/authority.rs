//! The rewriter of `:authority`, against the HTTP/2 library that reads its output. The input is what a client sends after
//! its preface and settings.

use super::{Subject, block_on};
use bytes::Bytes;
use futures::FutureExt as _;
use rangedb_grpc::Connection;
use rangedb_grpc::connections::{ConnectionLimiter, Evictable};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};
use tokio_util::sync::CancellationToken;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b"\x0a:authority",
        b"\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f",
        b"\x01\x05\0\0\0\x03",
        b"\x09\x04\0\0\0\x01",
        b"\0\x40\0\x01\x04\0\0\0\x01",
        POST,
    ],
};

/// The preface, and a SETTINGS frame without settings.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// `:method: POST`, `:scheme: http` and `:path: /`, from the static table.
const POST: &[u8] = b"\x83\x86\x84";
const FRAME_HEADER_BYTES: usize = 9;
/// One HEADERS frame, and one read of the rewriter.
const HELD_BYTES_MAX: usize = FRAME_HEADER_BYTES + (16 << 10) + (4 << 10);

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a small frame").to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

fn seeds() -> Vec<Vec<u8>> {
    let plain = [POST, b"\x41\x07a:1,b:2"].concat();
    let coded = b"\x0d\xc0\xfd\x06\xe0\x7f";
    let valid = [POST, b"\x41\x04db:1\x40\x01x\x03a,b"].concat();
    let indexed = [POST, b"\xbf\xbe"].concat();
    vec![
        frame(1, 5, 1, &plain),
        frame(1, 5, 1, &[POST, b"\x41\x86", coded].concat()),
        [frame(1, 4, 1, &valid), frame(0, 1, 1, b"body"), frame(1, 5, 3, &indexed)].concat(),
        frame(1, 0x2d, 1, &[b"\x02\0\0\0\0\x10", &valid[..], b"\0\0"].concat()),
        [frame(1, 1, 1, &valid[..7]), frame(9, 4, 1, &valid[7..])].concat(),
        frame(1, 5, 1, &[POST, b"\0\x0a:authority\x02db"].concat()),
        coded.to_vec(),
    ]
}

fn check(input: &[u8]) {
    let sent = [OPENING, input].concat();
    let received = rewritten(&sent, usize::MAX);
    assert_eq!(received.len(), sent.len());
    let part_bytes = 1 + input.len() % 13;
    assert_eq!(rewritten(&sent, part_bytes), received, "in parts of {part_bytes} bytes");

    let (before, after) = (requests(&sent), requests(&received));
    let find = |all: &[(u32, String)], id: u32| all.iter().position(|(other, _)| *other == id);
    // What follows a request that was refused before may have another meaning now.
    if after.iter().all(|(id, _)| find(&before, *id).is_some()) {
        assert_eq!(after, before);
    }
    for (id, request) in &before {
        assert!(find(&after, *id).is_none_or(|at| after[at].1 == *request), "{request}");
    }
    check_as_authority(input);
}

/// Every plain authority is accepted, and every Huffman coded list of addresses.
fn check_as_authority(text: &[u8]) {
    let Some(length) = u8::try_from(text.len()).ok().filter(|length| (1..127).contains(length))
    else {
        return;
    };
    let request = |name: &[u8], length: u8| {
        [OPENING, &frame(1, 5, 1, &[POST, name, &[length], text].concat())].concat()
    };
    let is_accepted =
        |length| requests(&rewritten(&request(b"\x41", length), usize::MAX)).len() == 1;
    assert!(is_accepted(length));
    let decoded = requests(&request(b"\x40\x01x", length | 0x80));
    let decoded =
        decoded.first().and_then(|(_, it)| it.strip_prefix("POST / x=")?.strip_suffix(' '));
    let is_of_address = |byte: u8| byte.is_ascii_alphanumeric() || b".:,-_/".contains(&byte);
    if decoded.is_some_and(|it| !it.is_empty() && it.bytes().all(is_of_address)) {
        assert!(is_accepted(length | 0x80), "{decoded:?}");
    }
}

/// Bytes that arrive in parts.
struct Arriving {
    bytes: Vec<u8>,
    read: Arc<AtomicUsize>,
    part_bytes: usize,
    /// `Some`: whether the next read waits, as every other one does, and all after the last byte.
    waits: Option<bool>,
}

impl AsyncRead for Arriving {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let at = self.read.load(Ordering::Relaxed);
        let count = (self.bytes.len() - at).min(self.part_bytes).min(into.remaining());
        if let Some(waits) = &mut self.waits
            && (std::mem::replace(waits, !*waits) || count == 0)
        {
            return Poll::Pending;
        }
        into.put_slice(&self.bytes[at..at + count]);
        self.read.store(at + count, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

fn rewritten(sent: &[u8], part_bytes: usize) -> Vec<u8> {
    let read = Arc::new(AtomicUsize::new(0));
    let io = Arriving { bytes: sent.to_vec(), read: Arc::clone(&read), part_bytes, waits: None };
    let slot = ConnectionLimiter::new(1, Evictable::Unestablished).admit(&CancellationToken::new());
    block_on(async {
        let mut connection =
            Connection::new(io, slot.expect("a free slot"), 1).with_any_authority();
        let (mut received, mut buffer) = (Vec::new(), vec![0; part_bytes.min(1 << 10) + 3]);
        loop {
            let count = connection.read(&mut buffer).await.expect("reads succeed");
            received.extend_from_slice(&buffer[..count]);
            assert!(read.load(Ordering::Relaxed) - received.len() <= HELD_BYTES_MAX);
            if count == 0 {
                return received;
            }
        }
    })
}

/// The requests that a server accepts, by stream, without their authority.
fn requests(received: &[u8]) -> Vec<(u32, String)> {
    // At most one frame at a time, so that an invalid one does not hide the requests before it.
    let (read, part_bytes) = (Arc::default(), FRAME_HEADER_BYTES);
    let io = Arriving { bytes: received.to_vec(), read, part_bytes, waits: Some(false) };
    let mut accepted = Vec::new();
    {
        let serve = async {
            let io = tokio::io::join(io, tokio::io::sink());
            let mut server = h2::server::Builder::new().handshake::<_, Bytes>(io).await.ok()?;
            loop {
                accepted.push(server.accept().await?.ok()?);
            }
        };
        let mut serve = pin!(serve.map(|_: Option<()>| ()));
        let mut context = Context::from_waker(Waker::noop());
        let polls = received.len() / part_bytes + OPENING.len();
        let _has_ended = (0..polls).any(|_| serve.as_mut().poll(&mut context).is_ready());
    }
    let described = accepted.iter().map(|(request, respond)| {
        let path = request.uri().path_and_query().map_or("", |path| path.as_str());
        let mut text = format!("{} {path} ", request.method());
        for (name, value) in request.headers() {
            text += &format!("{name}={} ", value.as_bytes().escape_ascii());
        }
        (respond.stream_id().as_u32(), text)
    });
    described.collect()
}
