//! The calls of this process to its peers: first to be admitted, then to tell them its counter.
//!
//! A starting process needs two successive rounds in which a peer answers and none names a rival. Of two processes
//! that start at once, the one whose first round ends later finds the claim of the other in its second round.

use crate::check::{FolderCheck, Phase};
use crate::incarnation::{FolderProcess, SeenIncarnation};
use crate::refusal::Refusal;
use crate::seen::RANK_FIRST;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use rangedb_host::call_interval;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::incarnations_client::IncarnationsClient;
use rangedb_service::grpc::{self, PeerChannel, ProcessKind, ProcessKinds};
use rangedb_service::server::CALLEE_METADATA;
use rangedb_types::distance::ANSWER_TIMEOUT_MIN;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

/// Time between two values of the counter. A copy that lacks less than this may pass for its original.
const COUNTER_INTERVAL: Duration = Duration::from_secs(1);
/// A node calls another node only if it has not heard from it for this long, by a stream or by a call of either. So two
/// nodes without a stream have a call in every second round, which is less than the silence that lets a folder move.
const HEARD_AGE_MAX: Duration = Duration::from_millis(1500);
/// How long a starting process waits for each peer.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a peer that has let a call time out, and for the last round before a stop.
const SHORT_TIMEOUT: Duration = ANSWER_TIMEOUT_MIN;
/// Pause of a starting process that has to wait.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a starting process waits for more peers if few answer. Longer than the time between their calls to a
/// silent peer.
const MORE_PEERS_WAIT: Duration = Duration::from_millis(1500);
/// Time between two log lines of a process that has to wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The processes that this one presents itself to.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    /// Of its own kind.
    pub addresses: BTreeSet<String>,
    /// The placement members, if this process is a storage node. A member may have the address of a node.
    pub members: BTreeSet<String>,
    /// True if this process cannot serve without any of them, and so waits for one to answer.
    pub are_needed: bool,
}

