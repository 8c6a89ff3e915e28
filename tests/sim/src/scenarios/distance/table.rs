//! Counts the round trips between servers for which a lone client waits, as `docs/operate/regions.md` lists them.
//!
//! *Near* is a client beside the leaders of all ranges and of placement, and *far* one beside another server. *Apart* has the
//! ranges led by a second server, and the client beside the third.

use super::rows::{self, Application, Row};
use crate::cluster::{Cluster, admin};
use crate::distances::Distances;
use crate::leaders::{self, Group};
use crate::scenarios::conclude;
use crate::scenarios::setup::{self, SETTLING_TIME, until};
use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use rangedb_client::proto::TransferLeaderRequest;
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::sleep;

/// Disks and threads add up to 25 ms to the longest calls, which must not count as a round trip.
const USUAL_ROUND_TRIP_MS: u64 = 80;
/// A figure is the median of so many calls, after one that warms routes and connections.
const SAMPLES: usize = 3;
/// Each column, with the server that leads the ranges and that of the client, counted from placement's leader.
const COLUMNS: [(&str, usize, usize); 3] = [("near", 0, 0), ("far", 0, 1), ("apart", 1, 2)];
/// Until followers can answer stale reads of the prepared keys.
const WARMING_TIME: Duration = Duration::from_secs(4);

#[derive(clap::Args)]
pub struct Selection {
    /// For distance: only the rows whose names contain one of these
    #[arg(long, value_delimiter = ',', requires = "scenario")]
    rows: Vec<String>,
    /// For distance: leave out the column that has no goals
    #[arg(long, requires = "scenario")]
    no_apart: bool,
}

pub async fn run(distances: &Distances, selection: &Selection) -> Result<()> {
    let (mut rows, parts) = (rows::all(), &selection.rows);
    rows.retain(|row| parts.is_empty() || parts.iter().any(|it| row.name.contains(it.as_str())));
    let ranges = rows.iter().map(|row| row.ranges).max().context("no row has such a name")?;
    let distances = distances.or(Distances { rtt_ms: vec![USUAL_ROUND_TRIP_MS], mbit: None });
    let round_trip = distances.longest_round_trip();
    let plan = super::plan(distances);
    let cluster = setup::start(&plan).await?;
    let leader = leaders::latest(Group::Placement);
    let home = cluster.servers().iter().position(|server| Some(server.machine) == leader);
    let home = home.context("placement has no leader")?;
    rows::prepare(&cluster, &cluster.client_of(home), ranges).await?;
    // Balancing spares only the leaders that an administrator has really moved. One that the first call finds in its
    // place is moved by the second, unless balancing is quicker again.
    for other in [2, 1] {
        move_leaders(&cluster, (home + other) % 3).await?;
    }

    let (mut table, mut findings) = (vec![Vec::new(); rows.len()], Vec::new());
    for &(column, leading, calling) in &COLUMNS[..COLUMNS.len() - usize::from(selection.no_apart)] {
        move_leaders(&cluster, (home + leading) % 3).await?;
        sleep(WARMING_TIME).await;
        let (server, began) = ((home + calling) % 3, now());
        let mut servers = cluster.servers();
        servers.rotate_left(server);
        let application =
            Application::new(column.into(), Cluster::client_in_order(&servers), &cluster, server)?;
        for (row, counts) in rows.iter().zip(&mut table) {
            let time = median(&application, row).await;
            findings.extend(time.as_ref().err().map(|error| format!("{error:#}")));
            counts.push(time.map_or(f64::NAN, |time| time.div_duration_f64(round_trip)));
        }
        findings.extend(leaders::since(began).first().map(|it| format!("{column} has {it:?}")));
    }
    println!("{:40} goals   near    far  apart", "round trips");
    for (Row { name, goals, .. }, counts) in rows.iter().zip(&table) {
        let [near, far] = goals[usize::from(plan.lease_reads)];
        let cells: Vec<_> = counts.iter().map(|count| format!("{count:7.1}")).collect();
        println!("{name:40}  {near}, {far}{}", cells.concat());
    }
    findings.extend(misses(&rows, &table, plan.lease_reads));
    conclude(&findings, format!("{} calls with {}", rows.len(), plan.distances))
}

/// Lets the server with this index lead all ranges.
pub async fn move_leaders(cluster: &Cluster, server: usize) -> Result<()> {
    let (client, server) = (cluster.client_of(server), cluster.servers().remove(server));
    let to_node_id = admin::node_id(&client, &server).await?;
    let transfer = async |range_id| {
        let request = TransferLeaderRequest { range_id, to_node_id, dry_run: false };
        client.admin().transfer_leader(request).await.err()
    };
    until("the leaders are in place", async || {
        let mut ranges = admin::ranges(&client).await?;
        ranges.retain(|range| range.leader_node_id != to_node_id);
        let refusals = join_all(ranges.iter().map(|range| transfer(range.range_id))).await;
        ensure!(ranges.is_empty(), "{ranges:?} {refusals:?}");
        Ok(())
    })
    .await
}

async fn median(application: &Application, row: &Row) -> Result<Duration> {
    application.call(row).await?;
    let mut times = Vec::new();
    for _ in 0..SAMPLES {
        sleep(SETTLING_TIME).await;
        tracing::debug!("{}: {} begins", application.name, row.name);
        let time = application.call(row).await?;
        tracing::debug!("{}: {} took {time:?}", application.name, row.name);
        times.push(time);
    }
    times.sort();
    Ok(times[SAMPLES / 2])
}

fn misses(rows: &[Row], table: &[Vec<f64>], lease_reads: bool) -> Vec<String> {
    let mut misses = Vec::new();
    for (row, counts) in rows.iter().zip(table) {
        let narrow = row.name.replace("16 ranges", "2 ranges");
        let narrow = rows.iter().position(|it| it.name == narrow).map_or(counts, |at| &table[at]);
        for (at, goal) in row.goals[usize::from(lease_reads)].into_iter().enumerate() {
            let most = f64::from(goal).min(narrow[at].round());
            if counts[at].round() > most {
                misses.push(format!("{} {} exceeds {most}", row.name, COLUMNS[at].0));
            }
        }
    }
    misses
}
