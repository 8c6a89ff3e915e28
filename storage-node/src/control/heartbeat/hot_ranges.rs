//! Metrics of the busiest ranges of this node. The label is the rank and the range id is a value, so the number of time
//! series does not grow with the number of ranges.

use super::load::LoadShares;
use super::measure::Rates;
use rangedb_types::RangeId;
use std::cmp::Reverse;
use std::collections::HashMap;

const RANKS: [&str; 5] = ["1", "2", "3", "4", "5"];

rangedb_types::metrics! {
    static ID: IntGaugeVec("rangedb_node_hot_range_id", &["rank"]),
        "The range with this rank by requests; 0: none";
    static READS: IntGaugeVec("rangedb_node_hot_range_read_rate", &["rank"]),
        "Reads a second of the range with this rank";
    static WRITES: IntGaugeVec("rangedb_node_hot_range_write_rate", &["rank"]),
        "Writes a second of the range with this rank";
    static BUSY: GaugeVec("rangedb_node_hot_range_busy_ratio", &["rank"]),
        "The share of the node's capacity that the range with this rank takes";
    static BYTES: IntGaugeVec("rangedb_node_hot_range_byte_rate", &["rank"]),
        "Bytes written a second to the range with this rank";
}

pub(super) fn update(rates: &HashMap<RangeId, Rates>, shares: Option<&LoadShares>) {
    let mut ranked: Vec<_> = rates.iter().map(|(id, rates)| (id.get(), *rates)).collect();
    ranked.sort_unstable_by_key(|(id, it)| (Reverse(it.reads.saturating_add(it.writes)), *id));
    for (index, rank) in RANKS.into_iter().enumerate() {
        let (id, rates) = ranked.get(index).copied().unwrap_or_default();
        let permille = shares.map_or(0, |shares| shares.permille(rates.work));
        BUSY.with_label_values(&[rank]).set(f64::from(permille) / 1e3);
        let values = [id, rates.reads, rates.writes, rates.bytes_written];
        for (gauge, value) in [&ID, &READS, &WRITES, &BYTES].into_iter().zip(values) {
            gauge.with_label_values(&[rank]).set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }
}
