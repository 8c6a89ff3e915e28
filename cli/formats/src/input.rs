//! Turns the bytes of a user's file into UTF-8.
//!
//! Handles compression, byte order marks and encodings. Invariant: NUL, and bytes that an encoding does not define, are
//! an error, never replaced.

use super::ReadError;
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use std::io::{self, BufRead, ErrorKind, Read};

/// The size of one read.
const CHUNK_BYTES: usize = 32 << 10;
/// Signatures are recognised in this many bytes.
const HEAD_BYTES: usize = 512;
/// The window of `zstd --long=31`, 2 GiB, which is the largest that zstd writes. A file's decoder keeps as much of its text
/// in memory as the file's own window has.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// Kinds of files that are not text: the offset of the signature, the signature, and what to do.
const NOT_TEXT: [(usize, &[u8], &str); 9] = [
    (0, b"PK\x03\x04", "a ZIP archive or a workbook; unpack it, or save the sheet as CSV"),
    (0, b"\xd0\xcf\x11\xe0", "an Excel workbook; save the sheet as CSV"),
    (0, b"\xfd7zXZ\0", "compressed with xz; import the output of xzcat"),
    (4, b"1AY&SY", "compressed with bzip2; import the output of bzcat"),
    (0, b"\x1f\x8b\x08", "compressed twice; import the output of zcat"),
    (257, b"ustar\0", "a tar archive; unpack it"),
    (257, b"ustar  \0", "a tar archive; unpack it"),
    (0, b"\xff\xfe\0\0", "UTF-32; save it as UTF-8"),
    (0, b"\0\0\xfe\xff", "UTF-32; save it as UTF-8"),
];

/// The encoding that the user names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Charset {
    /// The bytes are taken as they are.
    Binary,
    Text(&'static Encoding),
}

impl std::str::FromStr for Charset {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let name = name.to_ascii_lowercase();
        // Common names that the Encoding Standard does not list.
        let label = match name.as_str() {
            "binary" => return Ok(Self::Binary),
            "latin-1" => "latin1",
            "cp932" => "shift_jis",
            "cp936" => "gbk",
            "cp949" => "euc-kr",
            "utf16" | "utf-16-le" => "utf-16le",
            "utf-16-be" => "utf-16be",
            label => label,
        };
        Encoding::for_label_no_replacement(label.as_bytes()).map(Self::Text).ok_or_else(|| {
            "give a name like utf-8, utf-16le, windows-1252, shift_jis or gbk, or binary".to_owned()
        })
    }
}

/// A buffered reader that can look any distance ahead.
pub struct Input {
    buffer: Vec<u8>,
    /// The bytes of `buffer` before this one are consumed.
    at: usize,
    /// `None` after the end, which a terminal reports only once.
    rest: Option<Box<dyn Read + Send>>,
}

impl Input {
    pub fn new(rest: impl Read + Send + 'static) -> Self {
        Self { buffer: Vec::new(), at: 0, rest: Some(Box::new(rest)) }
    }

    /// The next `bytes` bytes, or fewer at the end, without consuming them.
    pub fn peek(&mut self, bytes: usize) -> io::Result<&[u8]> {
        self.fill(bytes)?;
        Ok(self.buffered(bytes))
    }

    /// Up to `bytes` of the bytes that were read ahead.
    pub fn buffered(&self, bytes: usize) -> &[u8] {
        let buffered = &self.buffer[self.at..];
        &buffered[..buffered.len().min(bytes)]
    }

