//! `admin servers remove`. Takes a server out of its cluster.

use crate::admin::shared::plans::{ExecutionArgs, print_servers};
use crate::admin::shared::wait;
use crate::admin::{Admin, written};
use crate::support::exit::Failure;
use rangedb_proto::v1::{ListPlacementResponse, RemoveServerRequest};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Its peer address, as `admin servers list` shows it
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// The server does not run and will not return: give up its seat now, and rebuild its replicas from the others
    #[arg(long)]
    lost: bool,
    #[command(flatten)]
    execution: ExecutionArgs,
}

pub async fn run(arguments: Arguments, mut admin: Admin) -> Result<(), Failure> {
    let Arguments { address, lost, execution } = arguments;
    if execution.wait {
        wait::add_other_gateways(&mut admin).await?;
    }
    let request =
        RemoveServerRequest { address: address.clone(), lost, dry_run: execution.dry_run };
    let plan = written(admin.client.remove_server(request).await)?;
    if execution.wait {
        let waiting_for = |listed: ListPlacementResponse| {
            let removal = listed.removals.into_iter().find(|it| it.address == address);
            // The replacement of a lost server may get its replicas before its seat.
            let seats = (listed.vacant_seats > 0 && !listed.seats_need_server)
                .then_some(listed.seats_waiting_for);
            removal.map(|removal| removal.waiting_for).or(seats)
        };
        let what = format!("the removal of the server at {address}");
        wait::for_seats(&mut admin, &what, waiting_for).await?;
        wait::check_removed(&mut admin, &plan.node_ids, &what).await?;
    }
    let head = if lost { format!("lost server {address}") } else { format!("server {address}") };
    print_servers(admin.output, &head, &plan, execution)
}
