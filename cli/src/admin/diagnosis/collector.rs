//! Takes a survey: asks the gateways, and through one of them placement and every other process. What that gateway does
//! not reach is asked through others.

use crate::support::calls::run_all;
use crate::support::connect;
use crate::support::connect::{RESPONSE_BYTES_MAX, read};
use crate::support::exit::{ENDPOINTS_HINT, Exit, Failure};
use crate::support::options::Options;
use futures::FutureExt as _;
use futures::future::select_ok;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::{AuthenticatedChannel, Credentials};
use rangedb_diagnosis::{
    Addressee, ClusterFacts, CutOff, ServerKind, Survey, SurveyedProcess, cluster_facts,
};
use rangedb_host::{join_few, wall_time};
use rangedb_proto::v1::admin_client::AdminClient;
use rangedb_proto::v1::diagnostics_client::DiagnosticsClient;
use rangedb_proto::v1::{
    ClusterStatusRequest, ListContendedKeysRequest, ListContendedKeysResponse,
    ListPlacementRequest, ListProcessesRequest,
};
use rangedb_service::grpc::{ProcessKind, Security, look_up};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

/// Time limits of all calls together, and of those to placement's leader, counted from the start.
const SURVEY_LIMIT: Duration = Duration::from_secs(45);
const PLACEMENT_LIMIT: Duration = Duration::from_secs(30);
/// Time limit of one call, and its maximum with `--timeout`.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// Processes that are asked at a time.
const CALLS_MAX: usize = 16;
/// Further gateways through which a member or a node is asked that the first one does not reach.
const DETOURS_MAX: usize = 8;
/// After reports of this size, the remaining processes are asked without details.
const DETAILS_BYTES_MAX: usize = 64 << 20;

/// How much each process reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Summary,
    Details,
}

pub struct Collector {
    endpoints: Vec<String>,
    credentials: Credentials,
    /// For the gateways that only placement names.
    discovered_security: Security,
    scope: Scope,
    call_timeout: Duration,
    began: Instant,
    received_bytes: AtomicUsize,
}

impl Collector {
    pub fn new(options: &Options, scope: Scope) -> Result<Self, Failure> {
        let endpoints = options.gateways();
        let mut parsed = Vec::new();
        for address in &endpoints {
            parsed.push(connect::endpoint(address)?);
        }
        let credentials = connect::credentials(options)?;
        Ok(Self {
            endpoints,
            discovered_security: credentials.security().with_shared_hosts(&parsed),
            credentials,
            scope,
            call_timeout: options.timeout.unwrap_or(CALL_TIMEOUT).min(CALL_TIMEOUT_MAX),
            began: Instant::now(),
            received_bytes: AtomicUsize::new(0),
        })
    }

    /// Fails with `Refused` if the caller is no administrator.
    pub async fn survey(self) -> Result<Survey, Failure> {
        join_few(self.endpoints.iter().map(|it| look_up(it, 2 * self.call_timeout))).await;
        let taken = wall_time();
        let given = self.endpoints.iter().map_to_vec(|address| Addressee::gateway(address));
        let mut processes = self.inspect_all(given, None).await?;
        remove_duplicates(&mut processes);
        if processes.len() > 1 {
            join_few(processes.iter_mut().map(|gateway| self.add_cluster_id(gateway))).await;
        }
        let mut gateways: Vec<_> = processes.iter().filter(|it| it.report.is_ok()).collect();
        gateways.sort_by_key(|gateway| gateway.unavailability().is_some());
        let gateways = gateways.into_iter().map_to_vec(|it| it.address.clone());
        let Some(first) = gateways.first() else {
            let cluster = Err("no gateway responds".to_owned());
            return Ok(Survey { taken, cluster, processes, cut_off: Vec::new() });
        };
        let (main, cluster, mut cut_off) = match self.find_leader(&gateways).await {
            Ok((main, cut_off)) => (main, self.cluster_in_time(main).await, cut_off),
            Err(failure) => (first, Err(failure), Vec::new()),
        };
        let (gateway, cluster) = (self.channel(main)?, cluster.map_err(|it| it.message));
        let others = match &cluster {
            Ok(cluster) => listed_by_placement(cluster, &processes),
            Err(_) => self.listed_by_gateway(gateway.clone()).await,
        };
        processes.extend(self.inspect_all(others, Some(&gateway)).await?);
        remove_duplicates(&mut processes);
        let unreached = self.inspect_through_others(&mut processes, main, &cut_off).await?;
        cut_off.extend(unreached);
        processes.sort_by_key(|process| (process.kind, process.id));
        Ok(Survey { taken, cluster, processes, cut_off })
    }

