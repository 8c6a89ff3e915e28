//! What one cluster needs to reach the other. Invariants: a private key is sent only from a folder that the user has
//! named for the link, and only if the link has no API key; the API key of this command never goes to the other cluster.

use super::arguments::SwitchArguments;
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::user_file::{shown, unreadable};
use crate::support::{connect, login_file};
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::{Client, Credentials};
use rangedb_proto::v1::LinkCredentials;
use rangedb_service::grpc::text_file;
use std::path::Path;

/// Addresses without blanks and empty entries.
pub fn endpoints(given: &[String]) -> Result<Vec<String>, Failure> {
    let mut addresses = given.iter().map_to_vec(|it| it.trim().to_owned());
    addresses.retain(|it| !it.is_empty());
    for address in &addresses {
        connect::endpoint(address)?;
    }
    Ok(addresses)
}

/// The credentials with which a link reads its source. `key_flag` is the flag for `key_file`.
pub fn of_link(
    certs_dir: &Path,
    key_file: Option<&Path>,
    key_flag: &str,
) -> Result<LinkCredentials, Failure> {
    // Names the file that is missing or malformed.
    Credentials::default().with_certs_dir(certs_dir)?;
    let pem = |name| {
        let path = text_file::find(certs_dir, name);
        text_file::read_pem(&path).map(Into::into).map_err(|error| unreadable(&path, error))
    };
    let trusted = LinkCredentials { ca_certificate: pem("ca.crt")?, ..LinkCredentials::default() };
    match key_file {
        Some(file) => Ok(LinkCredentials { api_key: read_api_key(file)?, ..trusted }),
        None if text_file::find(certs_dir, "client.crt").exists() => Ok(LinkCredentials {
            client_certificate: pem("client.crt")?,
            client_key: pem("client.key")?,
            ..trusted
        }),
        None => Err(missing_key(key_flag)),
    }
}

/// The credentials of the link by which the source will follow this cluster. `None` without TLS.
pub fn of_reverse_link(
    arguments: &SwitchArguments,
    options: &Options,
) -> Result<Option<LinkCredentials>, Failure> {
    const KEY_FLAG: &str = "--reverse-api-key-file";
    let key_file = arguments.reverse_api_key_file.as_deref();
    match (&arguments.reverse_certs_dir, options.certs_dir()) {
        (Some(folder), _) => of_link(folder, key_file, KEY_FLAG).map(Some),
        // A client certificate in this folder is that of an administrator.
        (None, Some(_)) if key_file.is_none() => Err(missing_key(KEY_FLAG)),
        (None, Some(folder)) => of_link(folder, key_file, KEY_FLAG).map(Some),
        (None, None) => Ok(None),
    }
}

/// An administrator's connection to the source of a link with these endpoints.
pub async fn connect_to_source(
    arguments: &SwitchArguments,
    link_endpoints: &[String],
    options: &Options,
) -> Result<Client, Failure> {
    let given = endpoints(&arguments.source)?;
    let options = Options {
        endpoints: if given.is_empty() { link_endpoints.to_vec() } else { given },
        certs_dir: arguments.source_certs_dir.clone().or_else(|| options.certs_dir.clone()),
        ..Options::default()
    };
    let mut credentials = connect::certificates(&options)?;
    let key = match &arguments.source_api_key_file {
        Some(file) => Some(read_api_key(file)?),
        None if options.certs_dir().is_some() => login_file::token(&options.gateways())?,
        None => None,
    };
    if let Some(key) = key {
        credentials = credentials.with_api_key(&key)?;
    }
    connect::lazy_as(&connect::connected_gateway_first(&options, &credentials).await, &credentials)
}

fn read_api_key(file: &Path) -> Result<String, Failure> {
    let text = text_file::read(file).map_err(|error| unreadable(file, error))?;
    if Credentials::default().with_api_key(&text).is_err() {
        return Err(Failure::usage(format!(
            "{} must hold nothing but an API key, as `auth api-key create` prints it",
            shown(file)
        )));
    }
    Ok(text.trim().to_owned())
}

fn missing_key(flag: &str) -> Failure {
    Failure::usage(format!(
        "the link needs an API key that can read the prefix; give its file with {flag} (docs/operate/replication.md)"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::exit::Exit;

    #[test]
    fn a_key_file_is_read_as_editors_save_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("key");
        let utf16: Vec<u8> =
            "\u{feff}rdb_a\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [&b"rdb_a"[..], b"\xef\xbb\xbfrdb_a \r\n", &utf16[..]] {
            std::fs::write(&file, saved).unwrap();
            assert_eq!(read_api_key(&file).unwrap(), "rdb_a");
        }
        for wrong in ["", "rdb_secret\nrdb_b\n"] {
            std::fs::write(&file, wrong).unwrap();
            let refused = read_api_key(&file).unwrap_err();
            assert!(
                refused.exit == Exit::Usage && !refused.message.contains("secret"),
                "{refused}"
            );
        }
    }
}
