//! Fixed runs that count what a write costs. Simulated time passes only on links and disks, so with a long delay on the
//! links the duration of a call is its number of round trips.

mod overload;
mod regions;
mod setup;
mod writes;

use crate::journal;
use crate::plan::NEWEST_LEVEL;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Scenario {
    RoundTrips,
    #[value(alias = "round-trips-at-previous-level")]
    RoundTripsAtSecondLevel,
    Proposals,
    Regions,
    Overload,
}

impl Scenario {
    /// The process of the machine `director`. It returns only if the scenario passes.
    pub async fn run(self) {
        let result = match self {
            Self::RoundTrips => writes::count_round_trips(NEWEST_LEVEL).await,
            Self::RoundTripsAtSecondLevel => writes::count_round_trips(2).await,
            Self::Proposals => writes::count_proposals().await,
            Self::Regions => regions::run().await,
            Self::Overload => overload::run().await,
        };
        if let Err(error) = result {
            journal::fail("scenario", &[], format_args!("{error:#}"));
        }
    }
}
