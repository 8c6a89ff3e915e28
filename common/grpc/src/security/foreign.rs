//! The clients of a port with its own authority, whose certificates were made for another system.
//!
//! Besides regular chains, the forms are accepted that Go's TLS accepts and `webpki` does not: a client's certificate of
//! X.509 version 1, which `openssl x509 -req` makes by default before OpenSSL 3.2; one that is marked as an authority, as
//! by `openssl req -x509`; `anyExtendedKeyUsage` anywhere in the chain; and the certificate of a trusted authority itself.
//! This module checks such a chain. It evaluates no name constraints, and so refuses a chain that has some.
//!
//! Invariant: such a certificate proves only its common name, never a process or a user of the cluster.

use super::identity::CommonName;
use super::verifier::check_length;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::x509::{AttributeTypeAndValue, X509Version};

/// Requires a certificate of every client.
#[derive(Debug)]
pub(super) struct ForeignVerifier {
    /// Checks regular chains to `authorities`.
    pub(super) chains: Arc<dyn ClientCertVerifier>,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ForeignVerifier {
    /// Fails unless the certificate is valid, and comes from one of the authorities.
    pub(super) fn identify(
        &self,
        encoded: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<CommonName, Error> {
        check_length(intermediates)?;
        let certificate = parse(encoded)?;
        if let Err(error) = self.chains.verify_client_cert(encoded, intermediates, UnixTime::now())
        {
            let is_authority = self.authorities.iter().any(|it| it.as_ref() == encoded.as_ref());
            let sent: Vec<_> = intermediates.iter().filter_map(|it| parse(it).ok()).collect();
            let sent: Vec<_> = sent.iter().filter(|it| may_issue(it)).collect();
            let is_accepted = is_valid_for_clients(&certificate)
                && (is_authority
                    || (is_understood(&certificate) && self.has_chain(&certificate, &sent, 0)));
            if !is_accepted {
                return Err(error);
            }
        }
        // Of several names, Go takes the last.
        let name = certificate.subject().iter_common_name().last();
        Ok(CommonName(name.and_then(to_text).unwrap_or_default().into()))
    }

    /// True if an authority has issued the certificate, directly or through some of `intermediates`, each of which is
    /// used once. `depth` is the number of intermediates that the chain has so far.
    fn has_chain(
        &self,
        certificate: &X509Certificate<'_>,
        intermediates: &[&X509Certificate<'_>],
        depth: u32,
    ) -> bool {
        let (signed, signature) = (&certificate.tbs_certificate, &certificate.signature_value);
        let has_issued = |issuer: &X509Certificate<'_>| {
            let constraints = issuer.basic_constraints().ok().flatten();
            let depth_max = constraints.and_then(|it| it.value.path_len_constraint);
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                && depth_max.is_none_or(|depth_max| depth <= depth_max)
                && is_valid_for_clients(issuer)
                && matches!(issuer.name_constraints(), Ok(None))
                && has_signed(issuer, self.algorithms.all, signed.as_ref(), &signature.data)
        };
        let leads_on = |place: usize| {
            let mut others = intermediates.to_vec();
            let issuer = others.remove(place);
            has_issued(issuer) && self.has_chain(issuer, &others, depth + 1)
        };
        self.authorities.iter().filter_map(|it| parse(it).ok()).any(|it| has_issued(&it))
            || (0..intermediates.len()).any(leads_on)
    }
}

/// True if the certificate is valid now, and its purposes do not exclude clients.
fn is_valid_for_clients(certificate: &X509Certificate<'_>) -> bool {
    let purposes = certificate.extended_key_usage();
    certificate.validity().is_valid()
        && purposes.is_ok_and(|found| found.is_none_or(|it| it.value.any || it.value.client_auth))
}

/// True if a certificate that a client has sent may be an intermediate authority.
fn may_issue(certificate: &X509Certificate<'_>) -> bool {
    let usage = certificate.key_usage();
    certificate.is_ca()
        && is_understood(certificate)
        && usage.is_ok_and(|found| found.is_none_or(|it| it.value.key_cert_sign()))
}

/// False if the certificate has a critical extension that may restrict it in a way that is not checked here.
fn is_understood(certificate: &X509Certificate<'_>) -> bool {
    let is_harmless = |extension: &X509Extension<'_>| {
        !extension.critical
            || matches!(
                extension.parsed_extension(),
                ParsedExtension::BasicConstraints(_)
                    | ParsedExtension::KeyUsage(_)
                    | ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::SubjectAlternativeName(_)
                    | ParsedExtension::CertificatePolicies(_)
            )
    };
    let extensions = certificate.extensions();
    (certificate.version() == X509Version::V3 || extensions.is_empty())
        && extensions.iter().all(is_harmless)
}

/// The text of a name. Programs write UTF-8 or Latin-1 into a `T61String`.
fn to_text(name: &AttributeTypeAndValue<'_>) -> Option<String> {
    let (tag, bytes) = (name.attr_value().tag(), name.as_slice());
    if tag == Tag::T61String {
        let latin_1 = |_| bytes.iter().copied().map(char::from).collect::<String>();
        Some(std::str::from_utf8(bytes).map_or_else(latin_1, str::to_owned))
    } else if tag == Tag::BmpString {
        let unit = |pair: &[u8]| <[u8; 2]>::try_from(pair).ok().map(u16::from_be_bytes);
        String::from_utf16(&bytes.chunks(2).map(unit).collect::<Option<Vec<_>>>()?).ok()
    } else {
        name.as_str().ok().map(str::to_owned)
    }
}

impl ClientCertVerifier for ForeignVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.identify(end_entity, intermediates).map(|_| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(cert)?;
        let of_scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == dss.scheme);
        if of_scheme.is_some_and(|(_, all)| has_signed(&certificate, all, message, dss.signature()))
        {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(cert)?;
        let key = SubjectPublicKeyInfoDer::from(certificate.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(encoded: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match x509_parser::parse_x509_certificate(encoded) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

/// True if the signature was made with the key of `signer`, by one of the algorithms that are for its kind of key.
fn has_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let info = signer.public_key();
    let key: &[u8] = &info.subject_public_key.data;
    let head = info.raw.strip_suffix(key).unwrap_or_default();
    algorithms.iter().any(|algorithm| {
        let kind = algorithm.public_key_alg_id();
        head.windows(kind.len()).any(|it| it == &*kind)
            && algorithm.verify_signature(key, message, signature).is_ok()
    })
}
