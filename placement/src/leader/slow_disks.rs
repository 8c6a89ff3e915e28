//! Puts the slow and hung disks of nodes and members into words, for `admin cluster status` and doctor.

use super::state::LeaderState;
use rangedb_planner::Liveness;
use rangedb_types::Tier;
use rangedb_types::slow_disk::{STALL_MAX, is_clearly_slower, time_of_fastest};
use std::time::Duration;

/// A disk that takes this long is reported even if the others are as slow.
const REPORTED_SYNC: Duration = Duration::from_millis(250);

/// A process, and the usual time of its synced writes.
type Disk = (String, Duration);

/// One sentence for each disk that is slow or does not respond.
pub(crate) fn slow_disks(leader: &LeaderState) -> Vec<String> {
    let mut members = Vec::new();
    for member in &leader.consensus.members() {
        if let Some(time) = leader.consensus.usual_write_time(member.id) {
            members.push((format!("placement member {} at {}", member.id, member.address), time));
        }
    }
    let mut found = sentences(&members, "");
    for tier in Tier::ALL {
        let mut nodes = Vec::new();
        leader.with_state(|state, view, now| {
            for node in state.present_nodes() {
                let liveness = view.liveness(node.node_id, now, state.node_dead_after());
                let time = view.stats(node.node_id).disk_sync;
                if node.tier == tier && liveness == Liveness::Up && !time.is_zero() {
                    nodes.push((format!("node {} at {}", node.node_id, node.address), time));
                }
            }
        });
        found.extend(sentences(&nodes, ", so other nodes lead its ranges"));
    }
    found
}

/// `consequence` is that of being clearly slower than the median.
fn sentences(disks: &[Disk], consequence: &str) -> Vec<String> {
    let times = disks.iter().map(|(_, time)| *time).collect();
    let median = time_of_fastest(times, disks.len().div_ceil(2)).unwrap_or_default();
    let mut sentences = Vec::new();
    for (name, time) in disks {
        let is_slower = is_clearly_slower(*time, median);
        let (ms, consequence) = (time.as_millis(), if is_slower { consequence } else { "" });
        if *time >= STALL_MAX {
            sentences.push(format!(
                "the disk of {name} does not respond, or a thread hangs{consequence}"
            ));
        } else if is_slower || *time >= REPORTED_SYNC {
            sentences
                .push(format!("the disk of {name} takes {ms} ms to sync a write{consequence}"));
        }
    }
    sentences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_named_if_it_is_slower_than_the_others_or_slow_like_them() {
        let named = |times: [u64; 3]| {
            let disk = |(name, ms): (&str, u64)| (name.to_owned(), Duration::from_millis(ms));
            sentences(&["a", "b", "c"].into_iter().zip(times).map(disk).collect::<Vec<_>>(), "!")
        };
        assert!(named([1, 2, 90]).is_empty() && named([150, 150, 200]).is_empty());
        assert_eq!(named([1, 2, 120]), ["the disk of c takes 120 ms to sync a write!"]);
        assert_eq!(named([700, 700, 700])[0], "the disk of a takes 700 ms to sync a write");
        assert_eq!(named([1, 9_000, 1]), ["the disk of b does not respond, or a thread hangs!"]);
    }
}
