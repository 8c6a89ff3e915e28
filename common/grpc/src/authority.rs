//! Accepts requests whose `:authority` is not a valid host.
//!
//! A client that is configured with several addresses, such as `ipv4:10.0.0.1:8081,10.0.0.2:8081`, sends all of them as
//! the `:authority` of its requests. The HTTP/2 library resets such streams before the server sees them, because the
//! text is not a host and port. The server does not use the authority, so this module replaces it in the received bytes
//! with a host of the same length. All lengths stay the same, before and after Huffman coding, so that both ends keep
//! the same compression table (RFC 7541, section 4.1).
//!
//! Invariant: all other bytes are passed on unchanged and in order; at most one HEADERS frame is held back.

use crate::PREFACE_BYTES;
use std::io::{self, Cursor};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};

/// RFC 9113, section 3.4.
const PREFACE: &[u8; PREFACE_BYTES] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// RFC 9113, section 4.1.
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const WITH_PRIORITY: u8 = 0x20;
/// The default limit of HTTP/2, which applies because the server does not raise it.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// The index of the field in the static table, and its name as a plain and a Huffman coded string.
const AUTHORITY_INDEX: usize = 1;
const AUTHORITY: &[u8] = b":authority";
const AUTHORITY_CODED: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];

/// Bytes that were read from one connection and not passed on yet.
#[derive(Debug, Default)]
pub struct AuthorityRewriter {
    /// The number of bytes that have arrived of the preface.
    preface_bytes: usize,
    /// The number of bytes to pass on unchanged: the preface, the rest of a frame, or all bytes of HTTP/1.
    passing: usize,
    /// The beginning of a frame that must be complete before it is passed on.
    held: Vec<u8>,
    /// Bytes to pass on, from the position of the cursor.
    ready: Cursor<Vec<u8>>,
    /// HEADERS frames since [`Self::take_calls`].
    calls: usize,
}

impl AuthorityRewriter {
    /// Reads from `io` and replaces authorities.
    pub fn poll_read<T: AsyncRead>(
        &mut self,
        mut io: Pin<&mut T>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.ready.position() < self.ready.get_ref().len() as u64 {
                return Pin::new(&mut self.ready).poll_read(cx, into);
            }
            if self.held.is_empty() {
                let before = into.filled().len();
                ready!(io.as_mut().poll_read(cx, into))?;
                let read = into.filled().len() - before;
                let passing = self.scan(&mut into.filled_mut()[before..]);
                self.held.extend_from_slice(&into.filled()[before + passing..]);
                into.set_filled(before + passing);
                if passing > 0 || read == 0 {
                    return Poll::Ready(Ok(()));
                }
                continue;
            }
            let mut buffer = [0; 4 << 10];
            let mut more = ReadBuf::new(&mut buffer);
            ready!(io.as_mut().poll_read(cx, &mut more))?;
            let mut bytes = std::mem::take(&mut self.held);
            if !more.filled().is_empty() {
                bytes.extend_from_slice(more.filled());
                let passing = self.scan(&mut bytes);
                self.held = bytes.split_off(passing);
            }
            // At the end of the connection an incomplete frame is passed on as well.
            self.ready = Cursor::new(bytes);
        }
    }

    /// Returns the number of calls that were received, and resets it. Trailers count as calls.
    pub fn take_calls(&mut self) -> usize {
        std::mem::take(&mut self.calls)
    }

    /// Replaces the authorities in these bytes and returns how many bytes can be passed on.
    fn scan(&mut self, bytes: &mut [u8]) -> usize {
        if self.preface_bytes < PREFACE_BYTES {
            let missing = &PREFACE[self.preface_bytes..];
            let expected = &missing[..bytes.len().min(missing.len())];
            self.preface_bytes += expected.len();
            let passing = if bytes.starts_with(expected) { expected.len() } else { usize::MAX };
            self.passing = self.passing.max(passing);
        }
        let mut at = self.passing.min(bytes.len());
        self.passing -= at;
        while let Some(&[high, middle, low, kind, flags, ..]) = bytes.get(at..) {
            let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
            let end = at + FRAME_HEADER_BYTES + length;
            if kind == HEADERS && length <= FRAME_BYTES_MAX {
                let Some(payload) = bytes.get_mut(at + FRAME_HEADER_BYTES..end) else { break };
                replace_in_frame(payload, flags);
                self.calls += 1;
            } else if end > bytes.len() {
                self.passing = end - bytes.len();
                return bytes.len();
            }
            at = end;
        }
        at
    }
}

