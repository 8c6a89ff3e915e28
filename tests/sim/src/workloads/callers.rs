//! The clients of keys, increments and transactions: when they call, and what their errors mean.

use crate::cluster::connect;
use crate::context::RunContext;
use crate::excuses::{is_excused, is_refusal, is_unanswered, is_unknown, may_be_collected};
use crate::{journal, pace, proxy};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::select;
use futures::stream::FuturesUnordered;
use rangedb_client::proto::RequestContext;
use rangedb_client::{Client, Error, Pipeline, Version, WriteId};
use rangedb_sim_world::random;
use std::fmt::Debug;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

/// More than one, so that a range without a leader does not stop the calls to the others.
const OPEN_CALLS_PER_CALLER: usize = 20;
const STATUS_ATTEMPTS_MAX: usize = 8;

pub struct Caller {
    pub number: usize,
    pub client: Client,
    pipeline: Pipeline,
    /// The share of its calls that use the pipeline if they can.
    pub pipeline_percent: u64,
}

impl Caller {
    pub fn new(number: usize, client: Client) -> Self {
        Self { number, pipeline: client.pipeline(), client, pipeline_percent: 33 }
    }

    fn made_patient(&self) -> Self {
        let client = self.client.with_timeout(pace::patient_timeout());
        Self { pipeline_percent: self.pipeline_percent, ..Self::new(self.number, client) }
    }

    pub fn maybe_pipeline(&self) -> Option<&Pipeline> {
        (random::number(1..=100) <= self.pipeline_percent).then_some(&self.pipeline)
    }
}

pub struct Callers {
    context: &'static RunContext,
    pub all: Vec<Caller>,
    /// The same sessions, for the time after the stress.
    patient: Vec<Caller>,
}

impl Callers {
    pub fn new(context: &'static RunContext) -> Self {
        Self::with_pipeline_percent(context, *random::pick(&[10, 50, 90]))
    }

    pub fn pipelined(context: &'static RunContext) -> Self {
        Self::with_pipeline_percent(context, 100)
    }

    /// One impatient caller for each gateway, and some that fail over between all gateways.
    fn with_pipeline_percent(context: &'static RunContext, pipeline_percent: u64) -> Self {
        let mut endpoints = context.cluster().endpoints();
        if context.plan.has_proxy {
            endpoints = proxy::start(&endpoints).expect("the machine has free ports");
        }
        let fixed = endpoints
            .iter()
            .map(|it| connect(vec![it.clone()]).with_timeout(pace::timeout(300..=2500)));
        let roaming = (0..random::number(1..=3))
            .map(|_| connect(endpoints.clone()).with_timeout(pace::timeout(1500..=8000)));
        let all = fixed
            .chain(roaming)
            .zip(0..)
            .map(|(client, number)| Caller { pipeline_percent, ..Caller::new(number, client) });
        let all: Vec<_> = all.collect();
        Self { context, patient: all.iter().map(Caller::made_patient).collect(), all }
    }

    pub fn any(&self) -> &Caller {
        random::pick(if pace::is_stress() { &self.all } else { &self.patient })
    }

    pub fn any_client(&self) -> &Client {
        &self.any().client
    }

    /// Calls in overlapping bursts during the stress, and then one at a time until the calm phase ends. The rate is that of a load of 1.
    /// Half of the bursts come from one client, so that their calls share requests.
    pub async fn run(&self, calls_per_second: u64, call: impl AsyncFn(&Caller)) {
        let (turns, workloads_end) = (Notify::new(), &self.context.workloads_end);
        let own_turns: Vec<_> = self.all.iter().map(|_| Notify::new()).collect();
        let slots = (0..OPEN_CALLS_PER_CALLER).flat_map(|_| 0..self.all.len());
        let callers = slots.map(async |index| {
            let next_turn = async || {
                select(pin!(turns.notified()), pin!(own_turns[index].notified())).await;
            };
            while workloads_end.run_until_cancelled(next_turn()).await.is_some() {
                call(&self.all[index]).await;
            }
        });
        let bursts = async {
            let burst_max = random::number(3..=8);
            while self.context.is_working() {
                let calls_per_second = calls_per_second * pace::load();
                let calls = random::number(1..=burst_max * pace::load().div_ceil(3));
                let turns = if random::one_in(2) { &turns } else { random::pick(&own_turns) };
                for _ in 0..calls {
                    turns.notify_one();
                    if random::one_in(2 + pace::load() / 2) {
                        sleep(random::millis(0..=3)).await;
                    }
                }
                // About once in 40 seconds, ranges get the time to become quiescent.
                let is_quiet = random::one_in(40 * calls_per_second / calls);
                let pause =
                    if is_quiet { 2000..=5000 } else { 0..=2000 * calls / calls_per_second };
                sleep(random::millis(pause)).await;
            }
        };
        tokio::join!(callers.collect::<FuturesUnordered<_>>().count(), bursts, self.keep_polling());
        self.run_calmly(call).await;
    }

