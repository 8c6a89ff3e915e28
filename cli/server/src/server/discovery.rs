//! Asks the other servers for placement's members, until the role of this one is known.

use super::role::{Applicant, MemberReply, NoRole, Role, members_of};
use crate::error::ServerError;
use futures::future::{BoxFuture, FutureExt as _};
use rangedb_host::join_few;
use rangedb_proto::internal::v1::placement_client::PlacementClient;
use rangedb_proto::internal::v1::servers_client::ServersClient;
use rangedb_proto::internal::v1::{HelloRequest, ServerAddresses};
use rangedb_service::grpc::{self, PortService, ProcessKind, Security};
use rangedb_service::server::SharedPort;
use rangedb_service::{Health, error_chain};
use rangedb_types::distance::FIRST_ANSWER_TIMEOUT_MIN;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::service::AxumBody;

const REPLY_TIMEOUT: Duration = FIRST_ANSWER_TIMEOUT_MIN;
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// The reason to wait is logged when it changes, and at this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
const HELLO_PATH: &str = "/rangedb.internal.v1.Placement/Hello";
const FOUNDER_METADATA: &str = "rangedb-founder";

/// The peer port of a founder. Every answer to `Hello` says so, also the error while no member runs. By that, a later
/// founder in `--peers` knows whether this server will number the members, or waits with `--join`.
pub struct FounderPort(pub Arc<SharedPort>);

impl PortService for FounderPort {
    fn serve(
        self: Arc<Self>,
        request: Request<AxumBody>,
    ) -> BoxFuture<'static, Response<AxumBody>> {
        let is_hello = request.uri().path() == HELLO_PATH;
        let response = Arc::clone(&self.0).serve(request);
        let mark = |mut response: Response<AxumBody>| {
            response.headers_mut().insert(FOUNDER_METADATA, HeaderValue::from_static("true"));
            response
        };
        if is_hello { response.map(mark).boxed() } else { response }
    }
}

/// Why an address has given no reply.
struct NoReply {
    reason: String,
    /// Another kind of server has answered.
    is_wrong_server: bool,
    /// The address, if a server has answered that has no parts yet.
    starting: Option<String>,
    is_founder: bool,
}