fn replace_in_frame(payload: &mut [u8], flags: u8) {
    let (mut start, mut end) = (0, payload.len());
    if flags & PADDED != 0 {
        start = 1;
        end = end.saturating_sub(payload.first().copied().unwrap_or_default().into());
    }
    if flags & WITH_PRIORITY != 0 {
        start += 5;
    }
    if let Some(block) = payload.get_mut(start..end) {
        // The HTTP/2 library rejects malformed blocks.
        let _understood = replace_in_block(block);
    }
}

/// Iterates over the fields of a header block (RFC 7541, section 6). `None` if the block ends inside a field.
fn replace_in_block(block: &mut [u8]) -> Option<()> {
    let mut at = 0;
    while let Some(first) = block.get(at).copied() {
        let name = match first {
            0x80.. => {
                integer(block, &mut at, 7)?;
                continue;
            }
            0x40.. => integer(block, &mut at, 6)?,
            0x20.. => {
                integer(block, &mut at, 5)?;
                continue;
            }
            _ => integer(block, &mut at, 4)?,
        };
        let is_authority = if name == 0 {
            let (name, is_coded) = text(block, &mut at)?;
            block[name] == *(if is_coded { AUTHORITY_CODED } else { AUTHORITY })
        } else {
            name == AUTHORITY_INDEX
        };
        let (value, is_coded) = text(block, &mut at)?;
        if !is_authority {
            continue;
        }
        if is_coded {
            replace_coded(&mut block[value]);
        } else {
            block[value].fill(b'0');
        }
    }
    Some(())
}