/// The address of a peer, and the name of its kind.
type Callee = (String, &'static str);

impl Peers {
    fn callees(self, own: ProcessKind) -> BTreeSet<Callee> {
        let mut callees = BTreeSet::new();
        for (addresses, kind) in [(self.addresses, own), (self.members, ProcessKind::Placement)] {
            for address in addresses {
                callees.insert((address, kind.name()));
            }
        }
        callees
    }
}

enum Answer {
    /// The peer has no objection. Also a process of another kind or cluster.
    Accepted,
    Rival(wire::RivalProcess),
    /// This process itself has answered.
    Own,
    Failed(String),
    TimedOut,
}

/// What the answers of one round mean to a starting process.
#[derive(Default)]
struct RoundResult {
    accepted: usize,
    /// The rival with the lowest rank.
    rival: Option<wire::RivalProcess>,
    /// One reason why a peer did not answer.
    failure: Option<String>,
}

impl FolderCheck {
    /// Gets this process [admitted](Self::admitted), and keeps its peers informed until `stop` is cancelled or the
    /// process is [refused](Self::refused). `peers` is asked before each round.
    pub async fn run(self: Arc<Self>, peers: impl Fn() -> Peers + Sync, stop: CancellationToken) {
        self.run_with_streams(peers, drop, stop).await;
    }

    /// As [`Self::run`], for a process that has streams to peers of its kind. `stream` sends a presentation on those that
    /// work, which spares those peers their calls.
    pub async fn run_with_streams(
        self: Arc<Self>,
        peers: impl Fn() -> Peers + Sync,
        stream: impl Fn(wire::FolderProcess) + Sync,
        stop: CancellationToken,
    ) {
        if !self.options.is_enabled {
            return;
        }
        let rounds = Rounds { check: self, channels: BTreeMap::new(), slow: BTreeSet::new() };
        rounds.run(&peers, &stream, stop).await;
    }
}

struct Rounds {
    check: Arc<FolderCheck>,
    channels: BTreeMap<Callee, PeerChannel>,
    /// Peers that have let a call of the start time out. Later rounds of the start do not wait as long for them.
    slow: BTreeSet<Callee>,
}

impl Rounds {
    fn run<'a>(
        mut self,
        peers: &'a (dyn Fn() -> Peers + Sync),
        stream: &'a (dyn Fn(wire::FolderProcess) + Sync),
        stop: CancellationToken,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let check = Arc::clone(&self.check);
            tokio::select! {
                biased;
                _ = check.refused() => {}
                () = stop.cancelled() => {}
                () = self.start_and_advance(peers, stream) => {}
            }
            // Every copy that was made before a clean stop is outdated after it.
            check.advance().await;
            if check.phase() == Phase::Admitted {
                self.call_all(&peers().callees(check.options.kind), false, SHORT_TIMEOUT).await;
            }
        })
    }

    async fn start_and_advance(
        &mut self,
        peers: &(dyn Fn() -> Peers + Sync),
        stream: &(dyn Fn(wire::FolderProcess) + Sync),
    ) {
        let check = Arc::clone(&self.check);
        if check.phase() == Phase::Starting {
            // All peers that the folder knows may have been replaced while it was not in use. Their successors call.
            let peers = || {
                let mut peers = peers();
                peers.addresses.extend(check.running_peers());
                peers
            };
            self.claim(&peers).await;
            // The last answer may have been an objection.
            if check.phase() != Phase::Starting {
                return;
            }
            if let Err(error) = check.begin_incarnation().await {
                return check.enter(Phase::Refused(Refusal::not_stored(&error)));
            }
            self.call_all(&peers().callees(check.options.kind), false, START_TIMEOUT).await;
            check.enter(Phase::Admitted);
        }
        let mut ticks = call_interval(COUNTER_INTERVAL);
        let mut called = BTreeSet::new();
        loop {
            ticks.tick().await;
            check.advance().await;
            self.slow.clear();
            stream(check.process().into());
            let kind = check.options.kind;
            let mut callees = peers().callees(kind);
            // Members get every value of the counter.
            if kind == ProcessKind::StorageNode {
                for address in check.peers_heard_within(HEARD_AGE_MAX) {
                    callees.remove(&(address, kind.name()));
                }
            }
            self.channels.retain(|it, _| callees.contains(it) || called.contains(it));
            self.call_all(&callees, false, COUNTER_INTERVAL).await;
            called = callees;
        }
    }

    /// Returns once no other process can start on the folder.
    async fn claim(&mut self, peers: &(dyn Fn() -> Peers + Sync)) {
        let check = Arc::clone(&self.check);
        let began = Instant::now();
        let (mut claims, mut has_claim, mut logged_at) = (true, false, began);
        loop {
            let (peers, kind) = (peers(), check.options.kind);
            let (are_needed, mut addresses) = (peers.are_needed, peers.callees(kind));
            // A member never calls storage nodes, which may be the only ones to know of a newer copy.
            let enough = match kind {
                ProcessKind::Placement => addresses.len().max(1),
                ProcessKind::StorageNode | ProcessKind::Gateway => addresses.len().div_ceil(2),
            };
            let former = (check.former_address.clone(), kind.name());
            addresses.extend(Some(former).filter(|it| !it.0.is_empty()));
            let RoundResult { accepted, rival, failure } =
                self.call_all(&addresses, claims, START_TIMEOUT).await;
            let is_granted = claims && rival.is_none() && (accepted > 0 || !are_needed);
            let waits_for_more = accepted < enough && began.elapsed() < MORE_PEERS_WAIT;
            if is_granted && has_claim && !waits_for_more {
                return;
            }
            if accepted == 0 && are_needed {
                self.slow.clear();
            }
            if !is_granted && logged_at.elapsed() >= LOG_INTERVAL {
                logged_at = Instant::now();
                let rival = rival.as_ref().map(|rival| &rival.address);
                tracing::info!(
                    rival,
                    failure,
                    "waiting for a peer to confirm that the data folder is current"
                );
            }
            claims = rival.is_none_or(|rival| check.id < rival.rank);
            has_claim = is_granted;
            if !is_granted || waits_for_more {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn call_all<'a>(
        &'a mut self,
        addresses: &'a BTreeSet<Callee>,
        claims: bool,
        limit: Duration,
    ) -> BoxFuture<'a, RoundResult> {
        Box::pin(async move {
            let mut calls = FuturesOrdered::new();
            for address in addresses {
                let Some(channel) = self.channel(address) else { continue };
                let limit = if self.slow.contains(address) { SHORT_TIMEOUT } else { limit };
                let (check, address) = (Arc::clone(&self.check), address.clone());
                calls.push_back(async move {
                    let answer = timeout(limit, call(&check, channel, &address, claims)).await;
                    (address, answer.unwrap_or(Answer::TimedOut))
                });
            }
            let mut result = RoundResult::default();
            while let Some((address, answer)) = calls.next().await {
                match answer {
                    Answer::Accepted => result.accepted += 1,
                    Answer::Rival(rival) => {
                        result.rival.take_if(|known| rival.rank < known.rank);
                        result.rival.get_or_insert(rival);
                    }
                    Answer::Own => {}
                    Answer::Failed(why) => result.failure = Some(format!("{}: {why}", address.0)),
                    Answer::TimedOut => {
                        result.failure = Some(format!("{} does not answer", address.0));
                        self.slow.insert(address);
                    }
                }
            }
            result
        })
    }

    /// `None` if the text is no address.
    fn channel(&mut self, address: &Callee) -> Option<PeerChannel> {
        if !self.channels.contains_key(address) {
            let options = &self.check.options;
            let servers = ProcessKinds::of(ProcessKind::Placement).and(options.kind);
            let endpoint =
                grpc::endpoint(&address.0).ok()?.with_security(&options.security, servers);
            self.channels.insert(address.clone(), PeerChannel::new(endpoint));
        }
        self.channels.get(address).cloned()
    }
}

