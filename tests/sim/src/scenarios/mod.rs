//! Fixed runs that have one fault that lasts, or count what a write costs. Simulated time passes only on links and disks,
//! so with a long delay on the links the duration of a call is its number of round trips.

mod backups;
mod clients;
mod contention;
mod disks;
mod distance;
mod distant_reads;
mod elections;
mod fairness;
mod founders;
mod history;
mod holders;
mod idle;
mod late_split;
pub mod links;
mod load;
mod lost_answers;
mod mixed_tokens;
mod narrow;
mod oracle_lease;
mod overload;
mod pessimistic;
mod pieces;
mod regions;
mod rest;
mod setup;
mod starvation;
mod stopped_clocks;
mod time;
mod trio;
mod unresolved;
mod waiters;
mod writes;

use crate::distances::Distances;
use crate::excuses::Cause;
use crate::journal;
use anyhow::{Result, ensure};
use links::Case;
use rangedb_sim_world::network::Barrier;
use std::time::Duration;
use trio::Layout;

pub const BARRIERS: [&str; 3] = ["drop", "reject", "silent"];

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Scenario {
    RoundTrips,
    Proposals,
    #[value(alias = "wide-batch")]
    Distance,
    Far,
    HotEtcdKey,
    Contention,
    FarContention,
    Fairness,
    Regions,
    Packing,
    Saturation,
    Spreading,
    Overload,
    Time,
    Idle,
    Rest,
    Heartbeat,
    BackupTakeover,
    StaleReads,
    FormerNeighbours,
    DistantReads,
    History,
    Holders,
    Pessimistic,
    MixedTokens,
    Unresolved,
    LateSplit,
    Pieces,
    LostAnswers,
    Forwarding,
    Hop,
    BusyOracle,
    LockWaiters,
    DistantClients,
    Links,
    StartBehindClosedPort,
    Narrow,
    SlowDisks,
    HungDisk,
    StarvedLeaders,
    Elections,
    OracleLease,
    StoppedClocks,
    Founders,
    Restarts,
}

/// Flags that single scenarios read.
#[derive(clap::Args)]
pub struct Parameters {
    /// For links: the calls that fail; `links --help` explains it
    #[arg(long, default_value = "5", requires = "scenario")]
    case: Case,
    /// For links: how they fail
    #[arg(long, default_value = "drop", value_parser = BARRIERS, requires = "scenario")]
    barrier: String,
    /// For slow-disks (by default 700), elections (440) and contention: the time of every sync
    #[arg(long, requires = "scenario")]
    sync_ms: Option<u64>,
    #[command(flatten)]
    contenders: contention::Contenders,
    #[command(flatten)]
    sweep: elections::Sweep,
    #[command(flatten)]
    selection: distance::table::Selection,
    /// For rest: the time without calls
    #[arg(long, default_value = "300", requires = "scenario")]
    idle_seconds: u64,
    /// For heartbeat: the length of the change log
    #[arg(long, default_value = "1440", requires = "scenario")]
    log_minutes: u64,
    /// For slow-disks and hung-disk: run separate services instead of whole servers
    #[arg(long, requires = "scenario")]
    separate: bool,
    /// For fairness: only the rivals that take pessimistic locks
    #[arg(long, requires = "scenario")]
    only_locks: bool,
    /// For any scenario: set `lease_reads`
    #[arg(long, requires = "scenario")]
    leases: bool,
}

impl Parameters {
    fn barrier(&self) -> Barrier {
        match self.barrier.as_str() {
            "drop" => Barrier::Drop,
            "reject" => Barrier::Reject,
            _ => Barrier::Silent,
        }
    }

    const fn layout(&self) -> Layout {
        if self.separate { Layout::Separate { gateways: 3 } } else { Layout::WholeServers }
    }
}

impl Scenario {
    /// These are about leases, or recognise a step by the round trip that it takes.
    const fn needs_leases(self) -> bool {
        use Scenario::{BusyOracle, Hop, HotEtcdKey, LateSplit, OracleLease, Regions, RoundTrips};
        matches!(
            self,
            BusyOracle | Hop | HotEtcdKey | LateSplit | OracleLease | Regions | RoundTrips
        )
    }