/// Decodes an integer (RFC 7541, section 5.1).
fn integer(block: &[u8], at: &mut usize, prefix_bits: u32) -> Option<usize> {
    let mut next = || {
        let byte = block.get(*at).copied();
        *at += 1;
        byte.map(usize::from)
    };
    let most = (1 << prefix_bits) - 1;
    let mut value = next()? & most;
    if value < most {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// The position of a string literal, and whether it is Huffman coded (section 5.2).
fn text(block: &[u8], at: &mut usize) -> Option<(Range<usize>, bool)> {
    let is_coded = block.get(*at)? & 0x80 != 0;
    let length = integer(block, at, 7)?;
    let range = *at..*at + length;
    *at = range.end;
    (range.end <= block.len()).then_some((range, is_coded))
}

/// For each code length: the upper bound (exclusive) of the codes, as the next 15 bits of the input. The lower bound is
/// the upper bound of the previous length (RFC 7541, appendix B). Longer codes stand for characters that do not occur
/// in a host.
const CODES: [(usize, u32); 10] = [
    (5, 0x0a << 10),
    (6, 0x2e << 9),
    (7, 0x7c << 8),
    (8, 0xfe << 7),
    (10, 0x3fd << 5),
    (11, 0x7fd << 4),
    (12, 0xffc << 3),
    (13, 0x1ffe << 2),
    (14, 0x3ffe << 1),
    (15, 0x7fff),
];

/// Characters with codes of 5 to 8 bits: `0`, `3`, `B` and `X`.
const FILLERS: [(u32, usize); 4] = [(0x00, 5), (0x19, 6), (0x5d, 7), (0xfc, 8)];

/// The bit at an index. After the end all bits are ones.
fn bit(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at / 8).map_or(1, |byte| u32::from(byte >> (7 - at % 8)) & 1)
}

/// The number of characters in a Huffman coded string; `None` if it has characters that do not occur in a host.
fn characters(bytes: &[u8]) -> Option<usize> {
    let (mut at, mut count) = (0, 0);
    let bits = bytes.len() * 8;
    while at < bits {
        let next = (0..15).fold(0, |next, offset| next << 1 | bit(bytes, at + offset));
        let Some((length, _)) = CODES.iter().find(|(_, above)| next < *above) else {
            return (bits - at < 8).then_some(count);
        };
        at += length;
        count += 1;
    }
    (at == bits).then_some(count)
}

/// Replaces a Huffman coded string with another one that has the same number of characters and bytes.
fn replace_coded(bytes: &mut [u8]) {
    let Some(count) = characters(bytes) else { return };
    let bits = bytes.len() * 8;
    let (shortest, longest) = (count * FILLERS[0].1, count * FILLERS[3].1);
    if longest + 8 <= bits {
        return;
    }
    let mut surplus = bits.min(longest) - shortest;
    bytes.fill(0xff);
    let mut at = 0;
    for _ in 0..count {
        let longer = surplus.min(FILLERS.len() - 1);
        surplus -= longer;
        let (code, length) = FILLERS[longer];
        for place in (0..length).rev() {
            if code >> place & 1 == 0 {
                bytes[at / 8] &= !(1 << (7 - at % 8));
            }
            at += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncWriteExt as _, duplex};

    /// `1:1,1:1`, which is not a valid host.
    const TWO_ADDRESSES: [u8; 6] = [0x0d, 0xc0, 0xfd, 0x06, 0xe0, 0x7f];

    #[test]
    fn a_coded_text_keeps_its_characters_and_bytes() {
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(characters(&example), Some("www.example.com".len()));
        assert_eq!(characters(&TWO_ADDRESSES), Some(7));
        for text in [&example[..], &TWO_ADDRESSES] {
            let mut replaced = text.to_vec();
            replace_coded(&mut replaced);
            assert_ne!(replaced, text);
            assert_eq!(characters(&replaced), characters(text));
        }
    }

    #[test]
    fn only_authorities_are_replaced() {
        let field = |name: &[u8], value: &[u8]| {
            [name, &[u8::try_from(value.len()).unwrap()], value].concat()
        };
        let named = [&[0x40, 10][..], AUTHORITY].concat();
        let coded = [&[0x00, 0x88][..], AUTHORITY_CODED].concat();
        let block = |authority: &[u8]| {
            let fields = [
                vec![0x82, 0x3f, 0x01],
                field(&[0x41], authority),
                field(&[0x44], b"/a:1,b:2"),
                field(&named, authority),
                field(&coded, authority),
                field(&[0x0f, 0x2b], b"c:1,d:2"),
            ];
            fields.concat()
        };
        let mut replaced = block(b"a:1,b:2");
        replace_in_block(&mut replaced).unwrap();
        assert_eq!(replaced, block(b"0000000"));
        let mut cut = block(b"a:1,b:2")[..6].to_vec();
        assert_eq!(replace_in_block(&mut cut), None);
    }

    #[test]
    fn nothing_of_http_1_is_held_back() {
        let mut rewriter = AuthorityRewriter::default();
        for part in ["P", "OST /v3/kv/range HTTP/1.1\r\n", "\r\n"] {
            assert_eq!(rewriter.scan(&mut part.as_bytes().to_vec()), part.len());
        }
    }

    #[tokio::test]
    async fn bytes_are_passed_on_in_order() {
        let frame = |kind: u8, flags: u8, payload: &[u8]| {
            let length = u8::try_from(payload.len()).unwrap();
            [&[0, 0, length, kind, flags, 0, 0, 0, 1][..], payload].concat()
        };
        let all = |authority: &[u8]| {
            let mut headers = vec![2, 0x41, 3];
            headers.extend_from_slice(authority);
            headers.extend_from_slice(&[0, 0]);
            let frames = [
                PREFACE.to_vec(),
                frame(4, 0, b""),
                frame(HEADERS, PADDED, &headers),
                frame(0, 0, b"some data"),
                frame(HEADERS, 0, &headers[1..6]),
                vec![0, 0],
            ];
            frames.concat()
        };
        for part in [1, 2, 10, 33, 1_000] {
            let (mut client, mut server) = duplex(1_000);
            let sent = all(b"x:,");
            let reading = tokio::spawn(async move {
                let mut authority_rewriter = AuthorityRewriter::default();
                let mut read = Vec::new();
                loop {
                    let mut buffer = [0; 16];
                    let mut into = ReadBuf::new(&mut buffer);
                    std::future::poll_fn(|cx| {
                        authority_rewriter.poll_read(Pin::new(&mut server), cx, &mut into)
                    })
                    .await
                    .unwrap();
                    if into.filled().is_empty() {
                        return read;
                    }
                    read.extend_from_slice(into.filled());
                }
            });
            for bytes in sent.chunks(part) {
                client.write_all(bytes).await.unwrap();
                tokio::task::yield_now().await;
            }
            drop(client);
            assert_eq!(reading.await.unwrap(), all(b"000"), "in parts of {part}");
        }
    }
}
