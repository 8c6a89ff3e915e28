//! The Lock service.

use super::candidate::Candidate;
use super::{relayed, unknown};
use crate::call::Call;
use crate::error::Error;
use crate::store::Store;
use crate::wire::{DeleteRangeRequest, LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use std::sync::Arc;

impl Store {
    /// Waits until the lease holds the lock, beyond the deadline of `call`. If the future is dropped, the lease leaves
    /// the queue. Fails if the lease does not exist or ends meanwhile.
    pub async fn lock(
        self: &Arc<Self>,
        call: &Call,
        request: LockRequest,
    ) -> Result<LockResponse, Error> {
        let candidate =
            Candidate::new(self, call, &request.name, request.lease).await.map_err(relayed)?;
        let victory = candidate.compete(None).await.map_err(relayed)?;
        let victory = victory.ok_or_else(|| unknown("mutex: session is expired"))?;
        Ok(LockResponse { header: Some(self.header(victory.revision)), key: candidate.key })
    }

    pub async fn unlock(
        &self,
        call: &Call,
        request: UnlockRequest,
    ) -> Result<UnlockResponse, Error> {
        let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
        let deleted = self.delete_range(call, delete).await.map_err(relayed)?;
        Ok(UnlockResponse { header: deleted.header })
    }
}