    /// The keys with the most conflicts. They are no part of a survey, because debug bundles must have no keys. `None`
    /// if no gateway lists them.
    pub async fn contended_keys(&self, survey: &Survey) -> Option<ListContendedKeysResponse> {
        let mut gateways: Vec<_> =
            survey.of_kind(ServerKind::Gateway).filter(|it| it.report.is_ok()).collect();
        gateways.sort_by_key(|gateway| {
            let is_cut_off = survey.cut_off.iter().any(|it| it.gateway == gateway.address);
            (is_cut_off, gateway.unavailability().is_some())
        });
        for gateway in gateways.into_iter().take(DETOURS_MAX) {
            let mut rpc = DiagnosticsClient::new(self.channel(&gateway.address).ok()?);
            let call = rpc.list_contended_keys(self.request(ListContendedKeysRequest {}));
            if let Ok(listed) = self.limited(call).await {
                return Some(listed);
            }
        }
        None
    }

    /// A gateway names its cluster when it refuses a call for another one.
    async fn add_cluster_id(&self, gateway: &mut SurveyedProcess) {
        let (Ok(channel), Ok(report)) = (self.channel(&gateway.address), &mut gateway.report)
        else {
            return;
        };
        let mut request = self.request(ClusterStatusRequest {});
        let unknown = MetadataValue::from_static("unknown");
        request.metadata_mut().insert("rangedb-expected-cluster", unknown);
        let mut rpc = AdminClient::new(channel);
        let call = timeout_at(Instant::now() + self.call_timeout, rpc.cluster_status(request));
        if let Ok(Err(refusal)) = call.await {
            let id = refusal.metadata().get("rangedb-cluster-id");
            report.cluster_id = id.and_then(|id| id.to_str().ok()).map(str::to_owned);
        }
    }