    /// The process of the machine `driver`. It returns only if the scenario passes.
    // tidy: long because it is one table: the function of each scenario.
    pub async fn run(self, parameters: &Parameters, distances: &Distances) {
        setup::LEASE_READS.set(parameters.leases || self.needs_leases());
        let has_faults = !matches!(
            self,
            Self::RoundTrips
                | Self::Proposals
                | Self::Distance
                | Self::Contention
                | Self::FarContention
                | Self::Fairness
                | Self::Idle
                | Self::Pessimistic
                | Self::MixedTokens
                | Self::Holders
                | Self::LockWaiters
        );
        let _active = has_faults.then(|| Cause::Fault.begin());
        let sync_time = parameters.sync_ms.map(Duration::from_millis);
        let result = match self {
            Self::RoundTrips => writes::count_round_trips().await,
            Self::Proposals => writes::count_proposals().await,
            Self::Distance => distance::table::run(distances, &parameters.selection).await,
            Self::HotEtcdKey => distance::hot_key::run().await,
            Self::Far => distance::far::run(distances).await,
            Self::Contention => contention::run(parameters.contenders, sync_time).await,
            Self::FarContention => distance::contention::run(distances).await,
            Self::Fairness => Box::pin(fairness::run(parameters.only_locks)).await,
            Self::Packing => load::packing().await,
            Self::Saturation => load::saturation().await,
            Self::Spreading => load::spreading().await,
            Self::Regions => regions::run().await,
            Self::Overload => overload::run().await,
            Self::Time => time::run().await,
            Self::Idle => idle::count_messages().await,
            Self::Rest => Box::pin(rest::run(Duration::from_secs(parameters.idle_seconds))).await,
            Self::Heartbeat => Box::pin(backups::heartbeat::run(parameters.log_minutes)).await,
            Self::BackupTakeover => Box::pin(backups::takeover::run()).await,
            Self::StaleReads => idle::read_from_followers().await,
            Self::FormerNeighbours => idle::move_away_and_back().await,
            Self::History => Box::pin(history::run()).await,
            Self::Holders => holders::run().await,
            Self::Pessimistic => pessimistic::run().await,
            Self::MixedTokens => mixed_tokens::run().await,
            Self::Unresolved => unresolved::run().await,
            Self::LateSplit => Box::pin(late_split::run()).await,
            Self::Pieces => Box::pin(pieces::run()).await,
            Self::DistantReads => distant_reads::run().await,
            Self::LostAnswers => lost_answers::run().await,
            Self::Forwarding => distance::forwarding::run().await,
            Self::BusyOracle => Box::pin(distance::busy_oracle::run()).await,
            Self::Hop => Box::pin(distance::hop::run()).await,
            Self::LockWaiters => waiters::run().await,
            Self::DistantClients => Box::pin(clients::run()).await,
            Self::Links => links::run(parameters.case, parameters.barrier()).await,
            Self::StartBehindClosedPort => links::start_behind_closed_port().await,
            Self::Narrow => narrow::run(distances).await,
            Self::SlowDisks => {
                disks::slow(parameters.layout(), sync_time.unwrap_or(disks::SLOW_SYNC)).await
            }
            Self::Elections => elections::run(parameters.sweep, sync_time).await,
            Self::OracleLease => oracle_lease::run().await,
            Self::StoppedClocks => Box::pin(stopped_clocks::run()).await,
            Self::Founders => Box::pin(founders::run()).await,
            Self::Restarts => Box::pin(founders::restarts::run()).await,
            Self::StarvedLeaders => Box::pin(starvation::run()).await,
            Self::HungDisk => disks::hung(parameters.layout()).await,
        };
        if let Err(error) = result {
            journal::fail("scenario", &[], format_args!("{error:#}"));
        }
    }
}

/// Fails if there are findings. The summary is reported in either case.
fn conclude(findings: &[String], summary: String) -> Result<()> {
    ensure!(findings.is_empty(), "{}: {summary}", findings.join(", "));
    println!("{summary}");
    journal::set_summary(summary);
    Ok(())
}
