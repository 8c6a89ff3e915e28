//! Names the kind of a key that is valid, but that the TLS library cannot use.

use x509_parser::public_key::PublicKey;

/// The kinds of key that can be used, for messages.
pub const SUPPORTED_KEYS: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// Object identifiers in DER (RFC 5480, RFC 8410, RFC 5639, RFC 4055, RFC 3279).
const UNSUPPORTED: [(&[u8], &str); 7] = [
    (b"\x06\x05\x2b\x81\x04\x00\x23", "ECDSA P-521"),
    (b"\x06\x05\x2b\x81\x04\x00\x21", "ECDSA P-224"),
    (b"\x06\x05\x2b\x81\x04\x00\x0a", "ECDSA secp256k1"),
    (b"\x06\x03\x2b\x65\x71", "Ed448"),
    (b"\x06\x09\x2b\x24\x03\x03\x02\x08\x01\x01", "ECDSA Brainpool"),
    (b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a", "RSA-PSS"),
    (b"\x06\x07\x2a\x86\x48\xce\x38\x04\x01", "DSA"),
];
/// A public key names its algorithm within this many bytes.
const ALGORITHM_BYTES: usize = 32;
const RSA_BITS_MIN: usize = 2048;
/// Signatures are checked with larger keys than they are made with.
pub(super) const RSA_SIGNING_BITS_MAX: usize = 4096;
pub(super) const RSA_CHECKING_BITS_MAX: usize = 8192;

/// The kind of a key in DER that the library has refused, if that is the cause.
pub fn unsupported_key_kind(key: &[u8]) -> Option<String> {
    let is_named = |identifier: &[u8]| key.windows(identifier.len()).any(|it| it == identifier);
    let found = UNSUPPORTED.iter().find(|(identifier, _)| is_named(identifier));
    found.map(|(_, kind)| (*kind).to_owned())
}

/// The kind of the key of a certificate, if it cannot be used.
pub(super) fn unsupported_in(certificate: &[u8], rsa_bits_max: usize) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let key = certificate.public_key();
    if let Ok(PublicKey::RSA(rsa)) = key.parsed() {
        let bits = 8 * rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
        let is_supported = (RSA_BITS_MIN..=rsa_bits_max).contains(&bits);
        return (!is_supported).then(|| format!("RSA with {bits} bits"));
    }
    unsupported_key_kind(&key.raw[..key.raw.len().min(ALGORITHM_BYTES)])
}
