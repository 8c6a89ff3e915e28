//! Decides for which requests and answers the node has memory.
//!
//! Invariants: a refused request was not started; requests that free memory or end transactions are never refused; an
//! idle node accepts the largest request.

use super::credit::CreditController;
use super::metrics::REFUSED;
use crate::execution::backlog::WriteBacklog;
use crate::settings::MemoryPlan;
use parking_lot::Mutex;
use prost::Message as _;
use rangedb_proto::internal::v1::DataRequest;
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::transaction_step::Kind;
use rangedb_service::memory::{ByteBudget, MemoryUsage, Reservation};
use std::sync::Arc;
use tokio::time::Instant;

/// Percentage of the memory limit above which new data is refused.
const NEW_DATA_PERCENT_MAX: u64 = 75;
/// Requests in flight still need this many times their size: they are copied into a log entry, messages to followers, a
/// write batch and a write buffer.
const GROWTH: u64 = 6;

/// The memory budgets of requests and answers, and the credit of the streams.
#[derive(Clone, Debug)]
pub struct Admission {
    usage: MemoryUsage,
    requests: ByteBudget,
    answers: ByteBudget,
    pub(crate) backlog: WriteBacklog,
    pub(super) credit: Arc<Mutex<CreditController>>,
}

impl Admission {
    pub fn new(plan: &MemoryPlan) -> Self {
        Self {
            usage: MemoryUsage::new(plan.process_limit),
            requests: ByteBudget::new(plan.requests),
            answers: ByteBudget::new(plan.answers),
            backlog: WriteBacklog::default(),
            credit: Arc::new(Mutex::new(CreditController::new(Instant::now()))),
        }
    }

    /// Budgets without a limit.
    #[cfg(test)]
    pub fn unlimited() -> Self {
        use rangedb_service::memory::MemoryLimit;
        let limit = MemoryLimit::resolve(Some(rangedb_service::Bytes(u64::MAX)), 1);
        Self {
            usage: MemoryUsage::new(limit.expect("large enough")),
            requests: ByteBudget::new(u64::MAX),
            answers: ByteBudget::new(u64::MAX),
            backlog: WriteBacklog::default(),
            credit: Arc::new(Mutex::new(CreditController::new(Instant::now()))),
        }
    }

    /// Reserves memory for the requests of a message with this encoded size. Returns that of the admitted requests, and
    /// the indexes of the refused ones in ascending order.
    pub(super) fn admit(
        &self,
        requests: &[DataRequest],
        bytes: usize,
    ) -> (Reservation, Vec<usize>) {
        let is_short = self.is_short();
        let try_reserve = |bytes: usize| {
            if is_short { None } else { self.requests.try_reserve_most(bytes as u64) }
        };
        if let Some(memory) = try_reserve(bytes) {
            return (memory, Vec::new());
        }
        let (mut memory, mut refused) = (Reservation::default(), Vec::new());
        for (at, request) in requests.iter().enumerate().filter(|(_, it)| adds_data(it)) {
            match try_reserve(request.encoded_len()) {
                Some(more) => memory.merge(more),
                None => refused.push(at),
            }
        }
        REFUSED.with_label_values(&["request"]).inc_by(refused.len() as u64);
        (memory, refused)
    }

    fn is_short(&self) -> bool {
        let growth = self.requests.used_bytes().saturating_mul(GROWTH);
        let line = self.usage.limit().percent(NEW_DATA_PERCENT_MAX);
        self.usage.resident_bytes().saturating_add(growth) > line
    }

    /// How much of the memory for requests and answers in progress is used, in percent; 100 while new data is refused.
    pub(super) fn pressure_percent(&self) -> u32 {
        if self.is_short() {
            return 100;
        }
        let used = |budget: &ByteBudget| budget.used_bytes() * 100 / budget.bytes_max().max(1);
        let percent = used(&self.requests).max(used(&self.answers));
        u32::try_from(percent).unwrap_or(100)
    }

