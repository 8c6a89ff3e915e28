//! Applies the rules of key spaces to a request that adds data.

use super::{Keyspace, KeyspaceReservation, KeyspaceTable, LedRange};
use crate::execution::RequestError;
use bytes::Bytes;
use rangedb_types::limits::TTL_MS_NEVER;
use std::sync::Arc;

/// Collects the puts of one request.
pub struct NewData<'a> {
    table: &'a KeyspaceTable,
    /// The bytes that are added to each key space with a limit.
    added: Vec<(Arc<Keyspace>, u64)>,
    renewed: Option<Arc<Keyspace>>,
}

impl NewData<'_> {
    /// Counts a put against the limit of its key space. A put without a time to live gets the key space's default, and
    /// [`TTL_MS_NEVER`] becomes none.
    pub fn put(&mut self, key: &[u8], value: &[u8], ttl_ms: &mut u64) {
        let Some(keyspace) = self.find(key, ttl_ms).filter(|it| it.rule.bytes_max > 0) else {
            return;
        };
        let bytes = (key.len() + value.len()) as u64;
        match self.added.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &keyspace)) {
            Some((_, added)) => *added += bytes,
            None => self.added.push((keyspace, bytes)),
        }
    }

    /// As [`Self::put`], for a renewal: the present value is written again, so no bytes count against the limit.
    pub fn renew(&mut self, key: &[u8], ttl_ms: &mut u64) {
        self.renewed = self.find(key, ttl_ms);
    }

    fn find(&self, key: &[u8], ttl_ms: &mut u64) -> Option<Arc<Keyspace>> {
        let keyspace = self.table.find(key);
        *ttl_ms = match *ttl_ms {
            0 => keyspace.as_ref().map_or(0, |it| it.rule.ttl_default_ms),
            TTL_MS_NEVER => 0,
            given => given,
        };
        keyspace
    }
}

/// The bytes that a request has reserved in key spaces. Keep this value until the request is applied or has failed.
pub struct KeyspaceAdmission {
    /// The bytes reserved in each key space. `None` if a key space is full but the request has an id. Its refusal is
    /// left to [`Self::confirm`].
    reservations: Option<Vec<KeyspaceReservation>>,
    /// If the request renews a time to live: the key's key space. The renewal writes the present value again, whose
    /// size is known only after it was read.
    renewed: Option<Arc<Keyspace>>,
}

impl KeyspaceAdmission {
    pub const fn has_room(&self) -> bool {
        self.reservations.is_some()
    }

    /// Completes the admission once no earlier attempt of the write was found: a write into a full key space is refused
    /// here. `renewed_bytes` is the size of a value that is stored again.
    pub fn confirm(&self, renewed_bytes: u64) -> Result<(), RequestError> {
        if !self.has_room() {
            return Err(RequestError::KeyspaceFull { quota: Bytes::new() });
        }
        self.renewed.as_ref().map_or(Ok(()), |keyspace| keyspace.admit_renewal(renewed_bytes))
    }
}

impl KeyspaceTable {
    /// Reserves room in key spaces for the puts that `collect` adds, except in the quotas with the prefixes
    /// `balanced_quotas`, where their commit frees as many bytes.
    ///
    /// Returns `None` if no byte limit applies to those puts. A full key space refuses a write with an id later, in
    /// [`KeyspaceAdmission::confirm`], because an earlier attempt may have been applied.
    pub fn admit(
        &self,
        range: LedRange,
        has_request_id: bool,
        balanced_quotas: &[Bytes],
        collect: impl FnOnce(&mut NewData<'_>),
    ) -> Result<Option<Arc<KeyspaceAdmission>>, RequestError> {
        let mut data = NewData { table: self, added: Vec::new(), renewed: None };
        collect(&mut data);
        let NewData { mut added, renewed, .. } = data;
        added.retain(|(keyspace, _)| !balanced_quotas.iter().any(|it| keyspace.is_quota_of(it)));
        if added.is_empty() && renewed.is_none() {
            return Ok(None);
        }
        let reserved: Result<Vec<_>, _> =
            added.iter().map(|(keyspace, bytes)| self.reserve(keyspace, range, *bytes)).collect();
        let reservations = match reserved {
            Err(RequestError::KeyspaceFull { .. }) if has_request_id => None,
            reserved => Some(reserved?),
        };
        Ok(Some(Arc::new(KeyspaceAdmission { reservations, renewed })))
    }
}
