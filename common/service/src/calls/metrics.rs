//! Metrics of the memory that calls use.

use super::CallMemory;

rangedb_types::metrics! {
    static LIMIT: IntGaugeVec("rangedb_process_memory_limit_bytes", &["server"]),
        "The memory limit of the process";
    static RESERVED: IntGaugeVec("rangedb_grpc_call_memory_bytes", &["server", "calls"]),
        "Memory reserved by small and large calls";
    static RESERVED_MAX: IntGaugeVec("rangedb_grpc_call_memory_limit_bytes", &["server", "calls"]),
        "Maximum memory for small and large calls";
    pub(super) static REFUSED: IntCounterVec("rangedb_grpc_calls_refused_total", &["server"]),
        "Calls rejected because of insufficient memory";
    pub(super) static TRANSFERS_ENDED: IntCounterVec("rangedb_grpc_calls_stalled_total", &["server"]),
        "Calls cancelled because their clients stopped sending or receiving";
}

pub(super) fn update(server: &'static str, memory: &CallMemory) {
    let number = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    LIMIT.with_label_values(&[server]).set(number(memory.limit().bytes()));
    for (calls, budget) in memory.budgets() {
        RESERVED.with_label_values(&[server, calls]).set(number(budget.used_bytes()));
        RESERVED_MAX.with_label_values(&[server, calls]).set(number(budget.bytes_max()));
    }
    for counter in [&REFUSED, &TRANSFERS_ENDED] {
        // Creates the time series, so that they are exported as 0 before the first event.
        let _ = counter.with_label_values(&[server]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemoryLimit, MemoryUsage};

    #[test]
    fn the_list_of_metrics_is_known() {
        let limit = MemoryLimit::resolve(None, 4).unwrap();
        update("test", &CallMemory::new(limit, MemoryUsage::new(limit)));
        let mut names: Vec<_> =
            prometheus::gather().iter().map(|family| family.get_name().to_owned()).collect();
        names.retain(|name| name.contains("call") || name.contains("limit"));
        let expected = [
            "rangedb_grpc_call_memory_bytes",
            "rangedb_grpc_call_memory_limit_bytes",
            "rangedb_grpc_calls_refused_total",
            "rangedb_grpc_calls_stalled_total",
            "rangedb_process_memory_limit_bytes",
        ];
        assert_eq!(names, expected);
    }
}
