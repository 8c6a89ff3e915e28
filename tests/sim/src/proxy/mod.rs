//! A proxy beside an application, which sends every write that has an id twice and unchanged: at once or much later, to
//! the same gateway or another one. It checks the answers of the copies; the workloads check that none is applied again.
//!
//! The manual lets a late copy of a refused write apply, and lets a copy fail although another one was applied. The
//! workloads accept neither, so only applied writes are repeated later, and the client gets the more successful answer.

mod calls;
mod shares;

use crate::excuses::{calls_may_fail, may_be_collected};
use crate::journal;
use crate::pace::{self, Phase};
use anyhow::Result;
use calls::{Answer, Call, Identity, forward, has_timed_out};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rangedb_proto::error::{detail_of, retry_advice};
use rangedb_proto::v1::RetryAdvice;
use rangedb_proto::v1::error_detail::Kind;
use rangedb_service::grpc::{Port, PortService, Security, serve_port};
use rangedb_sim_world::random;
use std::sync::Arc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::codegen::http::{Request, Response};
use tonic::service::AxumBody as Body;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// The longest one exceeds the retention.
const LONGEST_DELAYS_MS: [u64; 4] = [0, 100, 3000, 20_000];

type Original<'a> = BoxFuture<'a, Result<Answer, Status>>;

/// The port that stands for one gateway.
struct Proxy {
    own: Channel,
    gateways: Vec<Channel>,
}

/// Starts the proxy on the calling machine, and returns an address for each gateway.
pub fn start(endpoints: &[String]) -> Result<Vec<String>> {
    let connect = |address: &String| Ok(rangedb_grpc::endpoint(address)?.connect_lazy());
    let gateways: Vec<_> = endpoints.iter().map(connect).collect::<Result<_>>()?;
    let listen = |own: &Channel| {
        let listener = rangedb_host::net::listen("0.0.0.0:0")?;
        let address = listener.local_addr()?.to_string();
        let proxy = Arc::new(Proxy { own: own.clone(), gateways: gateways.clone() });
        let (security, stop) = (Security::default(), CancellationToken::new());
        tokio::spawn(serve_port(proxy, listener, Port::Internal, security, stop));
        Ok(address)
    };
    gateways.iter().map(listen).collect()
}

impl PortService for Proxy {
    fn serve(self: Arc<Self>, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let served = async move {
            if Call::is_share(&request) {
                return self.share(Call::read(request).await?).await;
            }
            if !Call::is_write(&request) {
                return forward(&self.own, request).await;
            }
            let call = Call::read(request).await?;
            self.repeat(&call, call.send(&self.own).boxed()).await.map(Answer::into_response)
        };
        served.map(|it| it.unwrap_or_else(Status::into_http)).boxed()
    }
}

impl Proxy {
    /// `original` is the answer of this port's gateway.
    async fn repeat(&self, call: &Call, original: Original<'_>) -> Result<Answer, Status> {
        let other = random::pick(&self.gateways).clone();
        if call.identity() == Identity::None || !pace::is_stress() {
            return original.await;
        }
        if random::one_in(2) {
            return send_together(call, original, &other).await;
        }
        let (answer, call) = (original.await?, call.clone());
        let (first, delay) =
            (answer.clone(), random::millis(0..=*random::pick(&LONGEST_DELAYS_MS)));
        tokio::spawn(async move {
            sleep(delay).await;
            if pace::phase() != Phase::Calm {
                // The copy has the timeout of its original, and may end after the aftermath.
                let (may_fail, copy) = (calls_may_fail(), call.send(&other).await);
                compare(&call, &first, &copy, may_fail || calls_may_fail());
            }
        });
        Ok(answer)
    }
}

async fn send_together(
    call: &Call,
    original: Original<'_>,
    other: &Channel,
) -> Result<Answer, Status> {
    let copy = async {
        sleep(random::millis(0..=*random::pick(&[0, 5]))).await;
        call.send(other).await
    };
    match tokio::join!(original, copy) {
        (Ok(applied), copy) | (copy, Ok(applied)) => {
            if !copy.as_ref().is_err_and(|it| is_refused_before(it, call, &applied)) {
                compare(call, &applied, &copy, calls_may_fail());
            }
            Ok(applied)
        }
        (_, Err(unknown)) if retry_advice(&unknown) == RetryAdvice::OutcomeUnknown => Err(unknown),
        // The copy has waited for the lock, and has left no time for another call.
        (Err(first), copy) if first.message() == shares::ALONE => copy,
        (failed, _) => failed,
    }
}

/// True if the refusal may be due to the value that the key had before the write was applied.
fn is_refused_before(refusal: &Status, call: &Call, applied: &Answer) -> bool {
    match detail_of(refusal).and_then(|detail| detail.kind) {
        Some(Kind::ConditionFailed(current)) => current.version < call.version_in(applied).0,
        kind => matches!(kind, Some(Kind::IncrementRefused(_))),
    }
}

/// Fails the run unless the copy of an applied write has got its result, or could not ask for it.
fn compare(call: &Call, applied: &Answer, copy: &Result<Answer, Status>, may_fail: bool) {
    let oldest_needed = match call.identity() {
        Identity::Request { seen } => seen,
        Identity::Commit => call.version_in(applied),
        Identity::Step | Identity::None => return,
    };
    let is_right = match copy {
        Ok(copy) => {
            journal::reached("proxy: a copy got the result of its write");
            copy.message == applied.message
        }
        Err(status) => match (detail_of(status).and_then(|detail| detail.kind), status.code()) {
            (Some(Kind::KeyLocked(_)), _) => true,
            (Some(Kind::OutcomeUnknown(_)), _) if may_be_collected(oldest_needed) => true,
            // The gateway tries until just before the deadline, so that answer may be too late for a distant proxy.
            (None, _) if has_timed_out(status) && may_be_collected(oldest_needed) => true,
            (_, Code::Unavailable | Code::ResourceExhausted | Code::Unknown) => may_fail,
            (None, Code::Cancelled | Code::DeadlineExceeded) => may_fail,
            _ => false,
        },
    };
    if !is_right {
        let (version, copy) =
            (call.version_in(applied), copy.as_ref().map(|it| call.version_in(it)));
        let method = call.method();
        journal::fail(
            "proxy",
            &[],
            format_args!("{method} was applied at {version}; its copy got {copy:?}"),
        );
    }
}
