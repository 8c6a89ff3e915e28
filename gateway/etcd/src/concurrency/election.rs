//! The Election service.

use super::candidate::{Candidate, candidates, created_at, deletion, only_if};
use super::{relayed, unknown};
use crate::call::Call;
use crate::error::Error;
use crate::open_call::{OpenCall, StreamOptions};
use crate::store::Store;
use crate::watch::Source;
use crate::wire::event::EventType;
use crate::wire::range_request::{SortOrder, SortTarget};
use crate::wire::request_op::Request;
use crate::wire::{
    CampaignRequest, CampaignResponse, Event, KeyValue, LeaderKey, LeaderRequest, LeaderResponse,
    ProclaimRequest, ProclaimResponse, PutRequest, RangeRequest, ResignRequest, ResignResponse,
};
use bytes::Bytes;
use futures::stream::{BoxStream, try_unfold};
use std::sync::Arc;

const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const NO_LEADER_KEY: &str = "\"leader\" field must be provided";

impl Store {
    /// Waits until the lease leads, as [`Self::lock`] does. Fails if the lease does not exist or ends meanwhile.
    pub async fn campaign(
        self: &Arc<Self>,
        call: &Call,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, Error> {
        let CampaignRequest { name, lease, value } = request;
        let candidate = Candidate::new(self, call, &name, lease).await.map_err(relayed)?;
        let victory = candidate.compete(Some(value)).await.map_err(relayed)?;
        let victory = victory.ok_or_else(|| unknown(NOT_LEADER))?;
        let Candidate { key, lease, .. } = candidate;
        let leader = Some(LeaderKey { name, key, rev: victory.created, lease });
        Ok(CampaignResponse { header: Some(self.header(victory.revision)), leader })
    }

    /// Fails if the key of the leader is gone.
    pub async fn proclaim(
        &self,
        call: &Call,
        request: ProclaimRequest,
    ) -> Result<ProclaimResponse, Error> {
        let LeaderKey { key, rev, lease, .. } =
            request.leader.ok_or_else(|| unknown(NO_LEADER_KEY))?;
        let same = vec![created_at(&key, rev)];
        // A key without a lease would lead for ever.
        let (value, ignore_lease) = (request.value, lease == 0);
        let put = PutRequest { key, value, lease, ignore_lease, ..PutRequest::default() };
        let response = self.txn(call, only_if(same, Request::RequestPut(put))).await;
        let response = response.map_err(relayed)?;
        if !response.succeeded {
            return Err(unknown(NOT_LEADER));
        }
        Ok(ProclaimResponse { header: response.header })
    }

    /// Succeeds also if the key of the leader is gone.
    pub async fn resign(
        &self,
        call: &Call,
        request: ResignRequest,
    ) -> Result<ResignResponse, Error> {
        let LeaderKey { key, rev, .. } = request.leader.ok_or_else(|| unknown(NO_LEADER_KEY))?;
        let delete = only_if(vec![created_at(&key, rev)], deletion(&key));
        Ok(ResignResponse { header: self.txn(call, delete).await.map_err(relayed)?.header })
    }

    /// Fails if the election has no candidate.
    pub async fn leader(
        &self,
        call: &Call,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Error> {
        let (revision, kv) = self.oldest_candidate(call, &request.name).await.map_err(relayed)?;
        let kv = kv.ok_or_else(|| unknown(NO_LEADER))?;
        Ok(LeaderResponse { header: Some(self.header(revision)), kv: Some(kv) })
    }

    /// The present leader, if there is one, and then each new leader and each value that a leader proclaims.
    pub fn observe(
        self: &Arc<Self>,
        call: &Call,
        request: LeaderRequest,
        options: StreamOptions,
    ) -> BoxStream<'static, Result<LeaderResponse, Error>> {
        let open = OpenCall::new(self, call, options.requires_leader);
        let all = candidates(&request.name);
        let span = self.keys.span(&all.key, &all.range_end);
        let observer = Observer {
            open: open.clone(),
            name: request.name,
            leader: None,
            source: None,
            events: Vec::new().into_iter(),
        };
        let leaders = try_unfold(observer, |mut observer| async move {
            observer.next().await.map(|response| Some((response, observer)))
        });
        open.guard(leaders, Some(span))
    }

    /// The present revision, and the leader.
    async fn oldest_candidate(
        &self,
        call: &Call,
        name: &[u8],
    ) -> Result<(i64, Option<KeyValue>), Error> {
        let oldest = RangeRequest {
            limit: 1,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            ..candidates(name)
        };
        let mut found = self.range(call, oldest).await?;
        Ok((found.header.unwrap_or_default().revision, found.kvs.pop()))
    }
}

/// Follows the leader of an election.
struct Observer {
    open: OpenCall,
    name: Bytes,
    /// The key of the leader that was last reported, while it exists.
    leader: Option<Bytes>,
    /// `None`: the next leader must be read.
    source: Option<Source>,
    /// The rest of the last delivery.
    events: std::vec::IntoIter<Event>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Error> {
        loop {
            let reported = match (self.events.next(), &mut self.source) {
                (_, None) => self.read_leader().await?,
                (Some(event), _) => self.apply(event),
                (None, Some(source)) => {
                    match source.next().await {
                        Ok(delivery) => self.events = delivery.events.into_iter(),
                        Err(Error::Compacted | Error::VersionTooOld { .. }) => self.source = None,
                        Err(error) => return Err(error),
                    }
                    None
                }
            };
            if let Some((revision, kv)) = reported {
                let header = Some(self.open.store.header(revision));
                return Ok(LeaderResponse { header, kv: Some(kv) });
            }
        }
    }

    async fn read_leader(&mut self) -> Result<Option<(i64, KeyValue)>, Error> {
        let (store, call) = (Arc::clone(&self.open.store), self.open.step()?);
        let revisions = store.revisions(&call).await?;
        let (revision, leader) = store.oldest_candidate(&call, &self.name).await?;
        let all = candidates(&self.name);
        let span = store.keys.span(&all.key, &all.range_end);
        self.source = Some(Source::after(&store, revisions, span, revision));
        self.events = Vec::new().into_iter();
        self.leader = leader.as_ref().map(|kv| kv.key.clone());
        Ok(leader.map(|kv| (revision, kv)))
    }

    /// While there is no candidate, the first one leads.
    fn apply(&mut self, event: Event) -> Option<(i64, KeyValue)> {
        let is_deleted = event.r#type() == EventType::Delete;
        let kv = event.kv.filter(|kv| self.leader.as_ref().is_none_or(|key| *key == kv.key))?;
        if is_deleted {
            self.source = None;
            return None;
        }
        self.leader = Some(kv.key.clone());
        Some((kv.mod_revision, kv))
    }
}
