//! Decodes keys in URIs.
//!
//! They are percent-encoded or in base64url. Invariant: any key has a text that is decoded to exactly its bytes.

use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use rangedb_gateway_core::errors::Failure;

/// Accepts texts with and without padding. Encodes without.
pub const BASE64_URL: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The part of a URI that a text comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Path,
    /// A plus sign means a space, as in the queries that browsers and HTTP libraries make of forms.
    Query,
}

/// Decodes `%XX` once. `field` names the text in the error.
pub fn percent_decode(field: &'static str, text: &str, part: Part) -> Result<Vec<u8>, Failure> {
    let is_plus_a_space = part == Part::Query && text.contains('+');
    let spaced = is_plus_a_space.then(|| text.replace('+', " "));
    let decoded: Vec<u8> = percent_decode_str(spaced.as_deref().unwrap_or(text)).collect();
    // The library keeps an invalid escape as it is. A valid one becomes two bytes shorter.
    if decoded.len() + 2 * text.matches('%').count() != text.len() {
        let message = "a percent sign must be followed by two hexadecimal digits; write `%25` for the sign itself";
        return Err(Failure::invalid(field, message));
    }
    Ok(decoded)
}

/// The key that percent-decoded bytes stand for: themselves, or what they contain as base64url.
pub fn key_bytes(field: &'static str, bytes: Vec<u8>, is_base64: bool) -> Result<Bytes, Failure> {
    if !is_base64 {
        return Ok(bytes.into());
    }
    let decoded = BASE64_URL.decode(bytes).map(Bytes::from);
    decoded.map_err(|error| Failure::invalid(field, format!("not valid base64url: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> Option<Vec<u8>> {
        percent_decode("key", text, Part::Path).ok()
    }

    #[test]
    fn a_text_is_decoded_once() {
        assert_eq!(path("a%2Fb/..%00%ff").unwrap(), b"a/b/..\0\xff");
        assert_eq!(path("%2541").unwrap(), b"%41");
        assert_eq!(path("a+b").unwrap(), b"a+b");
        assert_eq!(percent_decode("key", "a+b%2B", Part::Query).unwrap(), b"a b+");
        assert_eq!(path("é").unwrap(), "é".as_bytes());
    }

    #[test]
    fn incomplete_sequences_are_refused() {
        for text in ["%", "a%2", "%zz", "%+1", "%é"] {
            assert_eq!(path(text), None, "{text}");
        }
    }

    #[test]
    fn base64url_needs_no_padding() {
        let decoded = |text: &str| key_bytes("key", text.into(), true);
        for text in ["_-8", "_-8="] {
            assert_eq!(decoded(text).unwrap(), &b"\xff\xef"[..], "{text}");
        }
        assert!(decoded("/+8").is_err());
        assert_eq!(BASE64_URL.encode(b"\xff\xef"), "_-8");
    }
}
