//! `cert show`. Lists the names and the expiry of the certificates in a folder.

use super::{ISSUED, pem};
use crate::support::clock::{date, unix_now};
use crate::support::exit::Failure;
use crate::support::output::{self, OutputFormat};
use rangedb_cli_formats::MapToVec as _;
use serde::Serialize;
use std::net::IpAddr;
use std::path::Path;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct CertificateJson {
    pub file: String,
    /// Hosts, and `rangedb://CLUSTER/…` for what the certificate permits. For an authority, its own name.
    pub names: Vec<String>,
    /// Unix time in seconds.
    pub expires_at: u64,
}

pub fn run(dir: &Path, format: OutputFormat) -> Result<(), Failure> {
    let certificates = list(dir)?;
    output::print(format, &certificates, |certificates| {
        let row = |certificate: &CertificateJson| {
            let CertificateJson { file, names, expires_at } = certificate;
            let expired = if *expires_at <= unix_now() { " (expired)" } else { "" };
            vec![file.clone(), format!("{}{expired}", date(*expires_at)), names.join(" ")]
        };
        output::table(&["FILE", "EXPIRES", "NAMES"], certificates.iter().map_to_vec(row))
    })
}

/// All certificates in the `.crt` files of a folder.
pub fn list(dir: &Path) -> Result<Vec<CertificateJson>, Failure> {
    let entries = std::fs::read_dir(dir)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", dir.display())))?;
    let mut paths = entries.flatten().map_to_vec(|entry| entry.path());
    paths.retain(|path| {
        path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("crt"))
    });
    paths.sort();
    let mut found = Vec::new();
    for path in &paths {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        for text in pem::read(path)? {
            let described = pem::parse(&text, |parsed| describe(&file, parsed));
            let malformed = || Failure::usage(format!("{} is malformed", path.display()));
            found.push(described.ok_or_else(malformed)?);
        }
    }
    if found.is_empty() {
        return Err(Failure::not_met(format!("there are no certificates in {}", dir.display())));
    }
    Ok(found)
}

fn describe(file: &str, certificate: &X509Certificate<'_>) -> CertificateJson {
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let mut names: Vec<String> = alternatives
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .filter_map(name_text)
        .filter(|name| !name.splitn(4, '/').nth(3).is_some_and(|path| path.starts_with(ISSUED)))
        .collect();
    if names.is_empty() {
        names.push(certificate.subject().to_string());
    }
    let expires_at = certificate.validity().not_after.timestamp();
    let expires_at = u64::try_from(expires_at).unwrap_or_default();
    CertificateJson { file: file.to_owned(), names, expires_at }
}

fn name_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(text) | GeneralName::URI(text) => Some((*text).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let short = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = short.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}
