//! Keeps processes that must not act out of the calls between servers. A call or a response names its incarnation in
//! the metadata, so a stream is checked when it opens and when an incarnation changes, and not for each message.
//!
//! A call without that metadata passes: it comes from a gateway.

use crate::check::{FolderCheck, Phase};
use crate::incarnation::kind_of;
use crate::refusal::Refusal;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;

/// Folder, number, id and address of the sender, separated by spaces.
const INCARNATION_METADATA: &str = "rangedb-incarnation";
/// How long a call waits for the admission of this process.
const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(1);
/// Numbers of incarnations in this range are times: an override has begun their lineage at the time of day.
const OVERRIDE_NUMBERS: Range<u64> = 1 << 40..1 << 44;

/// When the sender of a call last accepted an outdated folder, in milliseconds since 1970, plus one for each start since.
pub fn outdated_since_ms(metadata: &MetadataMap) -> Option<u64> {
    let number = metadata.get(INCARNATION_METADATA)?.to_str().ok()?.split(' ').nth(1)?;
    number.parse().ok().filter(|number| OVERRIDE_NUMBERS.contains(number))
}

impl FolderCheck {
    /// The metadata that names this process in its calls and responses.
    pub fn metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        let address = self.options.address.escape_default();
        let text = format!("{} {} {} {address}", self.folder, self.number, self.id);
        if self.options.is_enabled {
            metadata.insert(INCARNATION_METADATA, text.parse().expect("it is printable ASCII"));
        }
        metadata
    }

    /// Checks the sender of a call or of a response.
    /// FAILED_PRECONDITION means that another process has taken over its folder.
    pub fn check_sender(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.sender_refusal(metadata).map_or(Ok(()), Err)
    }

    /// Resolves when [`Self::check_sender`] begins to fail.
    pub async fn sender_superseded(&self, metadata: &MetadataMap) -> Status {
        self.wait_for(|_| self.sender_refusal(metadata)).await
    }

    /// Checks that this process and the caller may both act. Waits briefly while this process is starting.
    /// UNAVAILABLE means that this process is not admitted.
    pub async fn check_call(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let decided = self.wait_for(|phase| (*phase != Phase::Starting).then(|| phase.clone()));
        match tokio::time::timeout(ADMISSION_WAIT_MAX, decided).await {
            Ok(Phase::Admitted) => self.check_sender(metadata),
            _ => Err(Status::unavailable(
                "this process has not confirmed that its folder is current",
            )),
        }
    }

    /// Applies [`Self::check_call`] to these services, and ends a call that is not answered yet when its caller is
    /// superseded.
    pub fn guard(self: &Arc<Self>, services: Routes) -> Routes {
        services.into_axum_router().layer(from_fn_with_state(Arc::clone(self), guard)).into()
    }

    fn sender_refusal(&self, metadata: &MetadataMap) -> Option<Status> {
        let mut parts = metadata.get(INCARNATION_METADATA)?.to_str().ok()?.splitn(4, ' ');
        let folder = parts.next()?;
        let (number, id) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let address = parts.next()?;
        let newer = self.seen.lock().successor_of(folder, number, id)?.address.clone();
        let refusal = Refusal::outdated(kind_of(folder), address, &newer, &self.options.address);
        Some(Status::failed_precondition(refusal.to_string()))
    }
}

async fn guard(State(check): State<Arc<FolderCheck>>, request: Request, next: Next) -> Response {
    let metadata = MetadataMap::from_headers(request.headers().clone());
    if let Err(refusal) = check.check_call(&metadata).await {
        return refusal.into_http::<Body>();
    }
    tokio::select! {
        biased;
        refusal = check.sender_superseded(&metadata) => refusal.into_http::<Body>(),
        response = next.run(request) => response,
    }
}
