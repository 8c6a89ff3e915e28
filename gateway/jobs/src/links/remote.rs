//! The calls of a target to its source.

use super::error::{LinkError, LostHistory};
use super::registry::Replication;
use futures::future::select_all;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use rangedb_jobs::links::{Credentials, Link, Position, Source};
use rangedb_proto::error::detail_of;
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::replication_source_client::ReplicationSourceClient;
use rangedb_proto::v1::{
    ChecksumExportRequest, ChecksumExportResponse, DescribeExportRequest, DescribeExportResponse,
    ExportChanges, ExportPage, ExportReader, HoldExportRequest, HoldExportResponse,
    ReadExportChangesRequest, ReadExportPagesRequest,
};
use rangedb_service::grpc::{self, ProcessKind, Security};
use rangedb_service::security::expiry::{self, CredentialExpiry, CredentialKind};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use rangedb_types::text::{printable, shortened};
use rangedb_types::{Random as _, Timestamp};
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

/// The form of the calls between two clusters.
pub(super) const PROTOCOL: u32 = 1;
const ENDPOINTS_MAX: usize = 16;
const ENDPOINT_BYTES_MAX: usize = 300;
/// After this time without a connection, a further gateway is asked.
const ENDPOINT_DELAY: Duration = Duration::from_millis(400);
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// Keepalives detect a lost connection sooner. This limit is for a source that answers them and sends nothing.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
const TEXT_BYTES_MAX: usize = 512;
const RENEWAL_ADVICE: &str = "repeat `admin replication create` to give a link new certificates";

/// The connection to one of them.
#[derive(Clone)]
pub(super) struct Session {
    address: String,
    client: ReplicationSourceClient<Channel>,
    authorization: Option<AsciiMetadataValue>,
    reader: ExportReader,
}

impl Replication {
    /// Connects to any gateway of the source that describes the export. An empty `source.cluster_id` accepts any other
    /// cluster.
    pub(super) async fn connect(
        &self,
        name: &str,
        source: &Source,
        credentials: &Credentials,
    ) -> Result<(Session, DescribeExportResponse), LinkError> {
        let own_cluster_id = self.cluster_id().await?;
        let is_long = source.endpoints.iter().any(|it| it.len() > ENDPOINT_BYTES_MAX);
        if is_long || !(1..=ENDPOINTS_MAX).contains(&source.endpoints.len()) {
            let message =
                format!("name from 1 to {ENDPOINTS_MAX} gateways of the source, as HOST:PORT");
            return Err(Failure::invalid("endpoints", message).into());
        }
        let (security, mut endpoints) = (security(credentials)?, Vec::new());
        for address in &source.endpoints {
            let invalid = |error: grpc::InvalidAddress| {
                Failure::invalid("endpoints", printable(&error.to_string()))
            };
            let endpoint = grpc::endpoint(address).map_err(invalid)?;
            endpoints
                .push((address.clone(), endpoint.with_security(&security, ProcessKind::Gateway)));
        }
        let reader = ExportReader {
            name: name.to_owned(),
            protocol: PROTOCOL,
            target_cluster_id: own_cluster_id,
            source_cluster_id: source.cluster_id.clone(),
            ..ExportReader::default()
        };
        let authorization = authorization(credentials)?;
        let first = SystemRandom.next_u64() as usize % endpoints.len();
        let (before, after) = endpoints.split_at(first);
        let mut asking = Vec::new();
        for ((address, endpoint), turn) in after.iter().chain(before).zip(0_u32..) {
            let client = ReplicationSourceClient::new(endpoint.connect_lazy());
            let session = Session {
                address: address.clone(),
                client: client.max_decoding_message_size(MESSAGE_BYTES_MAX),
                authorization: authorization.clone(),
                reader: reader.clone(),
            };
            let looked_up = grpc::look_up(address, CALL_TIMEOUT);
            asking.push(Box::pin(async move {
                looked_up.await;
                sleep(ENDPOINT_DELAY * turn).await;
                let described = session.try_describe(false).await;
                (session, described)
            }));
        }
        let mut failed: Option<(Session, Status)> = None;
        while !asking.is_empty() {
            let ((session, described), _, others) = select_all(asking).await;
            asking = others;
            match described {
                Ok(described) => return Ok((session, described)),
                // A refusal says more than a gateway that is down.
                Err(status) if failed.is_none() || !is_unreachable(&status) => {
                    failed = Some((session, status));
                }
                Err(_) => {}
            }
        }
        let (session, status) = failed.expect("there is an endpoint");
        Err(session.error(&status))
    }
}