/// Presents this process to one peer, and tells the peer if its own folder is outdated.
async fn call(
    check: &Arc<FolderCheck>,
    channel: PeerChannel,
    &(ref address, kind): &Callee,
    claims: bool,
) -> Answer {
    let mut client =
        IncarnationsClient::with_interceptor(channel.clone(), move |mut call: Request<()>| {
            call.metadata_mut().insert(CALLEE_METADATA, MetadataValue::from_static(kind));
            Ok(call)
        });
    let request = |callee: Option<SeenIncarnation>| wire::ExchangeRequest {
        caller: Some(check.process().into()),
        claims,
        callee: callee.map(Into::into),
    };
    // A node that this one calls does not call back, and would never learn that its own counter has gone back.
    let known = check
        .seen
        .lock()
        .node_at(address)
        .filter(|_| kind == ProcessKind::StorageNode.name())
        .cloned();
    let response = match client.exchange(request(known)).await {
        Ok(response) => response.into_inner(),
        Err(status) => return answer_of(&status),
    };
    let Some(peer) = FolderProcess::decode(response.callee) else {
        return Answer::Failed("the response names no valid process".to_owned());
    };
    if peer.address != *address || peer.kind() != kind || peer.cluster_id.is_empty() {
        channel.reconnect();
    }
    if peer.folder == check.folder {
        return answer_of_own_folder(check, peer);
    }
    if let Some(seen) = SeenIncarnation::decode(response.caller) {
        check.check_own_lineage(&seen, &peer.address);
    }
    if let Some(lacking) = check.observe(&peer).await {
        // The peer ends, so it has nothing to answer.
        let _ending = client.exchange(request(Some(lacking))).await;
    }
    response.rival.map_or(Answer::Accepted, Answer::Rival)
}

fn answer_of(status: &Status) -> Answer {
    match (status.code(), status.source()) {
        // The address belongs to a process of another kind, without or with certificates, or of another cluster.
        (Code::Unimplemented | Code::PermissionDenied | Code::FailedPrecondition, None) => {
            Answer::Accepted
        }
        (_, None) => Answer::Failed(status.message().to_owned()),
        (_, Some(source)) => Answer::Failed(format!("{source}: {}", status.message())),
    }
}

/// The process at the folder's former address keeps it.
fn answer_of_own_folder(check: &FolderCheck, peer: FolderProcess) -> Answer {
    if peer.incarnation_id == check.id {
        return Answer::Own;
    }
    if peer.incarnation().is_some() && check.phase() == Phase::Starting {
        let refusal = Refusal::running(peer.kind(), &check.location(), &peer.address);
        check.enter(Phase::Refused(refusal));
    }
    Answer::Rival(wire::RivalProcess { rank: RANK_FIRST, address: peer.address })
}
