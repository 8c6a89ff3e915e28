//! Fetches the timestamps of many latched writes at once. Writes of different keys share one.

use super::latched::{Evaluated, Latched, Timestamped, fetch};
use crate::execution::error::RequestError;
use crate::execution::timestamps::TimestampSource;
use bytes::Bytes;
use foldhash::{HashMap, HashMapExt as _};
use futures::future::try_join_all;
use rangedb_types::Timestamp;
use smallvec::SmallVec;
use tokio::time::Instant;

/// A latched write of one key, which gets its timestamp with a [`Group`].
pub struct GroupMember<W> {
    /// Identifies the write to the caller.
    pub slot: usize,
    pub write: W,
    pub latched: Latched,
}

/// Writes in the order of their arrival, and timestamps that were fetched under all their latches.
pub struct Group<W> {
    members: Vec<GroupMember<W>>,
    /// For each member, the index of its timestamp in `versions`.
    indexes: SmallVec<usize, 4>,
    versions: Result<Vec<Timestamp>, RequestError>,
}

impl<W: Evaluated> Group<W> {
    /// Fetches as few timestamps as possible. Each aligned write gets its own. Of the other writes, the first of every
    /// key share one timestamp, the second of every key another, and so on.
    pub async fn fetch(
        members: Vec<GroupMember<W>>,
        oracle: &dyn TimestampSource,
        key_of: fn(&W) -> Bytes,
        deadline: Instant,
    ) -> Self {
        let aligned = members.iter().filter(|it| it.write.is_aligned()).count();
        let mut indexes: SmallVec<usize, 4> = std::iter::repeat_n(0, members.len()).collect();
        if members.len() > 1 {
            let (mut next_aligned, mut next_of_key) = (0, HashMap::with_capacity(members.len()));
            for (GroupMember { write, .. }, index) in members.iter().zip(&mut indexes) {
                let next = if write.is_aligned() {
                    &mut next_aligned
                } else {
                    next_of_key.entry(key_of(write)).or_insert(aligned)
                };
                *index = *next;
                *next += 1;
            }
        }
        let count = indexes.iter().max().map_or(0, |last| last + 1);
        let versions = try_join_all((0..count).map(|at| fetch(oracle, at < aligned, deadline)));
        Self { members, indexes, versions: versions.await }
    }

    /// Passes each write through the write guards and the timestamp gate. `None` means that a read has overtaken the
    /// timestamp, so the write must fetch another with [`Latched::timestamp`].
    pub fn admit(
        self,
    ) -> impl Iterator<Item = (GroupMember<W>, Result<Option<Timestamped>, RequestError>)> {
        let Self { members, indexes, versions } = self;
        members.into_iter().zip(indexes).map(move |(member, index)| {
            let versions = versions.as_ref().map_err(Clone::clone);
            let admitted = versions.and_then(|it| member.latched.admit(&member.write, it[index]));
            (member, admitted)
        })
    }
}