/// Reports when the certificates of a link expire, until the result is dropped. Only the source knows that of an API key.
pub(super) fn report_expiry(
    name: &str,
    credentials: &Credentials,
) -> Option<Arc<Vec<CredentialExpiry>>> {
    let mut files = security(credentials).ok().filter(Security::is_enabled)?.own_expiries();
    for file in &mut files {
        file.name = format!("{} of the link `{name}`", file.name);
    }
    let reported = Arc::new(expiry::of_kind(CredentialKind::LinkCertificate, files));
    expiry::report_credentials(&reported, Vec::clone);
    Some(reported)
}

fn security(credentials: &Credentials) -> Result<Security, Failure> {
    let Credentials { ca_certificate, client_certificate, client_key, .. } = credentials;
    if *credentials == Credentials::default() {
        return Ok(Security::default());
    }
    if ca_certificate.is_empty() {
        let message = "credentials are sent only over TLS; also give the source's ca.crt";
        return Err(Failure::invalid("credentials", message));
    }
    Security::of_client_texts(ca_certificate, client_certificate, client_key).map_err(|error| {
        Failure::invalid("credentials", format!("the source's {error} ({RENEWAL_ADVICE})"))
    })
}

fn authorization(credentials: &Credentials) -> Result<Option<AsciiMetadataValue>, Failure> {
    if credentials.api_key.is_empty() {
        return Ok(None);
    }
    let invalid = |_| Failure::invalid("credentials", "the API key has characters that no key has");
    let mut value: AsciiMetadataValue =
        format!("Bearer {}", credentials.api_key).parse().map_err(invalid)?;
    value.set_sensitive(true);
    Ok(Some(value))
}

fn is_unreachable(status: &Status) -> bool {
    status.source().is_some() || status.code() == Code::DeadlineExceeded
}

fn gap_text(lost: Option<LostHistory>) -> String {
    let cause = match lost {
        Some(LostHistory::Replaced) => {
            "was recovered, runs on an outdated data folder, or has a new export"
        }
        Some(LostHistory::PutBack) => {
            "has gone back in time, as when its data folders are put back"
        }
        None => {
            return "the source no longer has the changes that the link needs: its hold has ended"
                .to_owned();
        }
    };
    format!(
        "the source {cause}, so this cluster may have the better copy, which `promote` keeps and `resync` discards"
    )
}

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answered = timeout(CALL_TIMEOUT, call).await;
    answered.map_err(|_| Status::deadline_exceeded("no answer in time"))?.map(Response::into_inner)
}

impl Session {
    /// From now on the source refuses calls unless its history leads to this position.
    pub(super) fn expect_history(&mut self, link: &Link, position: &Position) {
        self.reader.history_id = position.history_id;
        self.reader.received_version = link.received_version(position).0;
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }

    async fn try_describe(&self, confirm_two_way: bool) -> Result<DescribeExportResponse, Status> {
        let request = DescribeExportRequest { reader: Some(self.reader.clone()), confirm_two_way };
        answer(self.client.clone().describe_export(self.request(request))).await
    }

    /// The version of the answer is taken after the source's nodes have learnt of its two-way links.
    pub(super) async fn describe_confirmed(&self) -> Result<DescribeExportResponse, LinkError> {
        self.try_describe(true).await.map_err(|status| self.error(&status))
    }

