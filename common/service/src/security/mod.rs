//! Whether a server uses TLS and checks identities (`--certs-dir`), or trusts its network (`--insecure`).
//!
//! Invariant: a server without certificates listens on loopback addresses only, unless an administrator permits more.

mod callers;
pub mod expiry;

pub use callers::restrict_callers;

use crate::grpc::{CertificateError, ProcessKind, Security};
use serde::Serialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Flags of all servers. Include them like [`CommonArgs`](crate::CommonArgs).
#[derive(Clone, Debug, Default, clap::Args, Serialize)]
pub struct SecurityArgs {
    /// Folder with certificates; switches on TLS and requires callers to prove who they are
    #[arg(long, value_name = "DIR")]
    pub certs_dir: Option<PathBuf>,

    /// Permit addresses that other machines can reach without certificates: everybody there can change all data
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub insecure: bool,
}

/// Why a server may not start, in one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(
        "{0} can be reached from other machines, and everybody there could read and change all data; give --certs-dir \
         DIR with certificates (`rangedb-cli cert` creates them), or --insecure if you trust the whole network"
    )]
    Exposed(SocketAddr),
    #[error(
        "the certificate in {folder} is not for a {kind}; create one with `rangedb-cli cert create-node HOST --kind {kind}`"
    )]
    OtherKind { folder: String, kind: ProcessKind },
}

/// Loads the certificates of a server that listens on these addresses.
pub fn open(
    certs_dir: Option<&Path>,
    insecure: bool,
    kind: ProcessKind,
    listening: &[SocketAddr],
) -> Result<Security, SecurityError> {
    let Some(folder) = certs_dir else {
        let is_exposed = |address: &&SocketAddr| !address.ip().to_canonical().is_loopback();
        return match listening.iter().find(is_exposed) {
            Some(address) if !insecure => Err(SecurityError::Exposed(*address)),
            _ => Ok(Security::default()),
        };
    };
    let security = Security::of_process(folder)?;
    if !security.kinds().contains(kind) {
        return Err(SecurityError::OtherKind { folder: folder.display().to_string(), kind });
    }
    expiry::report_certificates(&security);
    Ok(security)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_certificates_other_machines_need_permission() {
        let open = |insecure, address: &str| {
            open(None, insecure, ProcessKind::Gateway, &[address.parse().unwrap()])
        };
        for address in ["127.0.0.1:1", "127.0.0.2:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(open(false, address).is_ok(), "{address}");
        }
        for address in ["0.0.0.0:1", "10.0.0.1:1", "[::]:1"] {
            let line = open(false, address).unwrap_err().to_string();
            assert!(line.contains("--certs-dir") && line.contains("--insecure"), "{line}");
            assert!(!open(true, address).unwrap().is_enabled());
        }
    }
}
