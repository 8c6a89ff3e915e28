//! Responses with values: their metadata and their memory.

use rangedb_service::calls::{CALL_BYTES, CallReservation, ResponseReservation};
use rangedb_types::Timestamp;
use tonic::Response;

/// Metadata of a BatchGet response: a timestamp before any write that the caller starts from now on. Clients use it
/// as the `seen_version` of retries.
pub const SEEN_VERSION_METADATA: &str = "rangedb-seen-version";
/// Metadata of a Get or BatchGet response: the version that was read, unless it is the latest.
pub const READ_VERSION_METADATA: &str = "rangedb-read-version";
/// Metadata of a Watch response: the id of the cluster. Of a Watch request: the cluster that returned `after_version`.
pub const CLUSTER_ID_METADATA: &str = "rangedb-cluster-id";
/// Metadata of the refusal that names the cluster: the storage node in this process leads most ranges.
pub const LEADS_METADATA: &str = "rangedb-leads";

/// The result of a read.
pub struct ReadAnswer<T> {
    pub answer: T,
    /// The version that was read; zero: the latest.
    pub version: Timestamp,
    /// The memory reserved for the response.
    pub reservation: CallReservation,
}

impl<T> ReadAnswer<T> {
    pub fn response(read: Response<Self>) -> Response<T> {
        let (metadata, Self { answer, version, reservation }, extensions) = read.into_parts();
        let mut response = Response::from_parts(metadata, answer, extensions);
        set_version_metadata(&mut response, READ_VERSION_METADATA, version);
        // A small response is covered by the memory that every call has.
        if reservation.bytes() > CALL_BYTES {
            response.extensions_mut().insert(ResponseReservation::new(reservation));
        }
        response
    }
}

pub fn set_version_metadata<T>(response: &mut Response<T>, name: &'static str, version: Timestamp) {
    if !version.is_zero() {
        response.metadata_mut().insert(name, version.0.into());
    }
}
