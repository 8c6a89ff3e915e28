//! How a client authenticates, and which servers it trusts.
//!
//! Invariants: no secret appears in `Debug` output; API keys and tokens are only sent over TLS.

use crate::Error;
use crate::api_key::ApiKey;
use rangedb_grpc::{Security, text_file};
use rangedb_proto::error::SHORT_ERRORS_METADATA;
use std::ffi::OsString;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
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

/// The cluster of a client.
#[derive(Debug, Default)]
pub(crate) struct ExpectedCluster {
    own: OnceLock<MetadataValue<Ascii>>,
    /// Set while the gateways belong to several clusters.
    is_suspended: AtomicBool,
}

impl ExpectedCluster {
    fn current(&self) -> Option<&MetadataValue<Ascii>> {
        self.own.get().filter(|_| !self.is_suspended.load(Ordering::Acquire))
    }

    pub(crate) fn is(&self, id: &MetadataValue<Ascii>) -> bool {
        self.current() == Some(id)
    }

    /// Fails with the client's cluster if that is another one.
    pub(crate) fn accept(&self, id: &MetadataValue<Ascii>) -> Result<(), &MetadataValue<Ascii>> {
        let own = self.own.get_or_init(|| id.clone());
        if own != id {
            return Err(own);
        }
        self.is_suspended.store(false, Ordering::Release);
        Ok(())
    }

    pub(crate) fn suspend(&self) {
        self.is_suspended.store(true, Ordering::Release);
    }
}

/// Which cluster the calls of a connection name.
#[derive(Clone, Debug, Default)]
pub(crate) enum ClusterHeader {
    #[default]
    Omitted,
    /// For the calls of this crate, which learn the cluster from a refusal and are then repeated.
    Always(Arc<ExpectedCluster>),
    /// For generated clients, which repeat no call.
    OnceKnown(Arc<ExpectedCluster>),
}

impl ClusterHeader {
    fn value(&self) -> Option<MetadataValue<Ascii>> {
        let unknown = || MetadataValue::from_static(UNKNOWN_CLUSTER);
        match self {
            Self::Omitted => None,
            Self::Always(cluster) => Some(cluster.current().map_or_else(unknown, Clone::clone)),
            Self::OnceKnown(cluster) => cluster.own.get().cloned(),
        }
    }
}

/// A connection that adds the credentials to every call.
pub type AuthenticatedChannel = InterceptedService<Channel, Authorization>;

/// Adds the `authorization` header to a call, and that of [`with_traceparent`](crate::with_traceparent).
#[derive(Clone, Debug, Default)]
pub struct Authorization(Option<Arc<ApiKey>>, ClusterHeader);

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(key) = &self.0 {
            request.metadata_mut().insert("authorization", key.header());
        }
        if let Some(cluster) = self.1.value()
            && !request.metadata().contains_key(EXPECTED_CLUSTER_METADATA)
        {
            request.metadata_mut().insert(EXPECTED_CLUSTER_METADATA, cluster);
        }
        if matches!(self.1, ClusterHeader::Always(_))
            && !request.metadata().contains_key(SHORT_ERRORS_METADATA)
        {
            request
                .metadata_mut()
                .insert(SHORT_ERRORS_METADATA, MetadataValue::from_static("true"));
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
    pub(crate) key: Option<Arc<ApiKey>>,
}

fn invalid(field: &str, message: String) -> Error {
    Error::Invalid { field: field.to_owned(), message }
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

impl Credentials {
    /// Reads the environment: `RANGEDB_CERTS_DIR`, and `RANGEDB_API_KEY` or `RANGEDB_API_KEY_FILE`.
    ///
    /// # Errors
    /// `Invalid` if a file cannot be read or a value is malformed.
    pub fn from_environment() -> Result<Self, Error> {
        let mut credentials = Self::default();
        if let Some(dir) = variable(CERTS_DIR_VARIABLE) {
            credentials = credentials.with_certs_dir(dir)?;
        }
        Ok(credentials.with_key_of_environment()?.unwrap_or(credentials))
    }

    /// These credentials with the key of [`Self::api_key_from_environment`]; `None` if there is none. Its file is read
    /// again when a gateway refuses the key, so a program outlives the replacement of its key.
    ///
    /// # Errors
    /// `Invalid` if the file cannot be read, or the text cannot be a key.
    pub fn with_key_of_environment(&self) -> Result<Option<Self>, Error> {
        let Some(text) = Self::api_key_from_environment()? else { return Ok(None) };
        let file = variable(API_KEY_FILE_VARIABLE).filter(|_| variable(API_KEY_VARIABLE).is_none());
        let key = ApiKey::new(&text, file.map(Into::into))?;
        Ok(Some(Self { security: self.security.clone(), key: Some(Arc::new(key)) }))
    }

    /// The API key or token in `RANGEDB_API_KEY`, or in the file named by `RANGEDB_API_KEY_FILE`.
    ///
    /// # Errors
    /// `Invalid` if the file cannot be read.
    pub fn api_key_from_environment() -> Result<Option<String>, Error> {
        if let Some(key) = variable(API_KEY_VARIABLE) {
            let malformed = |_| invalid("api_key", format!("{API_KEY_VARIABLE} is not an API key"));
            return key.into_string().map(Some).map_err(malformed);
        }
        let Some(path) = variable(API_KEY_FILE_VARIABLE) else {
            return Ok(None);
        };
        text_file::read(Path::new(&path)).map(Some).map_err(|error| {
            let path = path.display();
            invalid("api_key", format!("cannot read {path} ({API_KEY_FILE_VARIABLE}): {error}"))
        })
    }

    /// Uses TLS. The folder contains `ca.crt`, which signed the certificates of the gateways. If it also contains
    /// `client.crt` and `client.key`, the client authenticates with them. Replaced files are used within seconds.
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
        Ok(Self { key: Some(Arc::new(ApiKey::new(key, None)?)), ..self })
    }

    /// The TLS settings of new connections.
    #[must_use]
    pub const fn security(&self) -> &Security {
        &self.security
    }

    /// Adds the credentials to all calls of a connection.
    #[must_use]
    pub fn authenticate(&self, channel: Channel) -> AuthenticatedChannel {
        self.authenticate_within(channel, ClusterHeader::Omitted)
    }

    /// As [`Self::authenticate`]. With a cluster, the gateways of any other one refuse the calls.
    pub(crate) fn authenticate_within(
        &self,
        channel: Channel,
        cluster: ClusterHeader,
    ) -> AuthenticatedChannel {
        let key = self.key.clone().filter(|_| self.security.is_enabled());
        InterceptedService::new(channel, Authorization(key, cluster))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_checked_and_not_shown() {
        let credentials = Credentials::default().with_api_key("rdb_secret\n").unwrap();
        assert_eq!(credentials.key.as_ref().unwrap().header(), "Bearer rdb_secret");
        assert!(!format!("{credentials:?}").contains("rdb_secret"));
        for text in ["", " \n", "two words", "line\nbreak", "nul\0"] {
            let refused = Credentials::default().with_api_key(text).unwrap_err();
            assert!(matches!(&refused, Error::Invalid { field, .. } if field == "api_key"));
        }
    }

    #[test]
    fn the_header_is_added_to_every_call() {
        let key = Arc::new(ApiKey::new("x", None).unwrap());
        let sent = Authorization(Some(key), ClusterHeader::Omitted).call(Request::new(())).unwrap();
        assert_eq!(sent.metadata().get("authorization").unwrap(), "Bearer x");
        let plain = Authorization::default().call(Request::new(())).unwrap();
        assert!(plain.metadata().is_empty());
    }
}
