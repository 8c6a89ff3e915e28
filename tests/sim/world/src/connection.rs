//! TCP connections: ordered, with a window, and with retransmission over a link that was cut.

use crate::events::{self, now};
use crate::machine::Machine;
use crate::{network, random, sites, trace};
use bytes::{Buf as _, BytesMut};
use rangedb_host::net::ByteStream;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::mem::ManuallyDrop;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Within a site, a write waits while this much is on the way or unread.
const WINDOW_BYTES: usize = 256 << 10;

enum Segment {
    Data(Vec<u8>),
    End,
    Reset,
}

/// One end of a connection. The two ends are neighbours in [`ENDS`], so the peer of `index` is `index ^ 1`. The
/// first of them has opened the connection.
struct End {
    machine: Machine,
    /// What this end has sent, with the earliest arrival. Invariant: if there is any, one `deliver` is due.
    sent: VecDeque<(Duration, Segment)>,
    unread_by_peer: usize,
    received: BytesMut,
    peer_has_ended: bool,
    /// By its owner, or by a reset.
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

thread_local! {
    static ENDS: RefCell<ManuallyDrop<Vec<End>>> = RefCell::default();
}

impl End {
    fn new(machine: Machine) -> Self {
        Self {
            machine,
            sent: VecDeque::new(),
            unread_by_peer: 0,
            received: BytesMut::new(),
            peer_has_ended: false,
            is_closed: false,
            reader: None,
            writer: None,
        }
    }

    fn reset(&mut self) {
        self.is_closed = true;
        self.sent.iter_mut().for_each(|(_, segment)| *segment = Segment::Reset);
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

fn wake(waker: &mut Option<Waker>) {
    waker.take().into_iter().for_each(Waker::wake);
}

fn send(ends: &mut [End], from: usize, segment: Segment) {
    let bytes = if let Segment::Data(bytes) = &segment { bytes.len() } else { 0 };
    let arrival = now() + network::latency(ends[from].machine, ends[from ^ 1].machine, bytes);
    if ends[from].sent.is_empty() {
        deliver_at(arrival, from);
    }
    ends[from].sent.push_back((arrival, segment));
}

fn deliver_at(time: Duration, from: usize) {
    events::add(time, move || ENDS.with_borrow_mut(|ends| deliver(ends, from)));
}

fn deliver(ends: &mut [End], from: usize) {
    let (to, sender) = (from ^ 1, ends[from].machine);
    if !sender.state().has_power.get() || (ends[from].is_closed && ends[to].is_closed) {
        return ends[from].sent.clear();
    }
    let is_barred = network::barrier(ends[from & !1].machine, ends[from | 1].machine).is_some();
    if is_barred || !network::delivers(sender, ends[to].machine) {
        return deliver_at(now() + random::millis(200..=800), from);
    }
    while let Some((_, segment)) = ends[from].sent.pop_front_if(|(arrival, _)| *arrival <= now()) {
        match segment {
            Segment::Data(_) if ends[to].is_closed => send(ends, to, Segment::Reset),
            Segment::Data(bytes) => ends[to].received.extend_from_slice(&bytes),
            Segment::End => ends[to].peer_has_ended |= !ends[to].is_closed,
            Segment::Reset => ends[to].reset(),
        }
    }
    wake(&mut ends[to].reader);
    if let Some((arrival, _)) = ends[from].sent.front() {
        deliver_at(*arrival, from);
    }
}

fn close(ends: &mut [End], index: usize) {
    if !std::mem::replace(&mut ends[index].is_closed, true) {
        let has_read_all = std::mem::take(&mut ends[index].received).is_empty();
        send(ends, index, if has_read_all { Segment::End } else { Segment::Reset });
    }
}

pub(crate) fn close_all(machine: Machine) {
    ENDS.with_borrow_mut(|ends| {
        for index in 0..ends.len() {
            if ends[index].machine == machine {
                close(ends, index);
            }
        }
    });
}

pub(crate) fn reset_opened(caller: Machine, callee: Machine) {
    ENDS.with_borrow_mut(|ends| {
        for pair in ends.chunks_mut(2) {
            if (pair[0].machine, pair[1].machine) == (caller, callee) {
                pair.iter_mut().for_each(End::reset);
            }
        }
    });
}

#[derive(Debug)]
pub(crate) struct Stream(usize, SocketAddr);

impl Stream {
    /// Each machine with its port.
    pub fn pair(caller: (Machine, u16), callee: (Machine, u16)) -> (Self, Self) {
        let address = |(machine, port): (Machine, u16)| SocketAddr::new(machine.ip(), port);
        ENDS.with_borrow_mut(|ends| {
            ends.extend([End::new(caller.0), End::new(callee.0)]);
            (Self(ends.len() - 2, address(callee)), Self(ends.len() - 1, address(caller)))
        })
    }
}

impl ByteStream for Stream {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.1)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        ENDS.with_borrow_mut(|ends| close(ends, self.0));
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ENDS.with_borrow_mut(|ends| {
            let end = &mut ends[self.0];
            if end.received.is_empty() && !end.peer_has_ended {
                if end.is_closed {
                    return Poll::Ready(Err(io::Error::from_raw_os_error(libc::ECONNRESET)));
                }
                end.reader = Some(context.waker().clone());
                return Poll::Pending;
            }
            let length = end.received.len().min(into.remaining());
            into.put_slice(&end.received[..length]);
            end.received.advance(length);
            let peer = &mut ends[self.0 ^ 1];
            peer.unread_by_peer -= length;
            wake(&mut peer.writer);
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ENDS.with_borrow_mut(|ends| {
            let (from, to) = (ends[self.0].machine, ends[self.0 ^ 1].machine);
            let (end, window) =
                (&mut ends[self.0], WINDOW_BYTES + sites::in_flight_bytes(from, to));
            if end.is_closed {
                return Poll::Ready(Err(io::Error::from_raw_os_error(libc::EPIPE)));
            }
            if end.unread_by_peer >= window {
                end.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            let bytes = &bytes[..bytes.len().min(window - end.unread_by_peer)];
            end.unread_by_peer += bytes.len();
            trace::add(bytes);
            let length = sites::segment_bytes_max(from, to);
            bytes
                .chunks(length)
                .for_each(|piece| send(ends, self.0, Segment::Data(piece.to_vec())));
            Poll::Ready(Ok(bytes.len()))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        ENDS.with_borrow_mut(|ends| send(ends, self.0, Segment::End));
        Poll::Ready(Ok(()))
    }
}
