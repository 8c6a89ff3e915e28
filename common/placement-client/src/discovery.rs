//! One search for the leader: calls every known member in parallel, follows the leader addresses in their responses,
//! and accepts only a member that reports itself as the leader and belongs to the right cluster.

use crate::client::{Leader, PlacementClient, member_channel, placement_client};
use crate::cluster_selection::{MemberAnswer, select_cluster};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use rangedb_host::SystemRandom;
use rangedb_proto::destination::refusing_cluster;
use rangedb_proto::internal::v1::{CallerReport, HelloRequest, HelloResponse};
use rangedb_service::grpc::PeerChannel;
use rangedb_types::distance::ANSWER_TIMEOUT_MIN;
use rangedb_types::{ClusterId, Random as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a leader that failed last waits for another member to claim leadership.
const GRACE: Duration = Duration::from_millis(150);
/// Timeout for all responses at first contact. Members that do not respond in time are ignored.
const FIRST_CONTACT_TIMEOUT: Duration = ANSWER_TIMEOUT_MIN;
/// During this time after the first response, the selection of a cluster has stricter rules.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of [`OtherServers`] that one search asks.
const OTHER_SERVERS_MAX: usize = 8;

/// Returns the addresses of other `server`s, any of which may have a member. The storage node of a `server` shares it
/// with the clients in its process, for the case that all members which they know have been replaced.
#[derive(Clone)]
pub struct OtherServers(pub Arc<dyn Fn() -> Vec<String> + Send + Sync>);

/// An address, with the connection to its member and the response.
type Answer<E> = (String, Result<(PeerChannel, HelloResponse), E>);

impl PlacementClient {
    pub(crate) async fn search_once(&self) -> Result<Leader, String> {
        let mut asked = self.addresses();
        asked.dedup();
        if asked.is_empty() {
            return Err("no placement address is configured".to_owned());
        }
        let own = match self.cluster_id() {
            Some(cluster_id) => cluster_id,
            None => self.first_contact(&asked).await?,
        };
        let failed = self.failed_address();
        let mut requests = self.check_each(&asked, Some(own));
        let mut fallback: Option<(String, PeerChannel)> = None;
        let mut limit = Instant::now() + 2 * HELLO_TIMEOUT;
        let (mut reasons, mut is_silent) = (Vec::new(), true);
        while let Ok(Some((address, answer))) = timeout_at(limit, requests.next()).await {
            let (channel, hello) = match answer {
                Ok(answered) => answered,
                Err(why) => {
                    reasons.push(why);
                    continue;
                }
            };
            is_silent = false;
            for member in &hello.members {
                self.add_member(&member.address);
            }
            if hello.leader_address.is_empty() {
                reasons.push(format!("{address} reports no leader"));
            } else if !claims_leadership(&address, &hello) {
                reasons.push(format!(
                    "{} was reported as the leader and is not",
                    hello.leader_address
                ));
                if !asked.contains(&hello.leader_address) {
                    asked.push(hello.leader_address.clone());
                    requests.push(self.check_member(hello.leader_address, Some(own)).boxed());
                }
            } else if failed.as_ref() == Some(&address) && !requests.is_empty() {
                // The member may not have noticed yet that it was deposed: another one that claims leadership is
                // preferred.
                fallback = Some((address, channel));
                limit = Instant::now() + GRACE;
            } else {
                return Ok(self.set_leader(&address, channel));
            }
        }
        match fallback {
            Some((address, channel)) => Ok(self.set_leader(&address, channel)),
            None if is_silent => {
                self.use_fallback_members();
                self.learn_members_from_other_servers(&asked, own).await;
                Err(no_answer(&reasons))
            }
            None => Err(reasons.join("; ")),
        }
    }

    async fn learn_members_from_other_servers(&self, asked: &[String], own: ClusterId) {
        let Some(OtherServers(list)) = self.direct_calls().shared() else { return };
        let mut others = list();
        others.retain(|address| !asked.contains(address));
        // Each search asks another sample.
        others.sort_by_cached_key(|_| SystemRandom.next_u64());
        others.truncate(OTHER_SERVERS_MAX);
        let mut requests = self.check_each(&others, Some(own));
        while let Some((_, answer)) = requests.next().await {
            let members = answer.iter().flat_map(|(_, hello)| &hello.members);
            members.for_each(|member| self.add_member(&member.address));
        }
    }

    /// Determines the cluster of the addresses, and binds the client to it.
    async fn first_contact(&self, addresses: &[String]) -> Result<ClusterId, String> {
        let mut requests = self.check_each(addresses, None);
        let limit = Instant::now() + FIRST_CONTACT_TIMEOUT;
        let mut answers = Vec::new();
        let mut failures = Vec::new();
        let mut generations = Vec::new();
        while let Ok(Some((address, answer))) = timeout_at(limit, requests.next()).await {
            generations
                .extend(answer.iter().map(|(_, hello)| (cluster_of(hello), hello.generation)));
            match answer {
                Ok((_, hello)) => answers.push(MemberAnswer {
                    address,
                    cluster_id: cluster_of(&hello),
                    members: hello.members.into_iter().map(|member| member.address).collect(),
                }),
                Err(why) => failures.push(why),
            }
        }
        if answers.is_empty() {
            return Err(no_answer(&failures));
        }
        let is_early = self.first_answer_at().elapsed() < OTHERS_TIMEOUT;
        match select_cluster(addresses, &answers, is_early) {
            Ok(cluster_id) => {
                self.set_cluster(cluster_id);
                for (_, generation) in generations.iter().filter(|it| it.0 == Some(cluster_id)) {
                    self.raise_placement_generation(*generation);
                }
                Ok(cluster_id)
            }
            Err(why) => {
                self.log_selection_error(&why, !is_early);
                // The connections to the others may still be opening, and serve the next attempt.
                let channels = answers.iter().filter_map(|it| self.channel(&it.address).ok());
                channels.for_each(|channel| channel.reconnect());
                Err(why.to_string())
            }
        }
    }

    fn check_each(
        &self,
        addresses: &[String],
        own: Option<ClusterId>,
    ) -> FuturesUnordered<BoxFuture<'_, Answer<String>>> {
        let requests = FuturesUnordered::new();
        for address in addresses {
            requests.push(self.check_member(address.clone(), own).boxed());
        }
        requests
    }

    /// Asks a member for the leader. Fails if the member belongs to another cluster than `own`, if that is known.
    async fn check_member(&self, address: String, own: Option<ClusterId>) -> Answer<String> {
        let (address, answer) = self.send_hello(address, own, None).await;
        let other = match &answer {
            Ok((_, hello)) => cluster_of(hello),
            Err(refusal) => refusing_cluster(refusal),
        };
        let result = match (answer, own, other) {
            (Ok(answered), None, _) => Ok(answered),
            (_, Some(own), Some(other)) if other != own => {
                self.add_foreign_address(&address, own, other);
                Err(format!("{address} belongs to cluster {other}, not to {own}"))
            }
            (Ok(_), _, None) => Err(format!("{address} belongs to no cluster yet")),
            (Ok((_, hello)), ..) if hello.generation < self.placement_generation() => {
                Err(format!("{address} has the state from before a recovery of placement"))
            }
            (Ok(answered), ..) => {
                self.raise_placement_generation(answered.1.generation);
                self.remove_foreign_address(&address);
                Ok(answered)
            }
            (Err(refusal), ..) => Err(format!("{address}: {}", root_cause(&refusal))),
        };
        (address, result)
    }

    pub(crate) async fn send_hello(
        &self,
        address: String,
        own: Option<ClusterId>,
        caller: Option<CallerReport>,
    ) -> Answer<Status> {
        let answer = match self.channel(&address) {
            Ok(channel) => {
                let mut client = placement_client(member_channel(channel.clone(), own));
                let request = HelloRequest { generation: self.placement_generation(), caller };
                match timeout(HELLO_TIMEOUT, client.hello(request)).await {
                    Ok(Ok(response)) => {
                        if !self.is_expected(&address, own, response.get_ref()) {
                            channel.reconnect();
                        }
                        Ok((channel, response.into_inner()))
                    }
                    Ok(Err(status)) => Err(status),
                    Err(_) => Err(Status::deadline_exceeded("no answer")),
                }
            }
            Err(why) => Err(Status::invalid_argument(why)),
        };
        (address, answer)
    }

    /// False if the address may have led to another process than it should. The leader is right at any address, which
    /// may be that of a load balancer.
    fn is_expected(&self, address: &str, own: Option<ClusterId>, hello: &HelloResponse) -> bool {
        let member = hello.members.iter().find(|member| member.id == hello.member_id);
        let is_own_cluster = cluster_of(hello).is_some_and(|it| own.is_none_or(|own| own == it));
        let is_current = is_own_cluster && hello.generation >= self.placement_generation();
        is_current
            && member.is_some_and(|it| it.address == address || it.address == hello.leader_address)
    }
}

/// The error if no member responded at all, with what to do.
fn no_answer(reasons: &[String]) -> String {
    let mut text = "no placement member responds".to_owned();
    if !reasons.is_empty() {
        text = format!("{text} ({})", reasons.join("; "));
    }
    text + "; if the members were replaced, set --placement to their current addresses (`rangedb-cli admin placement list` shows them)"
}

/// The message of an error with its root cause. For a failed connection the message alone does not have the reason.
fn root_cause(refusal: &Status) -> String {
    let mut cause: &dyn std::error::Error = refusal;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    let (message, cause) = (refusal.message(), cause.to_string());
    if cause.contains(message) { message.to_owned() } else { format!("{message}: {cause}") }
}

/// The cluster of the member; `None` if it does not belong to one yet.
pub(crate) fn cluster_of(hello: &HelloResponse) -> Option<ClusterId> {
    hello.cluster_id.parse().ok()
}

/// True if the member reports itself as the leader. Its own address may differ from the one that was called.
pub(crate) fn claims_leadership(called_address: &str, hello: &HelloResponse) -> bool {
    let own = hello.members.iter().find(|member| member.id == hello.member_id);
    hello.leader_address == called_address
        || own.is_some_and(|member| member.address == hello.leader_address)
}