    /// Reads until `bytes` bytes are buffered, or the input ends.
    pub fn fill(&mut self, bytes: usize) -> io::Result<()> {
        while self.buffer.len() - self.at < bytes {
            let Some(rest) = &mut self.rest else { break };
            self.buffer.drain(..std::mem::take(&mut self.at));
            let mut chunk = [0; CHUNK_BYTES];
            match rest.read(&mut chunk) {
                Ok(0) => self.rest = None,
                Ok(read) => self.buffer.extend_from_slice(&chunk[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Read for Input {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(target)?;
        self.consume(read);
        Ok(read)
    }
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.fill(1)?;
        Ok(&self.buffer[self.at..])
    }

    fn consume(&mut self, bytes: usize) {
        self.at += bytes;
    }
}

/// Removes compression and encoding. Returns the text, and the names of what was removed.
pub fn open(
    input: impl Read + Send + 'static,
    charset: Option<Charset>,
) -> Result<(Input, Vec<String>), ReadError> {
    let failed = |error| ReadError::of_io(1, error);
    let (mut input, compression) = decompress(Input::new(input)).map_err(failed)?;
    let head = input.peek(HEAD_BYTES).map_err(failed)?;
    for (offset, signature, what) in NOT_TEXT {
        if head.get(offset..).is_some_and(|rest| rest.starts_with(signature)) {
            return Err(ReadError::Form(format!("the file is {what}")));
        }
    }
    let named = match charset {
        Some(Charset::Binary) => {
            return Ok((input, Vec::from_iter(compression.map(str::to_owned))));
        }
        Some(Charset::Text(encoding)) => encoding,
        None => UTF_8,
    };
    let (encoding, mark_bytes) = Encoding::for_bom(head).unwrap_or((named, 0));
    input.consume(mark_bytes);
    let mut layers = Vec::new();
    if encoding != UTF_8 {
        layers.push(encoding.name().to_owned());
        let decoder = encoding.new_decoder_without_bom_handling();
        input = Input::new(Decoded { bytes: input, decoder, state: DecoderResult::OutputFull });
    } else if mark_bytes > 0 {
        layers.push("UTF-8 with a byte order mark".to_owned());
    }
    layers.extend(compression.map(str::to_owned));
    Ok((Input::new(Checked { text: input, encoding }), layers))
}

fn decompress(mut input: Input) -> io::Result<(Input, Option<&'static str>)> {
    let (name, decoder): (_, Box<dyn Read + Send>) = match *input.peek(4)? {
        [0x1f, 0x8b, ..] => ("gzip", Box::new(flate2::bufread::MultiGzDecoder::new(input))),
        // The second is a skippable frame, with which the output of pzstd begins.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
            let mut decoder = zstd::Decoder::with_buffer(input)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            ("zstd", Box::new(decoder))
        }
        _ => return Ok((input, None)),
    };
    Ok((Input::new(Decompressed { name, decoder }), Some(name)))
}

/// Names the compression in the errors of its decoder.
struct Decompressed {
    name: &'static str,
    decoder: Box<dyn Read + Send>,
}

impl Read for Decompressed {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(target).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            // zstd gives its errors only as text.
            None if error.to_string().contains("memory") => invalid(format!(
                "the zstd data needs more memory than is available, or than 2 GiB; compress it without --long: {error}"
            )),
            None => invalid(format!("the {} data is damaged or cut off: {error}", self.name)),
        })
    }
}

/// Decodes to UTF-8, and fails at the first malformed bytes. `encoding_rs_io` would replace them by U+FFFD, which a text
/// may also contain. Only [`Input`] reads it, whose buffer has room for any character.
struct Decoded {
    bytes: Input,
    decoder: Decoder,
    /// `InputEmpty` only after the end of the file.
    state: DecoderResult,
}

impl Read for Decoded {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        while self.state == DecoderResult::OutputFull {
            let bytes = self.bytes.fill_buf()?;
            let is_last = bytes.is_empty();
            let (state, read, written) =
                self.decoder.decode_to_utf8_without_replacement(bytes, target, is_last);
            self.bytes.consume(read);
            if is_last || state != DecoderResult::InputEmpty {
                self.state = state;
            }
            if written > 0 {
                return Ok(written);
            }
        }
        match self.state {
            DecoderResult::Malformed(..) => {
                Err(unreadable(self.decoder.encoding(), "is malformed"))
            }
            _ => Ok(0),
        }
    }
}

/// Fails at the first NUL. The readers of the formats check UTF-8 themselves, record by record.
struct Checked {
    text: Input,
    encoding: &'static Encoding,
}

impl Read for Checked {
    fn read(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let text = self.text.fill_buf()?;
        let fault = memchr::memchr(0, text);
        if fault == Some(0) {
            return Err(unreadable(self.encoding, "has a NUL byte"));
        }
        let read = (&text[..fault.unwrap_or(text.len())]).read(target)?;
        self.text.consume(read);
        Ok(read)
    }
}

fn unreadable(encoding: &'static Encoding, what: &str) -> io::Error {
    invalid(format!(
        "read as {}, the text {what}; save it as UTF-8, or name its encoding for an import with --encoding",
        encoding.name()
    ))
}

fn invalid(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}
