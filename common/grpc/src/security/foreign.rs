//! The clients of a port with its own authority, whose certificates were made for another system.
//!
//! Besides regular chains, two forms are accepted that Go's TLS accepts and `webpki` does not: a certificate of X.509
//! version 1 directly below a trusted authority, which `openssl x509 -req` makes by default before OpenSSL 3.2; and the
//! certificate of a trusted authority itself.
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
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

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
        let is_authority = self.authorities.iter().any(|it| it.as_ref() == encoded.as_ref());
        if !is_authority && !self.has_issued_version_1(&certificate) {
            self.chains.verify_client_cert(encoded, intermediates, UnixTime::now())?;
        } else if !certificate.validity().is_valid() {
            return Err(CertificateError::Expired.into());
        }
        // Of several names, Go takes the last.
        let name = certificate.subject().iter_common_name().last();
        Ok(CommonName(name.and_then(|it| it.as_str().ok()).unwrap_or_default().into()))
    }

    fn has_issued_version_1(&self, certificate: &X509Certificate<'_>) -> bool {
        let (signed, signature) = (&certificate.tbs_certificate, &certificate.signature_value);
        let has_issued = |authority: X509Certificate<'_>| {
            authority.subject().as_raw() == certificate.issuer().as_raw()
                && matches!(authority.name_constraints(), Ok(None))
                && has_signed(&authority, self.algorithms.all, signed.as_ref(), &signature.data)
        };
        certificate.version() == X509Version::V1
            && certificate.extensions().is_empty()
            && self.authorities.iter().filter_map(|it| parse(it).ok()).any(has_issued)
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