    /// The first of the gateways that reaches placement's leader, and those that do not. A single one is not tried.
    async fn find_leader<'a>(
        &self,
        gateways: &'a [String],
    ) -> Result<(&'a String, Vec<CutOff>), Failure> {
        if let [only] = gateways {
            return Ok((only, Vec::new()));
        }
        let ask = async |gateway: &String| {
            // The call may have to wait for an election.
            let request = connect::request(ListPlacementRequest {}, 2 * self.call_timeout);
            let mut rpc = AdminClient::new(self.channel(gateway)?);
            let call = timeout_at(self.began + PLACEMENT_LIMIT, rpc.list_placement(request));
            read(call.await.map_err(|_| timed_out())?).map(drop)
        };
        let mut answers = join_few(gateways.iter().map(ask)).await;
        let Some(main) = answers.iter().position(Result::is_ok) else {
            return Err(answers.swap_remove(0).expect_err("no gateway has succeeded"));
        };
        let failed = gateways.iter().zip(answers).filter(|(_, answer)| {
            answer.as_ref().is_err_and(|failure| failure.exit == Exit::Unavailable)
        });
        let target = "placement's leader";
        let cut_off =
            failed.map_to_vec(|(it, _)| CutOff { gateway: it.clone(), target: target.into() });
        Ok((&gateways[main], cut_off))
    }

    /// Replaces the failures of members and nodes by the reports that other gateways get. Returns what the gateway at
    /// `main` still does not reach, unless the process is cut off itself: only such gateways reach it.
    async fn inspect_through_others(
        &self,
        processes: &mut [SurveyedProcess],
        main: &str,
        cut_off: &[CutOff],
    ) -> Result<Vec<CutOff>, Failure> {
        let mut others: Vec<(bool, AuthenticatedChannel)> = Vec::new();
        let mut connected = Vec::new();
        for it in &*processes {
            if it.kind == ServerKind::Gateway && it.report.is_ok() && it.address != main {
                let is_cut_off = cut_off.iter().any(|one| one.gateway == it.address);
                let list = if is_cut_off { &mut others } else { &mut connected };
                list.push((is_cut_off, self.channel(&it.address)?));
            }
        }
        others.append(&mut connected);
        others.truncate(DETOURS_MAX);
        if others.is_empty() {
            return Ok(Vec::new());
        }
        let (others, main_channel) = (&others, &self.channel(main)?);
        let mut unreached = vec![false; processes.len()];
        let mut calls = Vec::new();
        for (process, is_unreached) in processes.iter_mut().zip(&mut unreached) {
            if process.kind == ServerKind::Gateway || process.report.is_ok() {
                continue;
            }
            let call = async move {
                let addressee = &Addressee::new(process.kind, process.id, &process.address);
                let through = |channel| async move {
                    let asked = self.inspect(addressee.clone(), Some(channel)).await;
                    asked.ok().filter(|it| it.report.is_ok()).ok_or(())
                };
                let detours = others.iter().map(|(is_cut_off, channel)| {
                    Box::pin(async move { Ok::<_, ()>((*is_cut_off, through(channel).await?)) })
                });
                let Ok(((is_behind_cut, answered), _)) = select_ok(detours).await else {
                    return Ok(());
                };
                *process = answered;
                // It may have started since it was first asked.
                *is_unreached = !is_behind_cut && through(main_channel).await.is_err();
                Ok::<_, Failure>(())
            };
            calls.push(call.boxed_local());
        }
        run_all(&mut calls.into_iter(), CALLS_MAX).await?;
        let unreached = processes.iter().zip(&unreached).filter(|(_, is_unreached)| **is_unreached);
        Ok(unreached
            .map_to_vec(|(it, _)| CutOff { gateway: main.to_owned(), target: it.to_string() }))
    }

    async fn cluster_in_time(&self, gateway: &str) -> Result<ClusterFacts, Failure> {
        let asking = self.cluster(self.channel(gateway)?);
        timeout_at(self.began + PLACEMENT_LIMIT, asking).await.map_err(|_| timed_out())?
    }

    fn channel(&self, gateway: &str) -> Result<AuthenticatedChannel, Failure> {
        let is_given = self.endpoints.iter().any(|address| address == gateway);
        let security =
            if is_given { self.credentials.security() } else { &self.discovered_security };
        let endpoint = connect::endpoint(gateway)?.with_security(security, ProcessKind::Gateway);
        Ok(self.credentials.authenticate(endpoint.connect_lazy()))
    }

    fn request<T>(&self, message: T) -> Request<T> {
        connect::request(message, self.call_timeout)
    }

    /// The deadline of a request does not cover connecting to a frozen gateway.
    async fn limited<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Failure> {
        let deadline = (Instant::now() + self.call_timeout).min(self.began + SURVEY_LIMIT);
        read(timeout_at(deadline, call).await.map_err(|_| timed_out())?)
    }

    async fn cluster(&self, gateway: AuthenticatedChannel) -> Result<ClusterFacts, Failure> {
        let mut rpc = AdminClient::new(gateway).max_decoding_message_size(RESPONSE_BYTES_MAX);
        macro_rules! ask {
            ($method:ident, $request:expr, $timeout:expr) => {
                read(rpc.$method(connect::request($request, $timeout)).await)?
            };
        }
        // Without the bounds of ranges, which are keys of users.
        Ok(cluster_facts!(ask, 2 * self.call_timeout, self.call_timeout, 0))
    }

    /// Empty if the gateway no longer responds.
    async fn listed_by_gateway(&self, gateway: AuthenticatedChannel) -> Vec<Addressee> {
        let mut rpc = DiagnosticsClient::new(gateway);
        let listed = self.limited(rpc.list_processes(self.request(ListProcessesRequest {}))).await;
        Addressee::listed_by_gateway(&listed.unwrap_or_default())
    }

    /// `through` is `None` for the gateways of `--endpoints`.
    async fn inspect_all(
        &self,
        addressees: Vec<Addressee>,
        through: Option<&AuthenticatedChannel>,
    ) -> Result<Vec<SurveyedProcess>, Failure> {
        let processes = RefCell::new(Vec::<SurveyedProcess>::new());
        let ask = async |addressee: Addressee| -> Result<(), Failure> {
            let process = self.inspect(addressee, through).await?;
            processes.borrow_mut().push(process);
            Ok(())
        };
        run_all(&mut addressees.into_iter().map(|it| ask(it).boxed_local()), CALLS_MAX).await?;
        let mut processes = processes.take();
        processes.sort_by(|one, other| one.address.cmp(&other.address));
        Ok(processes)
    }

    async fn inspect(
        &self,
        addressee: Addressee,
        through: Option<&AuthenticatedChannel>,
    ) -> Result<SurveyedProcess, Failure> {
        let address = &addressee.address;
        let is_discovered = addressee.kind == ServerKind::Gateway && through.is_some();
        let gateway = match through {
            Some(gateway) if !is_discovered => Ok(gateway.clone()),
            // Such an address would lead to this machine.
            Some(_) if address.starts_with("0.0.0.0:") || address.starts_with("[::]:") => {
                Err(Failure::other("it was started without --advertise"))
            }
            _ => self.channel(address),
        };
        let asked = wall_time();
        let report = match async { self.report(gateway?, &addressee).await }.await {
            Err(failure) if failure.exit == Exit::Refused && !is_discovered => return Err(failure),
            report => report.map_err(|failure| failure.message),
        };
        Ok(SurveyedProcess { is_discovered, ..addressee.with_answer(asked, wall_time(), report) })
    }

    async fn report(
        &self,
        gateway: AuthenticatedChannel,
        addressee: &Addressee,
    ) -> Result<String, Failure> {
        let details = self.scope == Scope::Details
            && self.received_bytes.load(Ordering::Relaxed) < DETAILS_BYTES_MAX;
        let request = self.request(addressee.request(details));
        let json =
            self.limited(DiagnosticsClient::new(gateway).inspect_process(request)).await?.report;
        self.received_bytes.fetch_add(json.len(), Ordering::Relaxed);
        Ok(json)
    }
}