/// Waits without a limit: the other servers may be started at any time. `health` says what is missing.
/// `generation` is the newest one of placement that the data folder knows.
pub async fn find_role(
    own: &Applicant<'_>,
    generation: u64,
    security: &Security,
    health: &Health,
) -> Result<Role, ServerError> {
    let known = own.stored.map_or_else(Vec::new, |it| it.members.values().cloned().collect());
    let addresses = distinct_others([&known[..], own.others].concat(), own);
    let unconfirmed = if own.stored.is_none() { own.others } else { &[] };
    let mut logged = (String::new(), Instant::now());
    loop {
        let (mut replies, mut silent) = (Vec::new(), Vec::new());
        for answer in ask_all(&addresses, unconfirmed, security).await {
            match answer {
                Ok(reply) => replies.push(reply),
                Err(no_reply) => silent.push(no_reply),
            }
        }
        // Only the leader knows the latest members, and it may have joined after this server's flags were written.
        let is_own = |reply: &&MemberReply| {
            reply.cluster_id.is_some_and(|id| own.stored.is_none_or(|it| it.cluster_id == id))
        };
        if !replies.iter().filter(is_own).any(|reply| reply.is_leader) {
            let mut named: Vec<String> = Vec::new();
            for reply in replies.iter().filter(is_own) {
                named.extend(reply.members.values().cloned());
            }
            named.retain(|it| !addresses.contains(it));
            for answer in ask_all(&distinct_others(named, own), unconfirmed, security).await {
                let is_same =
                    |it: &MemberReply| replies.iter().any(|one| one.cluster_id == it.cluster_id);
                let leader = answer.ok().filter(|it| it.is_leader && is_same(it));
                replies.extend(leader);
            }
        }
        let replies = without_replaced_quorums(&replies, own, generation);
        let starting: Vec<_> = silent.iter().filter_map(|it| it.starting.clone()).collect();
        let waiting =
            silent.iter().filter(|it| !it.is_founder).filter_map(|it| it.starting.clone());
        let numbered = replies.iter().filter(|it| !it.is_founder).map(|it| it.address.clone());
        let joining: Vec<_> = waiting.chain(numbered).collect();
        // Founding needs every address. A server that joins may also have been given servers that are no members.
        let wrong: Vec<_> = silent.iter().filter(|it| it.is_wrong_server).collect();
        let founds = own.founds() && replies.iter().all(|it| it.cluster_id.is_none());
        let is_hopeless = own.stored.is_none() && (founds || wrong.len() == addresses.len());
        if let Some(wrong) = wrong.first().filter(|_| is_hopeless) {
            let flag = own.flag();
            let advice = "the --peer-address of servers that are placement members, not their --client-address";
            return Err(ServerError::Usage(format!("{}; {flag} takes {advice}", wrong.reason)));
        }
        let what =
            match (Applicant { starting: &starting, joining: &joining, ..*own }).role(&replies) {
                Ok(role) => return Ok(role),
                Err(NoRole::Refuse(line)) => return Err(ServerError::Other(line)),
                Err(NoRole::Wait(what)) => format!("waiting for {what}"),
            };
        if what != logged.0 || logged.1.elapsed() >= LOG_INTERVAL {
            let silent = silent.into_iter().map(|it| it.reason).collect::<Vec<_>>().join("; ");
            tracing::info!(silent, "{what}");
            health.set_not_ready(what.clone());
            logged = (what, Instant::now());
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// The addresses without the own one, each once, in order.
fn distinct_others(mut addresses: Vec<String>, own: &Applicant<'_>) -> Vec<String> {
    addresses.retain(|it| it != own.address);
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

async fn ask_all(
    addresses: &[String],
    unconfirmed: &[String],
    security: &Security,
) -> Vec<Result<MemberReply, NoReply>> {
    join_few(addresses.iter().map(|address| ask(address, unconfirmed, security))).await
}

/// True if a member of a quorum answers at one of the addresses.
pub async fn has_quorum_formed(addresses: &[String], security: &Security) -> bool {
    let answers = ask_all(addresses, &[], security).await;
    answers.iter().any(|answer| matches!(answer, Ok(MemberReply { cluster_id: Some(_), .. })))
}

/// Leaves out members from before a recovery of placement, which do not list the recovered member.
fn without_replaced_quorums(
    replies: &[MemberReply],
    own: &Applicant<'_>,
    generation: u64,
) -> Vec<MemberReply> {
    let is_current = |reply: &&MemberReply| {
        let is_own = own.stored.is_some_and(|it| Some(it.cluster_id) == reply.cluster_id);
        let mut same = replies.iter().filter(|it| it.cluster_id == reply.cluster_id);
        same.all(|it| it.generation <= reply.generation)
            && (!is_own || generation <= reply.generation)
    };
    replies.iter().filter(is_current).cloned().collect()
}

/// Also asks which of the `unconfirmed` addresses the member's cluster knows.
async fn ask(
    address: &str,
    unconfirmed: &[String],
    security: &Security,
) -> Result<MemberReply, NoReply> {
    let silent = |why: &str| NoReply {
        reason: format!("{address}: {why}"),
        is_wrong_server: false,
        starting: None,
        is_founder: false,
    };
    let endpoint = grpc::endpoint(address).map_err(|error| silent(&error.to_string()))?;
    let channel = endpoint.with_security(security, ProcessKind::Placement).connect_lazy();
    let mut client = PlacementClient::new(channel.clone());
    let answer = timeout(REPLY_TIMEOUT, client.hello(HelloRequest::default())).await;
    let hello = answer.map_err(|_| silent("no answer in time"))?.map_err(|status| {
        let is_founder = status.metadata().contains_key(FOUNDER_METADATA);
        match (status.source(), status.code()) {
            (Some(source), _) => silent(&error_chain(source)),
            (None, Code::Unavailable) => NoReply {
                starting: Some(address.to_owned()),
                is_founder,
                ..silent(status.message())
            },
            (None, Code::ResourceExhausted | Code::Cancelled | Code::Unknown) => {
                silent(status.message())
            }
            (None, _) => NoReply {
                reason: format!("the server at {address} is no placement member"),
                // A founder may have given up its seat.
                is_wrong_server: !is_founder,
                is_founder,
                starting: None,
            },
        }
    })?;
    let is_founder = hello.metadata().contains_key(FOUNDER_METADATA);
    let hello = hello.into_inner();
    // Members record the cluster before its quorum is formed, and have no roles until then.
    let is_formed = hello.members.iter().any(|member| !member.role.is_empty());
    let mut recognised = Vec::new();
    if is_formed && !unconfirmed.is_empty() {
        let (mut client, addresses) = (ServersClient::new(channel), unconfirmed.to_vec());
        if let Ok(Ok(known)) =
            timeout(REPLY_TIMEOUT, client.recognise(ServerAddresses { addresses })).await
        {
            recognised = known.into_inner().addresses;
        }
    }
    let own = hello.members.iter().find(|member| member.id == hello.member_id);
    Ok(MemberReply {
        address: address.to_owned(),
        cluster_id: hello.cluster_id.parse().ok().filter(|_| is_formed),
        is_founder,
        member_id: hello.member_id,
        generation: hello.generation,
        recognised,
        is_leader: own.is_some_and(|own| own.address == hello.leader_address),
        members: members_of(&hello.members),
    })
}
