//! How a client authenticates, and which servers it trusts.
//!
//! Invariants: no secret appears in `Debug` output; API keys and tokens are only sent over TLS.

use crate::Error;
use parking_lot::RwLock;
use rangedb_grpc::{Security, text_file};
use std::path::Path;
use std::sync::Arc;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

const CERTS_DIR_VARIABLE: &str = "RANGEDB_CERTS_DIR";
const API_KEY_VARIABLE: &str = "RANGEDB_API_KEY";
const API_KEY_FILE_VARIABLE: &str = "RANGEDB_API_KEY_FILE";
pub(crate) const EXPECTED_CLUSTER_METADATA: &str = "rangedb-expected-cluster";
/// The id of no cluster.
pub(crate) const UNKNOWN_CLUSTER: &str = "unknown";

/// The cluster that the calls of a client name.
#[derive(Debug)]
pub(crate) struct ExpectedCluster(RwLock<MetadataValue<Ascii>>);

impl Default for ExpectedCluster {
    fn default() -> Self {
        Self(RwLock::new(MetadataValue::from_static(UNKNOWN_CLUSTER)))
    }
}

impl ExpectedCluster {
    pub(crate) fn is(&self, id: &MetadataValue<Ascii>) -> bool {
        *self.0.read() == *id
    }

    pub(crate) fn set(&self, id: MetadataValue<Ascii>) {
        *self.0.write() = id;
    }

    pub(crate) fn forget(&self) {
        self.set(MetadataValue::from_static(UNKNOWN_CLUSTER));
    }
}

/// A connection that adds the credentials to every call.
pub type AuthenticatedChannel = InterceptedService<Channel, Authorization>;

/// Adds the `authorization` header to a call, and that of [`with_traceparent`](crate::with_traceparent).
#[derive(Clone, Debug, Default)]
pub struct Authorization(Option<MetadataValue<Ascii>>, Option<Arc<ExpectedCluster>>);

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(header) = &self.0 {
            request.metadata_mut().insert("authorization", header.clone());
        }
        if let Some(cluster) = &self.1
            && !request.metadata().contains_key(EXPECTED_CLUSTER_METADATA)
        {
            request.metadata_mut().insert(EXPECTED_CLUSTER_METADATA, cluster.0.read().clone());
        }
        crate::trace::add_header(request.metadata_mut());
        Ok(request)
    }
}

/// Certificates, and an API key or a token. The default has none of them: plain TCP, for clusters without TLS.
///
/// ```no_run
/// # async fn run() -> Result<(), rangedb_client::Error> {
/// use rangedb_client::{Client, Credentials, Options};
///
/// let credentials = Credentials::default().with_certs_dir("certs")?.with_api_key("rdb_…")?;
/// let client = Client::connect_as(["db.example:8081"], &credentials, Options::default()).await?;
/// # let _ = client; Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    security: Security,
    header: Option<MetadataValue<Ascii>>,
}

fn invalid(field: &str, message: String) -> Error {
    Error::Invalid { field: field.to_owned(), message }
}

impl Credentials {
    /// Reads the environment: `RANGEDB_CERTS_DIR`, and `RANGEDB_API_KEY` or `RANGEDB_API_KEY_FILE`.
    ///
    /// # Errors
    /// `Invalid` if a file cannot be read or a value is malformed.
    pub fn from_environment() -> Result<Self, Error> {
        let mut credentials = Self::default();
        if let Some(dir) = std::env::var_os(CERTS_DIR_VARIABLE).filter(|dir| !dir.is_empty()) {
            credentials = credentials.with_certs_dir(dir)?;
        }
        match Self::api_key_from_environment()? {
            Some(key) => credentials.with_api_key(&key),
            None => Ok(credentials),
        }
    }

    /// The API key or token in `RANGEDB_API_KEY`, or in the file named by `RANGEDB_API_KEY_FILE`.
    ///
    /// # Errors
    /// `Invalid` if the file cannot be read.
    pub fn api_key_from_environment() -> Result<Option<String>, Error> {
        if let Some(key) = std::env::var_os(API_KEY_VARIABLE).filter(|key| !key.is_empty()) {
            let malformed = |_| invalid("api_key", format!("{API_KEY_VARIABLE} is not an API key"));
            return key.into_string().map(Some).map_err(malformed);
        }
        let Some(path) = std::env::var_os(API_KEY_FILE_VARIABLE).filter(|path| !path.is_empty())
        else {
            return Ok(None);
        };
        text_file::read(Path::new(&path)).map(Some).map_err(|error| {
            let path = path.display();
            invalid("api_key", format!("cannot read {path} ({API_KEY_FILE_VARIABLE}): {error}"))
        })
    }

    /// Uses TLS. The folder contains `ca.crt`, which signed the certificates of the gateways. If it also contains
    /// `client.crt` and `client.key`, the client authenticates with them.
    ///
    /// # Errors
    /// `Invalid` if a file is missing or malformed.
    pub fn with_certs_dir(self, dir: impl AsRef<Path>) -> Result<Self, Error> {
        let security = Security::of_client(dir.as_ref())
            .map_err(|error| invalid("certs_dir", error.to_string()))?;
        Ok(Self { security, ..self })
    }

    /// Authenticates with an API key or a token of `Login`. It is only sent over TLS, so [`Self::with_certs_dir`] is
    /// needed, too; gateways without TLS require no identity.
    ///
    /// # Errors
    /// `Invalid` if the text cannot be a key.
    pub fn with_api_key(self, key: &str) -> Result<Self, Error> {
        let key = key.trim_start_matches('\u{feff}').trim();
        let header = MetadataValue::try_from(format!("Bearer {key}")).ok();
        match header.filter(|_| !key.is_empty() && !key.contains(char::is_whitespace)) {
            Some(mut header) => {
                header.set_sensitive(true);
                Ok(Self { header: Some(header), ..self })
            }
            None => Err(invalid("api_key", "the text is not an API key or token".to_owned())),
        }
    }

    /// The TLS settings of new connections.
    #[must_use]
    pub const fn security(&self) -> &Security {
        &self.security
    }

    /// Adds the credentials to all calls of a connection.
    #[must_use]
    pub fn authenticate(&self, channel: Channel) -> AuthenticatedChannel {
        self.authenticate_within(channel, None)
    }

    /// As [`Self::authenticate`]. With a cluster, the gateways of any other one refuse the calls.
    pub(crate) fn authenticate_within(
        &self,
        channel: Channel,
        cluster: Option<Arc<ExpectedCluster>>,
    ) -> AuthenticatedChannel {
        let header = self.header.clone().filter(|_| self.security.is_enabled());
        InterceptedService::new(channel, Authorization(header, cluster))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_checked_and_not_shown() {
        let credentials = Credentials::default().with_api_key("rdb_secret\n").unwrap();
        assert_eq!(credentials.header.as_ref().unwrap(), "Bearer rdb_secret");
        assert!(!format!("{credentials:?}").contains("rdb_secret"));
        for text in ["", " \n", "two words", "line\nbreak", "nul\0"] {
            let refused = Credentials::default().with_api_key(text).unwrap_err();
            assert!(matches!(&refused, Error::Invalid { field, .. } if field == "api_key"));
        }
    }

    #[test]
    fn the_header_is_added_to_every_call() {
        let header = MetadataValue::from_static("Bearer x");
        let sent = Authorization(Some(header), None).call(Request::new(())).unwrap();
        assert_eq!(sent.metadata().get("authorization").unwrap(), "Bearer x");
        let plain = Authorization::default().call(Request::new(())).unwrap();
        assert!(plain.metadata().is_empty());
    }
}
