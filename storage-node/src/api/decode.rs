//! Decodes data requests.

use super::fields::{invalid, key, span};
use super::metrics::Kind;
use super::reservations::ReserveStep;
use super::turns::TurnStep;
use crate::execution::keyspaces::{KeyspaceAdmission, KeyspaceTable, LedRange};
use crate::execution::read::{HistoryOptions, LogCursor, QueryOptions, ReadAt};
use crate::execution::state::ReservedSpans;
use crate::execution::txn::{TransactionStep, span_of_keys};
use crate::execution::write::{WriteIdentity, WriteOperation, WritePolicy};
use crate::execution::{RequestError, Target};
use bytes::Bytes;
use rangedb_mvcc::counter::NUMBER_BYTES_MAX;
use rangedb_mvcc::history::Position;
use rangedb_mvcc::txn::WriteOp;
use rangedb_mvcc::{Condition, ScanOptions};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::transaction_step;
use rangedb_proto::internal::v1::write_condition::Predicate;
use rangedb_service::budget::{Budget, time_to_answer};
use rangedb_types::delimiter::Delimiter;
use rangedb_types::key::is_system_key;
use rangedb_types::limits::PAGE_BYTES_MAX;
use rangedb_types::{Epoch, RangeId, RequestId, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of requests that name none.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A valid data request.
#[derive(Debug)]
pub(super) struct DecodedRequest {
    pub tag: u64,
    pub range_id: RangeId,
    pub epoch: Epoch,
    pub deadline: Instant,
    pub waits_end: Instant,
    pub operation: DataOperation,
    /// Of a read that any replica may answer: the index that must be applied; zero if the version must be closed
    /// instead.
    pub replica: Option<u64>,
    /// Maximum bytes of values in the answer to a read.
    pub answer_bytes_max: usize,
    /// The write guards of restores and rewinds refuse this read.
    pub obeys_job_guards: bool,
    /// The page of this scan or query is to name the slices of the rest of its span.
    pub wants_slices: bool,
    /// The prefixes of the quotas that the commit of this step does not grow.
    pub balanced_quotas: Vec<Bytes>,
}

#[derive(Debug)]
pub(super) enum DataOperation {
    Get { keys: Vec<Bytes>, at: ReadAt },
    Scan { span: Span, options: ScanOptions, at: ReadAt, checksum_only: bool },
    Write { operation: WriteOperation, identity: WriteIdentity },
    Increment { key: Bytes, delta: i64, ttl_ms: u64, identity: WriteIdentity },
    CommitStatus { key: Bytes, identity: WriteIdentity },
    TransactionStep(TransactionStep),
    Reserve(ReserveStep),
    Turn(TurnStep),
    CloseTimestamp { version: Timestamp },
    CloseRanges { version: Timestamp, ranges: Vec<wire::node_close_ranges::Range> },
    History { options: HistoryOptions, at: ReadAt },
    Query { span: Span, options: Box<QueryOptions>, at: ReadAt },
}

impl DataOperation {
    pub(super) const fn kind(&self) -> Kind {
        match self {
            Self::Get { .. } => Kind::Get,
            Self::Scan { .. } => Kind::Scan,
            Self::Write { operation: WriteOperation::Put { .. }, .. } => Kind::Put,
            Self::Write { operation: WriteOperation::Delete { .. }, .. } => Kind::Delete,
            Self::Write { operation: WriteOperation::DeleteRange { .. }, .. } => Kind::DeleteRange,
            Self::Increment { .. } => Kind::Increment,
            Self::CommitStatus { .. } => Kind::CommitStatus,
            Self::TransactionStep(_) | Self::Reserve(_) | Self::Turn(_) => Kind::TransactionStep,
            Self::CloseTimestamp { .. } => Kind::CloseTimestamp,
            Self::CloseRanges { .. } => Kind::CloseRanges,
            Self::History { .. } => Kind::History,
            Self::Query { .. } => Kind::Query,
        }
    }

    /// True if it adds data to the range. Deletes, and steps that end transactions, do not.
    pub(super) fn adds_data(&self) -> bool {
        match self {
            Self::Write { operation: WriteOperation::Put { .. }, .. } | Self::Increment { .. } => {
                true
            }
            Self::TransactionStep(step) => step.adds_data(),
            _ => false,
        }
    }

    /// Refuses new data while the disks are full. A write that may be applied already is refused later, after the search
    /// for it.
    pub(super) fn check_disk_space(&self, target: &Target) -> Result<(), RequestError> {
        match target.check_disk_space() {
            Err(_) if self.write_identity().is_some_and(|it| it.needs_lookup(target)) => Ok(()),
            checked => checked,
        }
    }

    const fn write_identity(&self) -> Option<&WriteIdentity> {
        match self {
            Self::Write { identity, .. } | Self::Increment { identity, .. } => Some(identity),
            _ => None,
        }
    }

    /// Applies the rules of key spaces to all puts: sets the default time to live, and reserves space for new data.
    pub(super) fn apply_keyspaces(
        &mut self,
        keyspaces: &KeyspaceTable,
        range: LedRange,
        balanced_quotas: &[Bytes],
    ) -> Result<Option<Arc<KeyspaceAdmission>>, RequestError> {
        if let Self::Write { operation: WriteOperation::Put { ttl_ms, .. }, identity, .. } = self {
            identity.policy.has_own_ttl = *ttl_ms > 0;
        }
        let has_request_id = self.write_identity().is_some();
        keyspaces.admit(range, has_request_id, balanced_quotas, |data| match self {
            Self::Write { operation: WriteOperation::Put { key, value, ttl_ms, .. }, .. } => {
                match value {
                    Some(value) => data.put(key, value, ttl_ms),
                    None => data.renew(key, ttl_ms),
                }
            }
            Self::Increment { key, ttl_ms, .. } => data.put(key, &[0; NUMBER_BYTES_MAX], ttl_ms),
            Self::TransactionStep(
                TransactionStep::Prewrite { writes, .. }
                | TransactionStep::OnePhaseCommit { writes, .. }
                | TransactionStep::Acquire { writes, .. }
                | TransactionStep::TryAcquire { writes, .. }
                | TransactionStep::PrewriteSpan { writes, .. }
                | TransactionStep::CommitSpan { writes, .. },
            ) => writes.iter_mut().for_each(|(key, write_op)| match write_op {
                WriteOp::Put { value, ttl_ms } => data.put(key, value, ttl_ms),
                WriteOp::Increment(it) => data.put(key, &[0; NUMBER_BYTES_MAX], &mut it.ttl_ms),
                WriteOp::Delete | WriteOp::Check | WriteOp::Replicated { .. } => {}
            }),
            _ => {}
        })
    }

    /// True for a write that has to wait for the end of this reservation.
    pub(super) fn is_excluded_by(&self, reserved: &ReservedSpans) -> bool {
        match self {
            Self::Write { .. } | Self::Increment { .. } => reserved.overlaps(&self.span()),
            Self::TransactionStep(step) => step.is_excluded_by(reserved),
            _ => false,
        }
    }

    /// True for a read that may return keys of `span`, other than those of the system.
    pub(super) fn reads(&self, span: &Span) -> bool {
        match self {
            Self::Get { keys, .. } => keys.iter().any(|it| span.contains(it) && !is_system_key(it)),
            Self::Scan { span: read, .. } | Self::Query { span: read, .. } => read.overlaps(span),
            Self::History { options, .. } => options.spans.iter().any(|it| it.overlaps(span)),
            _ => false,
        }
    }

    /// Zero unless it is a read at a version.
    pub(super) const fn read_version(&self) -> Timestamp {
        match self {
            Self::Get { at, .. }
            | Self::Scan { at, .. }
            | Self::History { at, .. }
            | Self::Query { at, .. } => at.version,
            _ => Timestamp::ZERO,
        }
    }

    /// The smallest span that contains all keys of the operation.
    pub(super) fn span(&self) -> Span {
        match self {
            Self::Get { keys, .. } => span_of_keys(keys.iter()),
            Self::Scan { span, .. }
            | Self::Query { span, .. }
            | Self::Write { operation: WriteOperation::DeleteRange { span }, .. } => span.clone(),
            Self::Write {
                operation: WriteOperation::Put { key, .. } | WriteOperation::Delete { key, .. },
                ..
            }
            | Self::Increment { key, .. }
            | Self::CommitStatus { key, .. } => Span::of_key(key),
            Self::TransactionStep(step) => step.span(),
            Self::CloseTimestamp { .. }
            | Self::CloseRanges { .. }
            | Self::Reserve(_)
            | Self::Turn(_) => Span::all(),
            Self::History { options, .. } => match options.spans.as_slice() {
                [first, .., last] => Span { start: first.start.clone(), end: last.end.clone() },
                [only] => only.clone(),
                [] => Span::all(),
            },
        }
    }
}

pub(super) fn decode(
    request: wire::DataRequest,
    received_at: Instant,
) -> Result<DecodedRequest, RequestError> {
    let Budget { waits_end, deadline } = budget(&request, received_at);
    let epoch = request.epoch.ok_or_else(|| invalid("the request has no epoch"))?;
    let operation = request.operation.ok_or_else(|| invalid("the request has no operation"))?;
    let wants_slices = match &operation {
        Operation::Scan(scan) => scan.wants_slices && !scan.reverse,
        Operation::Query(query) => query.wants_slices,
        _ => false,
    };
    let balanced_quotas = super::steps::balanced_quotas(&operation);
    let mut operation = decode_operation(operation)?;
    if let DataOperation::Get { at, .. }
    | DataOperation::Scan { at, .. }
    | DataOperation::History { at, .. }
    | DataOperation::Query { at, .. } = &mut operation
    {
        at.accepts_erased = request.accepts_erased;
    }
    let replica = request.replica.map(|replica| replica.index);
    if replica.is_some() && operation.read_version().is_zero() {
        return Err(invalid("only reads at a version may be sent to any replica"));
    }
    Ok(DecodedRequest {
        tag: request.tag,
        range_id: RangeId(request.range_id),
        epoch: epoch.into(),
        deadline,
        waits_end,
        operation,
        replica,
        obeys_job_guards: request.obeys_job_guards,
        wants_slices,
        balanced_quotas,
        answer_bytes_max: match request.answer_bytes_max {
            0 => usize::MAX,
            bytes => usize::try_from(bytes).unwrap_or(usize::MAX),
        },
    })
}

/// [`DataOperation::apply_keyspaces`] turns the result into the time to live that is stored.
pub(super) const fn put_ttl_ms(ttl_ms: u64, is_permanent: bool) -> u64 {
    if is_permanent { rangedb_types::limits::TTL_MS_NEVER } else { ttl_ms }
}

fn decode_operation(operation: Operation) -> Result<DataOperation, RequestError> {
    Ok(match operation {
        Operation::Get(get) => decode_get(get)?,
        Operation::Put(put) => DataOperation::Write {
            identity: conditional_identity(put.identity, put.condition)?,
            operation: WriteOperation::Put {
                key: key(put.key)?,
                value: (!put.keep_value).then_some(put.value),
                ttl_ms: put_ttl_ms(put.ttl_ms, put.is_permanent),
                condition: condition(put.condition),
            },
        },
        Operation::Delete(delete) => DataOperation::Write {
            operation: WriteOperation::Delete {
                key: key(delete.key)?,
                condition: condition(delete.condition),
            },
            identity: conditional_identity(delete.identity, delete.condition)?,
        },
        Operation::Increment(increment) => DataOperation::Increment {
            key: key(increment.key)?,
            delta: increment.delta,
            ttl_ms: increment.ttl_ms,
            identity: identity(increment.identity)?,
        },
        Operation::DeleteRange(delete) => DataOperation::Write {
            operation: WriteOperation::DeleteRange { span: span(&delete.start, &delete.end)? },
            identity: identity(delete.identity)?,
        },
        Operation::Scan(scan) => DataOperation::Scan {
            span: span(&scan.start, &scan.end)?,
            options: scan_options(&scan)?,
            checksum_only: scan.checksum_only,
            at: ReadAt {
                background: scan.background,
                is_past: scan.is_past,
                ..read_at(scan.read_version, scan.bypass, &scan.committed, scan.reader)
            },
        },
        Operation::CommitStatus(status) => DataOperation::CommitStatus {
            identity: WriteIdentity::first(
                request_id(&status.request_id)?,
                Timestamp(status.seen_version),
            ),
            key: status.key,
        },
        Operation::TransactionStep(step) => decode_step(step)?,
        Operation::CloseTimestamp(close) => {
            DataOperation::CloseTimestamp { version: Timestamp(close.version) }
        }
        Operation::CloseRanges(close) => {
            DataOperation::CloseRanges { version: Timestamp(close.version), ranges: close.ranges }
        }
        Operation::History(history) => {
            if history.read_version == 0 {
                return Err(invalid("a history needs a last version"));
            }
            let options = history_options(&history)?;
            let at = read_at(history.read_version, history.bypass, &[], 0);
            DataOperation::History { options, at: ReadAt { is_past: history.is_past, ..at } }
        }
        Operation::Query(query) => decode_query(*query)?,
    })
}

fn decode_step(step: wire::TransactionStep) -> Result<DataOperation, RequestError> {
    use transaction_step::Kind::{Queue, Reserve, Turn};
    Ok(match &step.kind {
        Some(Reserve(step)) => DataOperation::Reserve(ReserveStep::decode(step)?),
        Some(Queue(step)) => DataOperation::Turn(TurnStep::decode_queue(step)?),
        Some(Turn(step)) => DataOperation::Turn(TurnStep::decode_turn(*step)),
        _ => DataOperation::TransactionStep(super::steps::decode(step)?),
    })
}

fn decode_get(get: wire::NodeGet) -> Result<DataOperation, RequestError> {
    if get.keys.is_empty() {
        return Err(invalid("the request has no keys"));
    }
    let at = read_at(get.read_version, get.bypass, &get.committed, get.reader);
    let at = ReadAt { independent: get.independent, is_past: get.is_past, ..at };
    Ok(DataOperation::Get { keys: get.keys, at })
}

fn history_options(history: &wire::NodeHistory) -> Result<HistoryOptions, RequestError> {
    let spans = history.spans.iter().map(|part| span(&part.start, &part.end));
    Ok(HistoryOptions {
        spans: spans.collect::<Result<_, _>>()?,
        position: Position {
            after: Timestamp(history.after_version),
            from_key: history.from_key.as_ref().map(|key| key.to_vec()),
        },
        previous_values: history.previous_values,
        bytes_max: usize::try_from(history.bytes_max).unwrap_or(usize::MAX).min(PAGE_BYTES_MAX),
        log: (history.log_index != 0).then_some(LogCursor {
            range_id: RangeId(history.log_range_id),
            bounds_version: history.log_epoch_version,
            index: history.log_index,
        }),
    })
}

fn decode_query(query: wire::NodeQuery) -> Result<DataOperation, RequestError> {
    if query.read_version == 0 {
        return Err(invalid("a query needs a version"));
    }
    let options = Box::new(QueryOptions {
        sql: query.sql,
        parameters: query.parameters,
        dialect: rangedb_query::Dialect::of(rangedb_types::FeatureLevel::from_wire(query.level)),
        no_index: query.no_index,
        bytes_max: usize::try_from(query.bytes_max).unwrap_or(usize::MAX),
        rows_max: query.rows_max,
        cursor: query.cursor,
        walk: query.walk.map(|walk| rangedb_index::WalkProgress {
            plan: walk.plan.to_vec(),
            order: walk.order,
            interval: walk.interval,
            position: walk.position.to_vec(),
            matched: walk.matched,
            examined: walk.examined,
            tie: walk.tie.to_vec(),
        }),
    });
    let at = read_at(query.read_version, query.bypass, &query.committed, 0);
    let at = ReadAt { is_past: query.is_past, ..at };
    Ok(DataOperation::Query { span: span(&query.start, &query.end)?, options, at })
}

fn read_at(
    version: u64,
    bypass: Vec<wire::TransactionId>,
    committed: &[wire::CommittedTransaction],
    reader: u64,
) -> ReadAt {
    let bypass = bypass.into_iter().map(Into::into).collect();
    let visible = committed.iter().filter(|it| (1..=version).contains(&it.commit_version));
    let committed =
        visible.filter_map(|it| Some((it.id?.into(), Timestamp(it.commit_version)))).collect();
    ReadAt {
        version: Timestamp(version),
        bypass,
        committed,
        reader: Timestamp(reader),
        ..ReadAt::default()
    }
}

fn budget(request: &wire::DataRequest, now: Instant) -> Budget {
    let millis = |millis: u32| Duration::from_millis(millis.into()).min(TIMEOUT_MAX);
    let timeout =
        if request.timeout_ms == 0 { TIMEOUT_DEFAULT } else { millis(request.timeout_ms) };
    match request.wait_ms {
        Some(wait_ms) => Budget { waits_end: now + millis(wait_ms), deadline: now + timeout },
        None => Budget::new(now, now + time_to_answer(timeout, Duration::ZERO), Duration::ZERO),
    }
}

fn condition(condition: Option<wire::WriteCondition>) -> Condition {
    match condition.and_then(|condition| condition.predicate) {
        Some(Predicate::VersionIs(version)) => Condition::VersionIs(Timestamp(version)),
        Some(Predicate::Absent(true)) => Condition::Absent,
        Some(Predicate::Absent(false) | Predicate::ChainBase(_)) | None => Condition::None,
    }
}

fn request_id(bytes: &[u8]) -> Result<RequestId, RequestError> {
    match RequestId::from_bytes(bytes) {
        Ok(id) if !id.is_none() => Ok(id),
        _ => Err(invalid("the request id must have 16 bytes and must not be zero")),
    }
}

pub(super) fn identity(
    identity: Option<wire::WriteIdentity>,
) -> Result<WriteIdentity, RequestError> {
    let identity = identity.ok_or_else(|| invalid("the write has no request id"))?;
    Ok(WriteIdentity {
        request_id: request_id(&identity.request_id)?,
        seen_version: Timestamp(identity.seen_version),
        retry: identity.retry,
        search_kept_only: identity.search_kept_only,
        policy: WritePolicy::default(),
    })
}

fn conditional_identity(
    of: Option<wire::WriteIdentity>,
    condition: Option<wire::WriteCondition>,
) -> Result<WriteIdentity, RequestError> {
    let is_aligned = condition.is_some_and(|it| it.aligned);
    let mut policy = WritePolicy { is_aligned, ..WritePolicy::default() };
    if let Some(Predicate::ChainBase(base)) = condition.and_then(|it| it.predicate) {
        policy.chain_base = Some(Timestamp(base));
    }
    Ok(WriteIdentity { policy, ..identity(of)? })
}

fn scan_options(scan: &wire::NodeScan) -> Result<ScanOptions, RequestError> {
    let bytes_max = usize::try_from(scan.bytes_max).unwrap_or(usize::MAX);
    let delimiter = Delimiter::new(&scan.delimiter, scan.prefix_bytes as usize);
    if !scan.delimiter.is_empty() && (delimiter.is_none() || scan.count_only) {
        return Err(invalid("the delimiter or its prefix is too long, or the scan counts"));
    }
    Ok(ScanOptions {
        limit: usize::try_from(scan.limit).unwrap_or(usize::MAX),
        bytes_max: if bytes_max == 0 { PAGE_BYTES_MAX } else { bytes_max.min(PAGE_BYTES_MAX) },
        reverse: scan.reverse,
        keys_only: scan.keys_only,
        count_only: scan.count_only,
        skips_lock_keys: scan.skips_lock_keys,
        delimiter,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution::keyspaces::{Eviction, KeyspaceRule};

    fn request(operation: Option<Operation>) -> wire::DataRequest {
        let epoch = Some(wire::Epoch { version: 1, conf_version: 1 });
        wire::DataRequest { tag: 1, range_id: 1, epoch, operation, ..Default::default() }
    }

    fn refused(operation: Option<Operation>) -> bool {
        matches!(decode(request(operation), Instant::now()), Err(RequestError::Invalid(_)))
    }

    #[test]
    fn invalid_requests_are_refused() {
        let identity = wire::WriteIdentity { request_id: vec![1; 16].into(), ..Default::default() };
        let short = wire::WriteIdentity { request_id: vec![1; 15].into(), ..Default::default() };
        let put = |key: &'static [u8], identity: Option<wire::WriteIdentity>| {
            Some(Operation::Put(wire::NodePut {
                key: Bytes::from_static(key),
                identity,
                ..Default::default()
            }))
        };
        assert!(refused(None));
        assert!(refused(Some(Operation::Get(wire::NodeGet::default()))));
        assert!(refused(put(b"", Some(identity.clone()))));
        assert!(refused(put(b"k", None)));
        assert!(refused(put(b"k", Some(wire::WriteIdentity::default()))));
        assert!(refused(put(b"k", Some(short))));
        assert!(!refused(put(b"k", Some(identity))));
        let scan = wire::NodeScan {
            start: Bytes::from_static(b"b"),
            end: Bytes::from_static(b"a"),
            ..Default::default()
        };
        assert!(refused(Some(Operation::Scan(scan))));
    }

    #[test]
    fn puts_get_the_default_time_to_live_and_are_refused_if_the_key_space_is_full() {
        let table = KeyspaceTable::default();
        let rule = KeyspaceRule {
            prefix: b"c/".to_vec(),
            bytes_max: 1 << 20,
            eviction: Eviction::None,
            ttl_default_ms: 500,
        };
        let granted = wire::KeyspaceAllowance { growth_bytes_max: 6, ..Default::default() };
        table.update(1, vec![(rule, Some(granted))]);
        let write = |key: &'static str, ttl_ms, retry| {
            let (key, value) = (Bytes::from_static(key.as_bytes()), Some(Bytes::new()));
            let operation = WriteOperation::Put { key, value, ttl_ms, condition: Condition::None };
            let request_id = RequestId(1);
            let identity =
                WriteIdentity { retry, ..WriteIdentity::first(request_id, Timestamp(1)) };
            DataOperation::Write { operation, identity }
        };
        let ttl_of = |key, ttl_ms, retry| -> Result<u64, RequestError> {
            let mut put = write(key, ttl_ms, retry);
            let range = LedRange { range_id: RangeId(1), version: 1, term: 1 };
            if let Some(admission) = put.apply_keyspaces(&table, range, &[])? {
                admission.confirm(0)?;
            }
            let DataOperation::Write { operation: WriteOperation::Put { ttl_ms, .. }, .. } = put
            else {
                panic!("a put")
            };
            Ok(ttl_ms)
        };
        assert_eq!([ttl_of("c/1", 0, false), ttl_of("c/1", 7, false)], [Ok(500), Ok(7)]);
        assert_eq!(ttl_of("d", 0, false), Ok(0), "it is in no key space");
        for retry in [false, true] {
            assert_eq!(
                ttl_of("c/1", 0, retry),
                Err(RequestError::KeyspaceFull { quota: Bytes::new() })
            );
        }
    }

    #[test]
    fn a_node_cuts_only_a_timeout_that_comes_without_a_time_to_wait() {
        let now = Instant::now();
        let times = |timeout_ms, wait_ms| {
            let request = wire::DataRequest { timeout_ms, wait_ms, ..Default::default() };
            let Budget { waits_end, deadline } = budget(&request, now);
            [waits_end, deadline].map(|it| (it - now).as_millis())
        };
        assert_eq!(times(5_000, Some(300)), [300, 5_000]);
        assert_eq!(times(5_000, None), [4_500, 4_900]);
        assert_eq!(times(u32::MAX, Some(u32::MAX)), [TIMEOUT_MAX.as_millis(); 2]);
    }

    #[test]
    fn the_span_of_a_get_contains_all_keys() {
        let keys = [&b"m"[..], b"a", b"z"].map(Bytes::from_static).to_vec();
        let span = DataOperation::Get { keys: keys.clone(), at: ReadAt::default() }.span();
        assert!(keys.iter().all(|key| span.contains(key)) && !span.contains(b"zz"));
    }
}
