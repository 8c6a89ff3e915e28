//! The etcd from which an import reads. Invariant: it is only read.

use crate::support::connect::cause;
use crate::support::exit::{Exit, Failure};
use crate::support::{password, user_file};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use rangedb_cli_formats::MapToVec as _;
use rangedb_etcd::wire::auth_client::AuthClient;
use rangedb_etcd::wire::kv_client::KvClient;
use rangedb_etcd::wire::lease_client::LeaseClient;
use rangedb_etcd::wire::watch_client::WatchClient;
use rangedb_etcd::wire::watch_request::RequestUnion;
use rangedb_etcd::wire::{
    AuthStatusRequest, AuthenticateRequest, Event, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use rangedb_service::grpc::{foreign_channel, text_file};
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;
use tokio_rustls::rustls::{self, CertificateError};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Request, Response, Status, Streaming};
use x509_parser::pem::Pem;
use x509_parser::x509::X509Version;

/// The largest message that etcd sends.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// The way around a certificate that etcd's own programs accept, and the TLS of this program does not.
const SNAPSHOT_ADVICE: &str =
    "or save a file with `etcdctl snapshot save`, and import it with --from-snapshot";
/// As a key, the first one; as the end of a span, none.
pub(super) const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

/// How the etcd is reached.
#[derive(Debug, clap::Args)]
#[group(id = "source")]
pub struct Arguments {
    /// Client URL of a member of the etcd, for example http://127.0.0.1:2379
    #[arg(long, value_name = "URL", required_unless_present = "from_snapshot")]
    from: Option<String>,
    /// Certificate of the authority that has signed the etcd's certificate; needed for https
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// Client certificate for the etcd
    #[arg(long, value_name = "FILE", requires_all = ["from_key", "from_cacert"])]
    from_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// User of the etcd who may read all keys; the password is read from the terminal or from stdin
    #[arg(long, value_name = "NAME")]
    from_user: Option<String>,
}

impl Arguments {
    fn endpoint(&self) -> Result<Endpoint, Failure> {
        let scheme = if self.from_cacert.is_some() { "https" } else { "http" };
        let url = self.from.as_deref().unwrap_or_default();
        let (given, address) = url.split_once("://").unwrap_or((scheme, url));
        let address = address.trim_end_matches('/');
        let is_address = |it: &Endpoint| it.uri().port().is_some() && !address.contains(['/', '@']);
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).ok();
        let (Some(endpoint), "http" | "https") = (endpoint.filter(is_address), given) else {
            return Err(Failure::usage(
                "--from is one URL with a port, as in http://127.0.0.1:2379",
            ));
        };
        if given != scheme {
            return Err(Failure::usage(
                "an https URL needs --from-cacert, and an http URL has none",
            ));
        }
        let Some(authority) = &self.from_cacert else { return Ok(endpoint) };
        let mut tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(pem(authority, "CERTIFICATE")?))
            .domain_name(endpoint.uri().host().unwrap_or_default().trim_matches(['[', ']']));
        if let Some((cert, key_file)) = self.from_cert.as_ref().zip(self.from_key.as_ref()) {
            let (certificate, key) = (pem(cert, "CERTIFICATE")?, pem(key_file, "PRIVATE KEY")?);
            check_version(&certificate, cert, key_file)?;
            tls = tls.identity(Identity::from_pem(certificate, key));
        }
        endpoint.tls_config(tls).map_err(|error| {
            Failure::usage(format!(
                "the certificates for the etcd are not usable: {}",
                cause(&error)
            ))
        })
    }
}

/// The text of a file that must have a PEM section with this label.
fn pem(path: &Path, label: &str) -> Result<String, Failure> {
    let text = text_file::read_pem(path).map_err(|error| user_file::unreadable(path, error))?;
    if !text.contains(&format!("{label}-----")) {
        return Err(user_file::unreadable(
            path,
            format!("it has no {} in PEM", label.to_lowercase()),
        ));
    }
    Ok(text)
}

