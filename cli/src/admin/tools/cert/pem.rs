//! Files with certificates in PEM format.

use crate::support::exit::Failure;
use rangedb_service::grpc::text_file;
use std::path::Path;
use x509_parser::certificate::X509Certificate;
use x509_parser::pem::parse_x509_pem;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// The certificates in a file, each with its PEM text. There is at least one.
pub fn read(path: &Path) -> Result<Vec<String>, Failure> {
    let text = text_file::read_pem(path).map_err(|error| {
        let hint = "create it with `rangedb-cli cert create-ca`, or correct --certs-dir";
        Failure::usage(format!("cannot read {}: {error} ({hint})", path.display()))
    })?;
    let found: Vec<String> = text.split_inclusive(END).filter_map(certificate).collect();
    if found.is_empty() {
        return Err(Failure::usage(format!("{} has no certificate in PEM format", path.display())));
    }
    Ok(found)
}

/// Without the text before it.
fn certificate(text: &str) -> Option<String> {
    let start = text.find(BEGIN)?;
    Some(format!("{}\n", text[start..].trim_end()))
}

/// Passes a certificate to `read`. `None` if it is malformed.
pub fn parse<T>(text: &str, read: impl FnOnce(&X509Certificate<'_>) -> T) -> Option<T> {
    let (_, pem) = parse_x509_pem(text.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    Some(read(&certificate))
}