    /// Zero holds the present.
    pub(super) async fn hold(&self, version: Timestamp) -> Result<HoldExportResponse, LinkError> {
        let request = HoldExportRequest { reader: Some(self.reader.clone()), version: version.0 };
        let held = answer(self.client.clone().hold_export(self.request(request))).await;
        held.map_err(|status| self.error(&status))
    }

    pub(super) async fn pages(
        &self,
        version: Timestamp,
        start: &[u8],
    ) -> Result<Streaming<ExportPage>, LinkError> {
        let (reader, start) = (Some(self.reader.clone()), start.to_vec().into());
        let request = self.request(ReadExportPagesRequest { reader, version: version.0, start });
        let pages = answer(self.client.clone().read_export_pages(request)).await;
        pages.map_err(|status| self.error(&status))
    }

    pub(super) async fn changes(
        &self,
        after: Timestamp,
        two_way: bool,
    ) -> Result<Streaming<ExportChanges>, LinkError> {
        let reader = Some(self.reader.clone());
        let request = ReadExportChangesRequest { reader, after_version: after.0, two_way };
        let changes = answer(self.client.clone().read_export_changes(self.request(request))).await;
        changes.map_err(|status| self.error(&status))
    }

    pub(super) async fn checksums(
        &self,
        request: ChecksumExportRequest,
    ) -> Result<ChecksumExportResponse, LinkError> {
        let request = ChecksumExportRequest { reader: Some(self.reader.clone()), ..request };
        let sums = answer(self.client.clone().checksum_export(self.request(request))).await;
        sums.map_err(|status| self.error(&status))
    }

    /// The next message of a stream that must not end yet. Cancelling it loses nothing.
    pub(super) async fn next<T>(&self, stream: &mut Streaming<T>) -> Result<T, LinkError> {
        let status = match timeout(MESSAGE_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(message))) => return Ok(message),
            Ok(Ok(None)) => Status::unavailable("the stream has ended"),
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded("no answer in time"),
        };
        Err(self.error(&status))
    }

    fn error(&self, status: &Status) -> LinkError {
        let (address, name) = (&self.address, &self.reader.name);
        let cause = std::iter::successors(status.source(), |error| (*error).source()).last();
        let text = cause.map_or_else(|| status.message().to_owned(), ToString::to_string);
        // The TLS library appends the address of its manual.
        let text = text.split_once(": https://").map_or(text.as_str(), |(before, _)| before);
        let text = printable(&shortened(text, TEXT_BYTES_MAX)).into_owned();
        if let Some(Kind::VersionTooOld(_)) = detail_of(status).and_then(|detail| detail.kind) {
            return LinkError::Gap(gap_text(LostHistory::of_status(status)));
        }
        // HTTP/2 keeps only the text of an error of TLS.
        let is_about_certificate = text.contains("certificate") || text.contains("fatal alert");
        match status.code() {
            _ if is_unreachable(status) && is_about_certificate => LinkError::Unavailable(format!(
                "the source cannot be reached at {address}: {text} ({RENEWAL_ADVICE})"
            )),
            _ if is_unreachable(status) => {
                let advice = match self.authorization {
                    None => " (if it uses TLS, the link needs its ca.crt and an API key)",
                    Some(_) => "",
                };
                LinkError::Unavailable(format!(
                    "the source cannot be reached at {address}: {text}{advice}"
                ))
            }
            Code::NotFound => LinkError::Gap(format!(
                "the source has no export `{name}`; run `admin replication allow {name}` there"
            )),
            Code::Unimplemented => LinkError::Source(format!(
                "{address} does not serve replication: it is no gateway of RangeDB; correct the address"
            )),
            Code::Unauthenticated | Code::PermissionDenied => LinkError::Source(format!(
                "the source does not accept the link's API key ({text}); repeat `admin replication create {name}` with a key that may read the prefix"
            )),
            Code::Unavailable | Code::ResourceExhausted | Code::Cancelled | Code::Unknown => {
                LinkError::Unavailable(format!("the source at {address} is unavailable: {text}"))
            }
            _ => LinkError::Source(format!("the source at {address} answers: {text}")),
        }
    }
}