/// Fails with `Unavailable` if no gateway returned a report; then nothing is known about the cluster. Fails with
/// `NotMet` if the survey mixes several clusters.
pub fn require_gateway(survey: &Survey) -> Result<(), Failure> {
    if let Some(mixed) = survey.mixed_clusters() {
        return Err(Failure::not_met(mixed));
    }
    if survey.has_gateway() {
        return Ok(());
    }
    let gateways = survey.of_kind(ServerKind::Gateway);
    let why: Vec<_> = gateways.filter_map(SurveyedProcess::unavailability).collect();
    Err(Failure::new(Exit::Unavailable, format!("{} ({ENDPOINTS_HINT})", why.join("; "))))
}

fn timed_out() -> Failure {
    Failure::new(Exit::Unavailable, "no response in time")
}

/// Two addresses may lead to the same process.
fn remove_duplicates(processes: &mut Vec<SurveyedProcess>) {
    let mut seen = BTreeSet::new();
    processes.retain(|process| process.report.iter().all(|it| seen.insert(it.instance.clone())));
}

/// All processes that placement knows, except for the gateways that were asked already.
fn listed_by_placement(cluster: &ClusterFacts, asked: &[SurveyedProcess]) -> Vec<Addressee> {
    let mut gateways: Vec<_> =
        cluster.upgrade.processes.iter().filter(|it| it.kind == "gateway").collect();
    for gateway in asked {
        let address = gateway.report.as_ref().map_or(&gateway.address, |report| &report.address);
        // Only one entry for each: several gateways may advertise the same address.
        if let Some(index) = gateways.iter().position(|listed| listed.address == *address) {
            gateways.remove(index);
        }
    }
    let mut listed = Addressee::listed_by_placement(cluster);
    for gateway in &gateways {
        listed.push(Addressee::gateway(&gateway.address));
    }
    listed
}
