//! The service KV: Range, Put, DeleteRange, Txn and Compact.
//!
//! Put and DeleteRange are a Txn with one operation. `txn`, `one_key`, `range` and `hash` read what they need, and write; the
//! other modules only compute. Invariant: up to a logarithm, the work of a Txn is linear in its request, the distinct
//! keys that it reads, and the memory that it reserves for its answer.

mod compare;
mod evaluate;
mod hash;
mod one_key;
mod overlay;
mod program;
mod range;
mod select;
#[cfg(test)]
mod tests;
mod txn;
mod validate;
#[cfg(test)]
mod work_tests;

use crate::backend::{Commit, Write};
use crate::call::{Access, Call};
use crate::error::Error;
use crate::records::Metadata;
use crate::store::{Store, until_no_conflict};
use crate::wire::response_op::Response;
use crate::wire::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use program::{Operation, Program};

impl Store {
    /// Fails with `RESOURCE_EXHAUSTED` if the answer does not fit into memory.
    pub async fn range(&self, call: &Call, request: RangeRequest) -> Result<RangeResponse, Error> {
        validate::range(&request)?;
        let span = self.keys.span(&request.key, &request.range_end);
        call.may(Access::Read, &span)?;
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        let present = self.present(call, request.serializable).await?;
        let mut response = self.read_range(call, present, &span, &request).await?;
        response.header = Some(self.header(present.revision()));
        Ok(response)
    }

    /// Fails as [`Self::txn`] does.
    pub async fn put(&self, call: &Call, request: PutRequest) -> Result<PutResponse, Error> {
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        validate::put(&request, &self.keys)?;
        validate::size(&request, self.limits)?;
        match self.run_one(call, Operation::put(&self.keys, request)).await? {
            Response::ResponsePut(response) => Ok(response),
            _ => unreachable!("a put has the response of a put"),
        }
    }

    /// Fails as [`Self::txn`] does.
    pub async fn delete_range(
        &self,
        call: &Call,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        validate::key(&request.key)?;
        validate::size(&request, self.limits)?;
        match self.run_one(call, Operation::delete(&self.keys, &request)).await? {
            Response::ResponseDeleteRange(response) => Ok(response),
            _ => unreachable!("a deletion has the response of a deletion"),
        }
    }

    /// After `Timeout` the writes may have been committed; after all other errors they were not.
    pub async fn txn(&self, call: &Call, request: TxnRequest) -> Result<TxnResponse, Error> {
        if let Some(response) = self.forward(call, &request).await? {
            return Ok(response);
        }
        let prepared = self.computations.run_until(call.deadline, program::parts(&request), || {
            validate::txn(&request, &self.keys, self.limits, &call.steps)?;
            Ok(Program::new(&self.keys, request))
        });
        self.run_program(call, &prepared.await?).await
    }

    /// Refuses reads and watches below a revision from now on. Garbage collection frees the space independently. Fails
    /// with `Compacted` unless the revision is above that of the last compaction.
    pub async fn compact(
        &self,
        call: &Call,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Error> {
        call.may_some(Access::Write, &self.keys.all_keys())?;
        let revision =
            until_no_conflict(call, |_| self.try_compact(call, request.revision)).await?;
        Ok(CompactionResponse { header: Some(self.header(revision)) })
    }

    /// Returns the revision of the commit.
    async fn try_compact(&self, call: &Call, compacted: i64) -> Result<i64, Error> {
        let present = self.present(call, false).await?;
        let record = self.record(call, self.keys.metadata(), present.version).await?;
        let record = record.ok_or(Error::NoStore)?;
        let metadata = Metadata::decode(&record.value)?;
        if compacted <= metadata.compacted {
            return Err(Error::Compacted);
        }
        if compacted > present.revision() {
            return Err(Error::FutureRevision);
        }
        let write = Write::put(record.key, Metadata { compacted, ..metadata }.encode());
        let version = self.backend.commit(call, Commit::at(present.version, vec![write])).await?;
        Ok(present.revisions.revision(version))
    }

    async fn run_one(&self, call: &Call, operation: Operation) -> Result<Response, Error> {
        let mut done = self.run_program(call, &Program::of_one(operation)).await?;
        let mut response = done.responses.pop().and_then(|it| it.response);
        match &mut response {
            Some(Response::ResponsePut(it)) => it.header = done.header,
            Some(Response::ResponseDeleteRange(it)) => it.header = done.header,
            _ => {}
        }
        Ok(response.expect("each operation has a response"))
    }
}