/// Refuses a client's certificate of X.509 version 1, which `openssl x509 -req` makes by default before OpenSSL 3.2.
fn check_version(text: &str, path: &Path, key: &Path) -> Result<(), Failure> {
    let mut sections = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
    let first = sections.find(|section| section.label == "CERTIFICATE");
    if !first.is_some_and(|pem| pem.parse_x509().is_ok_and(|it| it.version() == X509Version::V1)) {
        return Ok(());
    }
    let (file, key) = (user_file::shown(path), user_file::shown(key));
    Err(Failure::usage(format!(
        "{file} is a certificate of X.509 version 1, and an import needs version 3. Sign it again for the same key: `openssl x509 -x509toreq -in {file} -signkey {key} -out new.csr && echo extendedKeyUsage=clientAuth | openssl x509 -req -in new.csr -CA ca.crt -CAkey ca.key -CAcreateserial -extfile /dev/stdin -out new.crt`; {SNAPSHOT_ADVICE}"
    )))
}

/// Why the certificate of the etcd itself was refused, if Go's clients accept that form.
fn unusual_certificate(failure: &(dyn Error + 'static)) -> Option<&'static str> {
    let mut causes = std::iter::successors(Some(failure), |error| (*error).source());
    let refusal = causes
        .find_map(|it| it.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(refusal)) = refusal else { return None };
    match refusal {
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            Some("does not name serverAuth among its purposes")
        }
        // rustls has no variant for this error, and does not export its type.
        CertificateError::Other(other) if other.to_string() == "CaUsedAsEndEntity" => {
            Some("is marked as an authority (CA:TRUE)")
        }
        _ => None,
    }
}

/// A connection to the etcd.
pub(super) struct Source {
    url: String,
    channel: Channel,
    timeout: Duration,
    login: Option<AuthenticateRequest>,
    token: Mutex<Option<AsciiMetadataValue>>,
}

impl Source {
    pub(super) async fn connect(arguments: &Arguments, timeout: Duration) -> Result<Self, Failure> {
        let channel = foreign_channel(&arguments.endpoint()?.connect_timeout(timeout));
        let login = match arguments.from_user.clone() {
            Some(name) => {
                Some(AuthenticateRequest { password: password::read(&name).await?, name })
            }
            None => None,
        };
        let url = arguments.from.clone().unwrap_or_default();
        let source = Self { url, channel, timeout, login, token: Mutex::new(None) };
        source.log_in().await.map_err(|status| source.failure(&status))?;
        Ok(source)
    }

    async fn log_in(&self) -> Result<(), Status> {
        let Some(login) = self.login.clone() else { return Ok(()) };
        let mut client = AuthClient::new(self.channel.clone());
        let token = self.in_time(client.authenticate(login)).await?.into_inner().token;
        let token = token.parse().map_err(|_| Status::internal("its token is not text"))?;
        *self.token.lock() = Some(token);
        Ok(())
    }

    async fn in_time<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let late =
            |_| Err(Status::deadline_exceeded("no answer in time; --timeout raises the limit"));
        timeout(self.timeout, call).await.unwrap_or_else(late)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.token.lock().clone() {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    /// Makes a call, and once more after a new login if the token has expired.
    async fn call<T>(
        &self,
        attempt: impl AsyncFn() -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let mut answer = self.in_time(attempt()).await;
        if self.login.is_some()
            && answer.as_ref().is_err_and(|it| it.code() == Code::Unauthenticated)
        {
            self.log_in().await?;
            answer = self.in_time(attempt()).await;
        }
        answer.map(Response::into_inner)
    }

    fn failure(&self, status: &Status) -> Failure {
        let has_source = status.source().is_some();
        let why = if has_source { cause(status) } else { status.message().to_owned() };
        if let Some(form) = unusual_certificate(status) {
            return Failure::usage(format!(
                "the certificate of the etcd at {} {form}; issue one with basicConstraints=CA:FALSE and extendedKeyUsage=serverAuth, {SNAPSHOT_ADVICE}",
                self.url
            ));
        }
        // etcd's errors of logins share their codes with others; its own client knows them by their texts too.
        let (exit, hint) = match status.code() {
            _ if why.contains("user name is empty") => (Exit::Refused, "; log in with --from-user"),
            _ if why.contains("authentication") => (Exit::Refused, ""),
            Code::Unauthenticated | Code::PermissionDenied => (Exit::Refused, ""),
            Code::Unimplemented => (Exit::Usage, "; --from must be the client port of an etcd"),
            Code::DeadlineExceeded => (Exit::Unavailable, ""),
            _ if has_source => (
                Exit::Unavailable,
                "; check --from, and for TLS --from-cacert, --from-cert and --from-key",
            ),
            Code::Unavailable => (Exit::Unavailable, ""),
            _ => (Exit::Other, ""),
        };
        Failure::new(exit, format!("cannot read the etcd at {}: {why}{hint}", self.url))
    }

    /// True after `auth enable`.
    pub(super) async fn requires_login(&self) -> Result<bool, Failure> {
        let mut client = AuthClient::new(self.channel.clone());
        let status =
            match self.in_time(client.auth_status(self.request(AuthStatusRequest {}))).await {
                Ok(answer) => return Ok(answer.get_ref().enabled),
                Err(status) => status,
            };
        // Only root may ask for the status, and etcd 3.4 has no such call. Every etcd tells why it refuses a login.
        if self.login.is_some() || status.code() == Code::PermissionDenied {
            return Ok(true);
        }
        match self.in_time(client.authenticate(AuthenticateRequest::default())).await {
            Err(status) if status.code() == Code::FailedPrecondition => Ok(false),
            // A proxy may pass no calls about users. The store is then closed, which `--open` overrides.
            Err(status) if status.code() == Code::Unimplemented => Ok(true),
            Err(status) if status.code() != Code::InvalidArgument => Err(self.failure(&status)),
            _ => Ok(true),
        }
    }

    /// `None` if the revision of the request is compacted.
    pub(super) async fn range(
        &self,
        range: RangeRequest,
    ) -> Result<Option<RangeResponse>, Failure> {
        let rpc = KvClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        match self.call(async || rpc.clone().range(self.request(range.clone())).await).await {
            Err(status) if status.code() == Code::OutOfRange && range.revision > 0 => Ok(None),
            answer => answer.map(Some).map_err(|status| self.failure(&status)),
        }
    }

    /// The id of the cluster, and its present revision.
    pub(super) async fn header(&self) -> Result<ResponseHeader, Failure> {
        let answer = self.range(RangeRequest { key: UNBOUNDED, ..Default::default() }).await?;
        let missing = || self.failure(&Status::unimplemented("its answer has no revision"));
        answer.and_then(|it| it.header).filter(|it| it.revision > 0).ok_or_else(missing)
    }

    /// The changes of all keys from a revision on.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Changes<'_>, Failure> {
        let (key, range_end) = (UNBOUNDED, UNBOUNDED);
        let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let first = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let rpc =
            WatchClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let requests = || stream::iter([first.clone()]).chain(stream::pending());
        let opened = self.call(async || rpc.clone().watch(self.request(requests())).await);
        let responses = opened.await.map_err(|status| self.failure(&status))?;
        Ok(Changes { source: self, responses })
    }

    fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    pub(super) async fn lease_ids(&self) -> Result<Vec<i64>, Failure> {
        let request = || self.request(LeaseLeasesRequest {});
        let listed = self.call(async || self.leases().lease_leases(request()).await);
        let listed = listed.await.map_err(|status| self.failure(&status))?;
        Ok(listed.leases.into_iter().map_to_vec(|lease| lease.id))
    }

    /// A lease with its keys; `None` if it has ended.
    pub(super) async fn lease(&self, id: i64) -> Result<Option<LeaseTimeToLiveResponse>, Failure> {
        let request = || self.request(LeaseTimeToLiveRequest { id, keys: true });
        let lease = self.call(async || self.leases().lease_time_to_live(request()).await);
        let lease = lease.await.map_err(|status| self.failure(&status))?;
        Ok(Some(lease).filter(|lease| lease.granted_ttl > 0))
    }
}

/// An open watch of the etcd.
pub(super) struct Changes<'a> {
    source: &'a Source,
    responses: Streaming<WatchResponse>,
}

impl Changes<'_> {
    /// The events of some whole revisions. `None` if the etcd has compacted them, or has none in time.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Event>>, Failure> {
        loop {
            match self.source.in_time(self.responses.message()).await {
                Ok(Some(response)) if response.canceled || response.compact_revision > 0 => {
                    return Ok(None);
                }
                Ok(Some(response)) if response.events.is_empty() => {}
                Ok(response) => return Ok(response.map(|response| response.events)),
                Err(status) if status.code() == Code::DeadlineExceeded => return Ok(None),
                Err(status) => return Err(self.source.failure(&status)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_for_another_purpose_is_found_among_the_causes() {
        let form = |refusal: CertificateError| {
            let cause = io::Error::other(rustls::Error::InvalidCertificate(refusal));
            unusual_certificate(&tonic::ConnectError(Box::new(cause)))
        };
        assert!(form(CertificateError::InvalidPurpose).is_some_and(|it| it.contains("serverAuth")));
        assert_eq!(form(CertificateError::Expired), None);
    }
}