    pub async fn run_calmly(&self, call: impl AsyncFn(&Caller)) {
        let calls = self.context.call_calmly(async || {
            call(self.any()).await;
            Ok(())
        });
        calls.await.expect("a call that fails ends the run");
    }

    /// Only a client with many calls seeks the gateways beside the leaders. These calls wake no range.
    async fn keep_polling(&self) {
        let is_wanted = self.context.plan.has_whole_servers && random::one_in(2);
        let Some(roaming) = self.all.last().filter(|_| is_wanted) else { return };
        let pause = Duration::from_millis(120) / self.context.plan.shape.gateways as u32;
        while self.context.is_working() {
            let begin = timeout(pause, roaming.client.begin(Default::default()));
            let _unused = tokio::join!(begin, sleep(pause));
        }
    }

    /// Sends a write twice under one request id, as after a lost answer. Other writes get between the attempts, and
    /// the first may still be under way. An error means that the attempts had different results, or that
    /// nothing explains the failure of one.
    pub async fn write_twice<T: PartialEq + Debug>(
        &self,
        id: WriteId,
        send: impl AsyncFn(&Client, RequestContext) -> Result<Response<T>, Status>,
    ) -> Result<Option<T>> {
        let attempt = async |retry, patience| {
            let request_id = Bytes::copy_from_slice(&id.request_id.to_bytes());
            let context =
                RequestContext { request_id, retry, seen_version: id.seen.0, ..Default::default() };
            match timeout(patience, send(self.any_client(), context)).await {
                Ok(Err(status)) if !is_excused(&status) => bail!("an attempt failed with {status}"),
                answer => Ok(answer.ok().and_then(Result::ok).map(Response::into_inner)),
            }
        };
        // The network may hold the first attempt back until its retry is done.
        let is_reordered = random::one_in(3);
        let first = attempt(is_reordered, random::millis(0..=*random::pick(&[5, 1000]))).await?;
        sleep(random::millis(0..=*random::pick(&[0, 500, 3000]))).await;
        let second = attempt(!is_reordered, Duration::from_secs(2)).await?;
        if let (Some(first), Some(second)) = (&first, &second) {
            ensure!(first == second, "the attempts of a write returned {first:?} and {second:?}");
            journal::reached("callers: a retry found its first attempt");
        }
        Ok(first.or(second))
    }

    /// What became of a write or a commit that failed. An error means that nothing excuses the failure.
    pub async fn outcome_after(&self, key: &str, error: Error) -> Result<Outcome> {
        if !is_unknown(&error) {
            ensure!(is_refusal(&error), "a write failed with {error:?}");
            return Ok(Outcome::Refused);
        }
        self.ask_outcome(key, &error).await
    }

    /// Asks what became of a write or a commit of unknown outcome, also if its caller has given up without a fault.
    pub async fn ask_outcome(&self, key: &str, error: &Error) -> Result<Outcome> {
        for _ in 0..STATUS_ATTEMPTS_MAX {
            // The question fences the write, which should also get the chance to arrive late.
            sleep(random::millis(0..=*random::pick(&[10, 2000]))).await;
            let client = self.any_client();
            let (began, status) = match error {
                Error::TransactionUnknown { id, key } => {
                    (*id, client.transaction_status(*id, key.clone()).await)
                }
                Error::OutcomeUnknown { id } => {
                    (id.seen, client.commit_status(key.to_owned(), *id).await)
                }
                _ => break,
            };
            match status {
                Ok(Some(version)) => {
                    journal::reached("callers: an unknown write was applied");
                    return Ok(Outcome::Applied(version));
                }
                Ok(None) => {
                    journal::reached("callers: an unknown write was fenced");
                    return Ok(Outcome::Refused);
                }
                Err(failure) if !is_unanswered(&failure, began) => {
                    bail!("the question about {error:?} failed with {failure:?}")
                }
                Err(_) if may_be_collected(began) => break,
                Err(_) => {}
            }
        }
        journal::reached("callers: an outcome stayed unknown");
        Ok(Outcome::Unknown)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Applied(Version),
    /// It has had no effect, and never will.
    Refused,
    /// It may take effect at any later time.
    Unknown,
}