    /// Reserves memory for values that were read; `None` if there is none now.
    pub(super) fn reserve_answer(&self, bytes: usize) -> Option<Reservation> {
        let reservation = self.answers.try_reserve_most(bytes as u64);
        REFUSED.with_label_values(&["answer"]).inc_by(reservation.is_none().into());
        reservation
    }
}

/// True for requests that add data.
fn adds_data(request: &DataRequest) -> bool {
    match &request.operation {
        Some(Operation::Put(_) | Operation::Increment(_)) => true,
        Some(Operation::TransactionStep(action)) => match &action.kind {
            Some(
                Kind::Prewrite(_)
                | Kind::OnePhaseCommit(_)
                | Kind::Acquire(_)
                | Kind::TryAcquire(_),
            ) => true,
            Some(Kind::PrewriteSpan(own) | Kind::CommitSpan(own)) => !own.writes.is_empty(),
            _ => false,
        },
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;
    use rangedb_proto::internal::v1::{NodeDelete, NodePut};
    use rangedb_service::Bytes;

    fn admission(limit_bytes: u64) -> Admission {
        let memory_limit = Some(Bytes(limit_bytes));
        let plan = Settings { memory_limit, ..Settings::default() }.memory();
        Admission::new(&plan.expect("large enough"))
    }

    fn request(operation: Operation) -> DataRequest {
        DataRequest { operation: Some(operation), ..Default::default() }
    }

    fn put(bytes: usize) -> DataRequest {
        request(Operation::Put(NodePut { value: vec![0; bytes].into(), ..Default::default() }))
    }

    fn admit(admission: &Admission, requests: &[DataRequest]) -> (Reservation, Vec<usize>) {
        let bytes = requests.iter().map(prost::Message::encoded_len).sum();
        admission.admit(requests, bytes)
    }

    #[test]
    fn requests_that_do_not_fit_are_refused_and_the_others_are_admitted() {
        // 40 MiB for requests.
        let admission = admission(500 << 20);
        let delete = request(Operation::Delete(NodeDelete::default()));
        let first = admit(&admission, &[put(30 << 20)]);
        assert!((70..=80).contains(&admission.pressure_percent()));
        let (second, refused) =
            admit(&admission, &[put(8 << 20), put(8 << 20), delete, put(1 << 20)]);
        assert_eq!(refused, [1]);
        drop(first);
        assert!(admit(&admission, &[put(30 << 20)]).1.is_empty());
        drop(second);
        assert!(
            admit(&admission, &[put(60 << 20)]).1.is_empty(),
            "an idle node accepts the largest request"
        );
    }

    #[test]
    fn refusals_are_counted_by_kind() {
        crate::api::metrics::register();
        rangedb_replica::InvalidMessage::register();
        let mut shown = Vec::new();
        for family in prometheus::gather() {
            let name = family.get_name();
            if name.contains("refused") {
                let labels =
                    family.get_metric().iter().map(|metric| metric.get_label()[0].get_value());
                shown.extend(labels.map(|label| format!("{name} {label}")));
            }
        }
        assert_eq!(
            shown,
            [
                "rangedb_node_refused_for_memory_total answer",
                "rangedb_node_refused_for_memory_total request",
                "rangedb_raft_messages_refused_total entries",
                "rangedb_raft_messages_refused_total index",
                "rangedb_raft_messages_refused_total sender",
                "rangedb_raft_messages_refused_total term",
            ]
        );
    }

    #[test]
    fn a_node_near_its_memory_limit_refuses_new_data() {
        let admission = admission(128 << 20);
        let used = vec![1_u8; 128 << 20];
        let delete = request(Operation::Delete(NodeDelete::default()));
        let (_memory, refused) = admit(&admission, &[put(1), delete]);
        assert_eq!(refused, [0], "{}", used[4096]);
        assert_eq!(admission.pressure_percent(), 100);
    }
}
