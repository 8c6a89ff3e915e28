//! `admin placement`: listing and changing the members of the placement group.

use super::shared::plans::{ExecutionArgs, print_servers};
use super::shared::wait;
use super::{Admin, read, written};
use crate::support::exit::Failure;
use crate::support::{output, progress};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::MEMBER_SILENT_METADATA;
use rangedb_proto::v1::{
    AddPlacementRequest, GrowPlacementRequest, ListPlacementRequest, ListPlacementResponse,
    PlacementMember, RemovePlacementRequest,
};
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// Default maximum wait for a new member. A pod needs a volume, and DNS may cache its old address for 30 s.
const START_LIMIT: Duration = Duration::from_secs(120);
/// Servers of 0.4.0 distinguish the refusal of a member that does not respond only by these words.
const NO_RESPONSE: &str = "nothing answers at";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the members and their roles
    List,
    /// Add a member; waits two minutes, or --timeout, for it to run with this id
    Add {
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// Address at which the other members reach it
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
    /// Give servers that have joined a seat, until there are this many members
    Grow {
        /// 3 members survive the loss of one, 5 that of two
        #[arg(value_name = "MEMBERS", default_value = "3")]
        members: u32,
        #[command(flatten)]
        execution: ExecutionArgs,
    },
    /// Remove a member without a successor; `admin servers remove` hands the seat of a server over
    Remove {
        #[arg(value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
    },
}

#[derive(Debug, Serialize)]
pub struct MemberJson {
    id: u64,
    address: String,
    /// leader | follower | learner | down
    role: String,
    /// Time since its last response to the leader; null for the leader and if there was none.
    last_contact_ms: Option<u64>,
    /// Number of log entries that it does not have yet.
    lag_entries: Option<u64>,
}

impl MemberJson {
    pub fn new(member: &PlacementMember) -> Self {
        Self {
            id: member.id,
            address: member.address.clone(),
            role: member.role.clone(),
            last_contact_ms: member.last_contact_ms,
            lag_entries: member.lag_entries,
        }
    }

    fn contact(&self) -> String {
        match self.last_contact_ms {
            Some(ms) => format!("{}.{} s ago", ms / 1_000, ms % 1_000 / 100),
            None if self.role == "down" => "none yet".to_owned(),
            None => String::new(),
        }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    let response = match command {
        Command::List => read(admin.client.list_placement(ListPlacementRequest {}).await)?,
        Command::Add { id, address } => add(id, &address, &mut admin).await?,
        Command::Grow { members, execution } => return grow(members, execution, admin).await,
        Command::Remove { id } => {
            let request = RemovePlacementRequest { id };
            written(
                progress::during("removing the member", admin.client.remove_placement(request))
                    .await,
            )?
        }
    };
    let members = response.members.iter().map_to_vec(MemberJson::new);
    output::print(admin.output, &members, |members| text(members))
}

async fn add(id: u64, address: &str, admin: &mut Admin) -> Result<ListPlacementResponse, Failure> {
    let deadline = admin.wait_until(START_LIMIT);
    let mut progress = progress::Progress::spinner("adding the member");
    loop {
        let request = AddPlacementRequest { id, address: address.to_owned() };
        match admin.client.add_placement(request).await {
            Err(status) if is_silent(&status) && Instant::now() < deadline => {
                progress.report(format!("waiting for member {id} to start at {address}"));
            }
            result => return written(result),
        }
        sleep(wait::PAUSE).await;
    }
}

fn is_silent(refusal: &Status) -> bool {
    refusal.metadata().contains_key(MEMBER_SILENT_METADATA)
        || refusal.message().contains(NO_RESPONSE)
}

async fn grow(members: u32, execution: ExecutionArgs, mut admin: Admin) -> Result<(), Failure> {
    let request = GrowPlacementRequest { members, dry_run: execution.dry_run };
    let plan = written(admin.client.grow_placement(request).await)?;
    if execution.wait {
        let waiting_for =
            |it: ListPlacementResponse| (it.vacant_seats > 0).then_some(it.seats_waiting_for);
        wait::for_seats(&mut admin, "the growth of placement", waiting_for).await?;
    }
    print_servers(admin.output, &format!("placement with {members} members"), &plan, execution)
}

pub fn text(members: &[MemberJson]) -> String {
    let row = |member: &MemberJson| {
        let lag = member.lag_entries.map(|lag| format!("{lag} entries")).unwrap_or_default();
        vec![
            member.id.to_string(),
            member.address.clone(),
            member.role.clone(),
            member.contact(),
            lag,
        ]
    };
    output::table(
        &["PLACEMENT", "ADDRESS", "ROLE", "LAST CONTACT", "LAG"],
        members.iter().map_to_vec(row),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Such a member used to be shown as a follower.
    #[test]
    fn a_member_that_is_down_is_shown_with_its_last_contact() {
        let member = PlacementMember {
            id: 2,
            address: "h:1".into(),
            role: "down".into(),
            last_contact_ms: Some(12_345),
            lag_entries: Some(7),
        };
        let text = text(&[MemberJson::new(&member)]);
        let row = text.lines().nth(1).unwrap_or_default();
        assert!(["down", "12.3 s ago", "7 entries"].iter().all(|part| row.contains(part)), "{row}");
    }
}
