//! Finds stale reads by comparing commit versions, which is valid at every level.

use super::anomaly::Anomaly;
use super::direct::format_version;
use super::history::Key;
use super::index::{Index, Number};
use super::report::Report;
use super::time::{Event, events};
use std::collections::HashMap;

/// The newest known version of a key, and the transaction that read or wrote it.
type NewestVersion = (u64, Number);

pub fn check(index: &Index<'_>, report: &mut Report<'_>) {
    let mut newest: HashMap<Key, NewestVersion> = HashMap::new();
    for event in events(index) {
        match event {
            Event::Ended(number) => record_known_versions(index, number, &mut newest),
            Event::Begun(number) => compare(index, number, &newest, report),
        }
    }
}

/// Records the versions that the client knows after a transaction.
fn record_known_versions(
    index: &Index<'_>,
    number: Number,
    newest: &mut HashMap<Key, NewestVersion>,
) {
    let digest = &index.digests[number];
    let own = index.transactions[number].version();
    let written = digest.writes.iter().filter_map(|write| Some((write.key, own?)));
    let read = digest
        .reads
        .iter()
        .filter_map(|read| Some((read.key, index.committed_at(read.key, read.version)?)));
    for (key, version) in written.chain(read) {
        let known = newest.entry(key).or_insert((0, number));
        if version > known.0 {
            *known = (version, number);
        }
    }
}

fn compare(
    index: &Index<'_>,
    number: Number,
    newest: &HashMap<Key, NewestVersion>,
    report: &mut Report<'_>,
) {
    for read in &index.digests[number].reads {
        let Some((known, observer)) = newest.get(&read.key) else { continue };
        let Some(found) = index.committed_at(read.key, read.version) else { continue };
        if found < *known {
            let text = format!(
                "T{number} read {} of {} (version {found}); T{observer}, which ended before, read or wrote version {known}",
                format_version(read.version),
                read.key
            );
            report.add(Anomaly::StaleRead, &[number, *observer], &text);
        }
    }
}
