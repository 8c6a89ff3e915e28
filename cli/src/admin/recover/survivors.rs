//! Asks the running servers whether `admin recover server` may go on with the state of this one.
//!
//! A server that was down while others joined does not know them. They know it, though, and present themselves at its
//! address once a second (docs/internals/copied-folders.md). So the command listens there for a moment.

use crate::support::exit::Failure;
use rangedb_host::net;
use rangedb_placement::process::founding::listen_for_callers;
use rangedb_placement::process::lost_servers::LostServers;
use rangedb_placement::process::recovery::{SurvivingState, accepts_connections};
use rangedb_proto::internal::v1::placement_client::PlacementClient;
use rangedb_proto::internal::v1::{HelloRequest, HelloResponse};
use rangedb_service::grpc::{self, ProcessKind, Security};
use rangedb_service::server::GrpcPort;
use rangedb_types::text::printable;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
const LISTENING_TIME: Duration = Duration::from_secs(3);

pub fn recovered_elsewhere(evidence: &str) -> Failure {
    Failure::not_met(format!(
        "another survivor has been recovered: {evidence}; start this server with its usual command line"
    ))
}

/// Refuses if a running server has been recovered, or knows placement members that are newer than `source`. `callers`
/// are asked besides the survivors that `loss` names.
pub async fn check(
    source: &SurvivingState,
    loss: &LostServers,
    callers: &BTreeSet<String>,
    security: &Security,
) -> Result<(), Failure> {
    let all: BTreeSet<_> = loss.survivors.union(callers).chain(&loss.surviving_members).collect();
    let generation = source.state.generation().number;
    for address in all.into_iter().filter(|it| accepts_connections(it)) {
        let shown = printable(address);
        let hello = match hello(address, security).await {
            Ok(hello) if hello.cluster_id == source.cluster_id.to_string() => hello,
            // Only its storage node answers: the server has no member at present.
            Err(status) if status.code() == Code::Unimplemented => continue,
            Err(status) if loss.surviving_members.contains(address) => {
                return Err(Failure::not_met(format!(
                    "{shown} runs, but does not say whether it has been recovered: {}; give the --certs-dir of this server if it has one, or try again",
                    status.message()
                )));
            }
            _ => continue,
        };
        if hello.generation > generation {
            return Err(recovered_elsewhere(&shown));
        }
        let has_newer_member = hello.members.iter().any(|it| it.id >= source.unused_id().get());
        if hello.generation == generation && has_newer_member {
            return Err(Failure::not_met(format!(
                "placement has got new members since this server stopped, as {shown} reports; start this server with its usual command line, and if a majority is still missing then, run this command on {shown}"
            )));
        }
    }
    Ok(())
}

async fn hello(address: &str, security: &Security) -> Result<HelloResponse, Status> {
    let endpoint =
        grpc::endpoint(address).map_err(|it| Status::invalid_argument(it.to_string()))?;
    grpc::look_up(address, grpc::LOOKUP_TIMEOUT).await;
    let channel = endpoint.with_security(security, ProcessKind::Placement).connect_lazy();
    let mut client = PlacementClient::new(channel);
    let answer = timeout(HELLO_TIMEOUT, client.hello(HelloRequest::default())).await;
    Ok(answer.map_err(|_| Status::deadline_exceeded("no answer in time"))??.into_inner())
}

/// The servers of the cluster that call this address. Empty if it is no address of this machine.
pub async fn callers_of(
    address: &str,
    source: &SurvivingState,
    security: &Security,
) -> BTreeSet<String> {
    let Ok(listener) = net::listen(address) else { return BTreeSet::new() };
    let mut callers =
        listen_for_callers(GrpcPort::Own(listener), address, security, LISTENING_TIME).await;
    callers.retain(|_, cluster_id| *cluster_id == source.cluster_id);
    callers.into_keys().collect()
}
