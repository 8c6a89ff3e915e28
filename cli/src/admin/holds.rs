//! `admin holds`: listing and changing version holds.

use super::{Admin, read, written};
use crate::support::exit::Failure;
use crate::support::moment::{Moment, version_of};
use crate::support::options::timeout;
use crate::support::output::{self, milliseconds};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{HoldVersionRequest, ListHoldsRequest, ReleaseVersionRequest, VersionHold};
use serde::Serialize;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List all version holds
    List,
    /// Keep a version readable, regardless of gc_retention, and print the hold
    Create {
        /// The moment to hold: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00 [default: now]
        #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
        at: Option<Moment>,
        /// Time until the hold expires unless it is renewed; 1s to 24h
        #[arg(long, value_name = "TIME", value_parser = timeout, default_value = "1h")]
        ttl: Duration,
        /// Description of the hold
        #[arg(long, default_value = "")]
        purpose: String,
    },
    /// Extend a hold; the time starts now
    Renew {
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
        hold: u64,
        #[arg(long, value_name = "TIME", value_parser = timeout, default_value = "1h")]
        ttl: Duration,
    },
    /// Release a hold
    Release {
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
        hold: u64,
    },
}

#[derive(Debug, Serialize)]
struct HoldJson {
    hold_id: u64,
    version: String,
    /// Milliseconds since 1970.
    expires_ms: u64,
    purpose: String,
}

impl HoldJson {
    fn new(hold: &VersionHold) -> Self {
        Self {
            hold_id: hold.hold_id,
            version: hold.version.to_string(),
            expires_ms: hold.expires_ms,
            purpose: hold.purpose.clone(),
        }
    }

    fn row(&self) -> Vec<String> {
        let (id, expires) =
            (self.hold_id.to_string(), crate::support::clock::date(self.expires_ms / 1_000));
        vec![id, self.version.clone(), expires, self.purpose.clone()]
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    let request = match command {
        Command::List => {
            let holds = read(admin.client.list_holds(ListHoldsRequest {}).await)?.holds;
            let holds = holds.iter().map_to_vec(HoldJson::new);
            return output::print(admin.output, &holds, |holds| table(holds));
        }
        Command::Release { hold } => {
            written(admin.client.release_version(ReleaseVersionRequest { hold_id: hold }).await)?;
            return Ok(());
        }
        Command::Create { at, ttl, purpose } => {
            let version = version_of(at, &admin.database).await?.unwrap_or_default();
            HoldVersionRequest {
                hold_id: 0,
                version: version.0,
                ttl_ms: milliseconds(ttl),
                purpose,
            }
        }
        Command::Renew { hold: hold_id, ttl } => {
            HoldVersionRequest { hold_id, ttl_ms: milliseconds(ttl), ..Default::default() }
        }
    };
    let held = HoldJson::new(&written(admin.client.hold_version(request).await)?);
    output::print(admin.output, &held, |hold| table(std::slice::from_ref(hold)))
}

fn table(holds: &[HoldJson]) -> String {
    output::table(
        &["HOLD", "VERSION", "EXPIRES", "PURPOSE"],
        holds.iter().map_to_vec(HoldJson::row),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_as_json() {
        let hold = VersionHold { hold_id: 3, version: 1 << 60, expires_ms: 5, purpose: "w".into() };
        assert_eq!(
            serde_json::to_string(&HoldJson::new(&hold)).unwrap(),
            r#"{"hold_id":3,"version":"1152921504606846976","expires_ms":5,"purpose":"w"}"#
        );
    }
}
