//! Decompresses the messages of a gRPC request, so that services, queues and limits see only plain ones.
//!
//! The end of gzip data states its plain length. That length is passed on first, as the prefix of a message, and the
//! message is decompressed only when its reader asks for more. So the reader can refuse the length, or reserve memory
//! for it. tonic's own decompression would take the memory of a whole message for a request of a few KiB.

use super::request_body::RequestReservation;
use axum::body::{Body, BodyDataStream, Bytes};
use flate2::bufread::MultiGzDecoder;
use futures::{TryStreamExt as _, stream};
use std::io::Read as _;
use tonic::Status;

/// Before each message: a flag that is 1 if it is compressed, and its length.
const PREFIX_BYTES: usize = 5;

/// `body` must already limit the length of its messages, and reserve their memory. The reader of the result reserves that
/// of the plain messages, in `reservation`.
pub(super) fn decompressed(body: Body, reservation: RequestReservation) -> Body {
    let body = body.into_data_stream();
    let reader = Reader { body, reservation, received: Bytes::new(), announced: None };
    Body::from_stream(stream::try_unfold(reader, |mut reader| async move {
        Ok::<_, Status>(reader.next_part().await?.map(|part| (part, reader)))
    }))
}

struct Reader {
    body: BodyDataStream,
    reservation: RequestReservation,
    /// The rest of the last frame.
    received: Bytes,
    /// A compressed message whose prefix was passed on, and its plain length.
    announced: Option<(Vec<u8>, u32)>,
}

impl Reader {
    async fn next_part(&mut self) -> Result<Option<Vec<u8>>, Status> {
        if let Some((message, length)) = self.announced.take() {
            return decompress(message, length, self.reservation.clone()).await.map(Some);
        }
        if !self.receive().await? {
            return Ok(None);
        }
        let mut part = Vec::new();
        self.append_to(&mut part, PREFIX_BYTES).await?;
        let length = u32::from_be_bytes([part[1], part[2], part[3], part[4]]) as usize;
        if part[0] != 1 {
            // Clients leave a message plain if gzip would not shorten it.
            self.append_to(&mut part, length).await?;
            return Ok(Some(part));
        }
        let mut message = Vec::new();
        self.append_to(&mut message, length).await?;
        let length = u32::from_le_bytes(*message.last_chunk().ok_or_else(damaged)?);
        if length == 0 {
            // The prefix is the whole message, so the check cannot follow it.
            decompress(message, length, self.reservation.clone()).await?;
        } else {
            self.announced = Some((message, length));
        }
        Ok(Some([0].into_iter().chain(length.to_be_bytes()).collect()))
    }

    /// Waits until some bytes are there. False at the end of the body.
    async fn receive(&mut self) -> Result<bool, Status> {
        while self.received.is_empty() {
            let next = self.body.try_next().await.map_err(|it| Status::from_error(it.into()))?;
            let Some(data) = next else { return Ok(false) };
            self.received = data;
        }
        Ok(true)
    }

    async fn append_to(&mut self, target: &mut Vec<u8>, mut length: usize) -> Result<(), Status> {
        target.reserve_exact(length);
        while length > 0 {
            if !self.receive().await? {
                return Err(Status::invalid_argument("the request ends within a message"));
            }
            let part = self.received.split_to(length.min(self.received.len()));
            target.extend_from_slice(&part);
            length -= part.len();
        }
        Ok(())
    }
}

/// Fails unless the plain message has exactly `length` bytes.
async fn decompress(
    message: Vec<u8>,
    length: u32,
    reservation: RequestReservation,
) -> Result<Vec<u8>, Status> {
    let work = move || {
        // The work goes on if the call is cancelled.
        let _until_done = reservation;
        let mut plain = Vec::with_capacity(length as usize);
        let mut decoder = MultiGzDecoder::new(&message[..]);
        let read = decoder.by_ref().take(length.into()).read_to_end(&mut plain);
        // Only the read of the end compares the checksum.
        let is_whole = read.is_ok_and(|read| read == length as usize)
            && decoder.read(&mut [0]).is_ok_and(|further| further == 0);
        is_whole.then_some(plain)
    };
    rangedb_host::blocking(work).await.ok_or_else(damaged)
}

fn damaged() -> Status {
    Status::invalid_argument("a compressed message is not one whole stream of gzip")
}
