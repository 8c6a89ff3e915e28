//! Listening sockets. Their errors say which flag to change.

use rangedb_host::net::{Listener, listen};
use std::io::ErrorKind;

/// Why an address cannot be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "address {address} is already in use; stop the process that uses it, or choose another address with {flag}"
    )]
    InUse { address: String, flag: String },
    #[error(
        "address {address} is not an address of this machine; choose one that is, or 0.0.0.0, with {flag}"
    )]
    NotLocal { address: String, flag: String },
    #[error(
        "no permission to listen on {address}; choose a port of 1024 or above with {flag}, or grant the permission"
    )]
    NoPermission { address: String, flag: String },
    #[error(
        "`{address}` is not an address; write HOST:PORT, for example 127.0.0.1:8081, with {flag}"
    )]
    NotAnAddress { address: String, flag: String },
    #[error("cannot listen on {address}: {source}; choose another address with {flag}")]
    Other { address: String, flag: String, source: std::io::Error },
}

/// Listens on `HOST:PORT`, which `flag` has set; port 0 selects a free port. Must be called on a tokio runtime.
pub fn bind_for(address: &str, flag: &str) -> Result<Listener, BindError> {
    listen(address).map_err(|error| explain(address, flag, error))
}

fn explain(address: &str, flag: &str, error: std::io::Error) -> BindError {
    let (address, flag) = (address.to_owned(), flag.to_owned());
    match error.kind() {
        ErrorKind::InvalidInput if error.raw_os_error().is_none() => {
            BindError::NotAnAddress { address, flag }
        }
        ErrorKind::AddrInUse => BindError::InUse { address, flag },
        ErrorKind::AddrNotAvailable => BindError::NotLocal { address, flag },
        ErrorKind::PermissionDenied => BindError::NoPermission { address, flag },
        _ => BindError::Other { address, flag, source: error },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(address: &str) -> Result<Listener, BindError> {
        bind_for(address, "--listen")
    }

    #[tokio::test]
    async fn port_zero_takes_a_free_port() {
        let listener = bind("127.0.0.1:0").unwrap();
        assert_ne!(listener.local_addr().unwrap().port(), 0);
    }

    #[tokio::test]
    async fn a_port_in_use_names_address_and_flag() {
        let first = bind("127.0.0.1:0").unwrap();
        let address = first.local_addr().unwrap().to_string();
        let line = bind_for(&address, "--http-listen").unwrap_err().to_string();
        assert!(line.contains(&address), "{line}");
        assert!(line.contains("already in use"), "{line}");
        assert!(line.contains("--http-listen"), "{line}");
        assert!(!line.contains('\n'));
    }

    #[tokio::test]
    async fn invalid_addresses_are_refused() {
        for address in ["", "8081", "127.0.0.1", "127.0.0.1:notaport", "127.0.0.1:99999"] {
            let error = bind(address).unwrap_err();
            assert!(matches!(error, BindError::NotAnAddress { .. }), "{address}: {error}");
        }
    }

    #[tokio::test]
    async fn a_foreign_address_is_refused() {
        // TEST-NET-1 (RFC 5737) is never assigned to a machine.
        let error = bind("192.0.2.1:0").unwrap_err();
        assert!(matches!(error, BindError::NotLocal { .. }), "{error}");
    }
}
