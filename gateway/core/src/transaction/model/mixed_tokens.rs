//! A client that breaks the protocol of pessimistic transactions: it goes on after a lost answer, and uses old tokens.
//!
//! Any of its calls may be refused. A Commit that takes effect applies all writes that its token covers and no others,
//! and its token covers every write that was acknowledged under the same primary.

use super::client::{Client, CommitMode, Event, Keys, keys, puts};
use super::pessimistic::checks;
use super::pessimistic::commit_pessimistic;
use super::store::Version;
use crate::transaction::{
    CommitInput, DeletedSpans, Token, acquire, digest, roll_back_pessimistic,
};
use bytes::Bytes;
use futures::future::join_all;
use rangedb_mvcc::record::WriteKind;
use rangedb_types::Timestamp;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The value of each written key.
pub(super) type WriteSet = BTreeMap<String, String>;

/// A call with the token of Begin (0), or of the call with this number. It is left out if that call has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Lock(usize, Keys),
    Put(usize, Keys),
    /// After a failed Acquire of these keys.
    RollBack(usize, Keys),
}

/// A token, and the keys and values of the calls that have led to it.
#[derive(Clone)]
struct Branch {
    token: Token,
    puts: Vec<(String, String)>,
}

impl Branch {
    fn with(mut self, names: Keys, value: &str) -> Self {
        self.puts.extend(names.iter().map(|name| ((*name).to_owned(), value.to_owned())));
        self
    }

    fn primary(&self) -> Option<&Bytes> {
        self.token.pessimistic.as_ref().map(|state| &state.primary)
    }
}

impl Client {
    /// Makes the `acquires` one after the other, and then the `commits` at once, at different gateways.
    pub(super) async fn mix_tokens(&self, acquires: &[Call], commits: &[Call], deadline: Instant) {
        let Some(token) = self.begin_pessimistic(CommitMode::Snapshot, deadline).await else {
            return;
        };
        let mut branches = vec![Some(Branch { token, puts: Vec::new() })];
        for call in acquires {
            let next = self.extend(&branches, *call, deadline).await;
            branches.push(next);
        }
        let Ok(now) = self.estimated_now(deadline).await else { return };
        let branches = &branches;
        let commits = commits.iter().enumerate().map(|(number, call)| async move {
            let Call::Put(from, names) = *call else { unreachable!("a Commit only writes") };
            let Some(branch) = &branches[from] else { return };
            let value = format!("of Commit {number}");
            let all: WriteSet = branch.clone().with(names, &value).puts.into_iter().collect();
            let mut related =
                branches.iter().flatten().filter(|it| it.primary() == branch.primary());
            if related.all(|other| branch.puts.starts_with(&other.puts)) {
                self.record(Event::Offered(all.clone()));
            }
            let writes = puts(names, &value);
            let input = CommitInput {
                digest: digest(&writes, None),
                writes,
                deleted: DeletedSpans::default(),
                reads: None,
                is_first: true,
            };
            let dispatcher = [&self.other_dispatcher, &self.dispatcher][number];
            if let Ok(version) =
                commit_pessimistic(dispatcher, &branch.token, now, input, deadline).await
            {
                self.record(Event::Applied(all, version));
            }
        });
        join_all(commits).await;
    }

    async fn extend(
        &self,
        branches: &[Option<Branch>],
        call: Call,
        deadline: Instant,
    ) -> Option<Branch> {
        let value = format!("of call {}", branches.len());
        let (mut branch, writes) = match call {
            Call::Lock(from, names) => (branches[from].clone()?, checks(names)),
            Call::Put(from, names) => {
                (branches[from].clone()?.with(names, &value), puts(names, &value))
            }
            Call::RollBack(from, names) => {
                let mut token = branches[from].clone()?.token;
                let state = token.pessimistic.as_mut()?;
                keys(names).iter().for_each(|key| state.add(key));
                let _ended = roll_back_pessimistic(&self.dispatcher, &token, deadline).await;
                return None;
            }
        };
        let now = self.estimated_now(deadline).await.ok()?;
        let acquired =
            acquire(&self.dispatcher, &branch.token, now, (writes, false), deadline.into()).await;
        branch.token = acquired.ok()?.1;
        Some(branch)
    }
}

/// Checks that each version of the client's transaction has the writes of one Commit, and that acknowledged ones exist.
pub(super) fn check_whole<'a>(
    events: impl Iterator<Item = &'a Event>,
    versions: &[Version],
) -> Result<(), String> {
    let events: Vec<_> = events.collect();
    let Some(Event::Began { id, .. }) = events.first() else { return Ok(()) };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut stored: BTreeMap<Timestamp, WriteSet> = BTreeMap::new();
    for version in versions.iter().filter(|it| it.id == *id && it.kind == WriteKind::Put) {
        stored.entry(version.at).or_default().insert(text(&version.key), text(&version.value));
    }
    if let Some(part) = stored.values().find(|it| !events.contains(&&Event::Offered((*it).clone())))
    {
        return Err(format!("half a transaction is committed: {part:?}, after {events:?}"));
    }
    let is_missing = |event: &&&Event| matches!(event, Event::Applied(writes, at) if stored.get(at) != Some(writes));
    match events.iter().find(is_missing) {
        Some(event) => Err(format!("the client received {event:?}, but the store has {stored:?}")),
        None => Ok(()),
    }
}
