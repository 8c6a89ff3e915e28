use super::slow_calls::PERIOD_LINES_MAX;
use super::summary::SUBJECTS_MAX;
use super::*;
use futures::FutureExt as _;
use std::pin::pin;
use tokio::time::advance;

const GET: Usage = Usage { requests: 1, rows: 1, bytes: 100 };
const SCAN: Usage = Usage { requests: 1, rows: 50_000, bytes: 100 };

fn subject(caller: u64, operation: &'static str, key: &str) -> Subject {
    Subject { caller, operation, prefix: Prefix::of_key(key.as_bytes()) }
}

#[tokio::test(start_paused = true)]
async fn a_costly_caller_is_named_among_many_others_in_bounded_memory() {
    let costs = CallCosts::default();
    costs.names.add(7, || "api-key:reports".to_owned());
    for second in 0..70 {
        for number in 0..300 {
            let caller = 100 + second * 300 + number;
            costs.names.add(caller, || format!("user:{caller}"));
            costs.record(&subject(caller, "get", &format!("users/{caller}/name")), GET);
            if number == 200 {
                costs.record(&subject(7, "query", "orders/1"), SCAN);
            }
        }
        let report = costs.take_report();
        assert_eq!(report.callers.len(), REPORTED_CALLERS_MAX);
        assert_eq!(report.prefixes.len(), REPORTED_PREFIXES_MAX);
        let (caller, prefix) = (&report.callers[0], &report.prefixes[0]);
        assert_eq!([&caller.caller, &prefix.caller], ["api-key:reports"; 2]);
        assert_eq!((prefix.operation.as_str(), &prefix.prefix[..]), ("query", &b"orders/"[..]));
        assert!(caller.cost < report.total_cost && caller.requests <= 60);
        advance(Duration::from_secs(1)).await;
    }
    let periods = costs.periods.lock();
    assert_eq!(periods.len(), 6);
    for (_, tally) in periods.iter() {
        assert_eq!([tally.callers.entries.len(), tally.prefixes.entries.len()], [SUBJECTS_MAX; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_with_many_prefixes_has_its_whole_cost_for_a_minute() {
    let costs = CallCosts::default();
    for number in 0..1_000 {
        costs.record(&subject(7, "get", &format!("users/{number}/name")), GET);
    }
    assert_eq!(costs.take_report().callers[0].requests, 1_000);
    advance(KEPT_FOR).await;
    assert_eq!(costs.take_report(), GatewayCosts::default());
}

#[tokio::test]
async fn a_get_waits_for_no_lock_and_allocates_nothing() {
    let (costs, get) = (CallCosts::default(), subject(7, "get", "users/1"));
    costs.names.add(7, || "user:ann".to_owned());
    // With all these locks held, a get that waited for one would never end.
    let held: Vec<_> = costs.shards[1..].iter().map(|shard| shard.0.lock()).collect();
    SHARD.set(3);
    costs.record(&get, GET);
    drop(held);
    let buffer = || costs.shards[0].0.lock().prefixes.entries.as_ptr();
    let before = buffer();
    costs.take_report();
    let _reporting = costs.periods.lock();
    costs.names.add(7, || panic!("a listed caller is not named again"));
    costs.record(&get, GET);
    assert_eq!(buffer(), before);
    assert_eq!(costs.shards[0].0.lock().total, GET);
}

#[test]
fn a_prefix_covers_all_keys_of_its_request() {
    for (start, end, prefix) in [
        ("tenants/acme/orders/", "tenants/acme/orders0", "tenants/acme/"),
        ("tenants/acme/", "tenants/acme0", "tenants/acme/"),
        ("tenants/acme/7", "tenants/acme01", "tenants/"),
        ("tenants/acme/7", "tenants0", "tenants/"),
        ("tenants/acme/7", "", ""),
        ("secret", "secret\0", ""),
    ] {
        assert_eq!(Prefix::of_span(start.as_bytes(), end.as_bytes()).as_slice(), prefix.as_bytes());
    }
    assert_eq!(Prefix::of_keys(&["a/b/1", "a/c/1"]).as_slice(), b"a/");
    assert_eq!(Prefix::of_key(format!("a/{}/", "b".repeat(100)).as_bytes()).as_slice(), b"a/");
}

#[tokio::test]
async fn names_are_short_and_have_no_control_characters() {
    let names = CallerNames::default();
    names.add(1, || "a\n\x1b[2J".to_owned());
    names.add(2, || "é".repeat(1_000));
    assert_eq!([1, 0, 3].map(|it| names.label(it)), ["a\\n\\u{1b}[2J", "gateway", "unknown"]);
    assert_eq!(names.label(2).chars().count(), 100);
}

#[tokio::test(start_paused = true)]
async fn slow_calls_get_few_lines_and_one_caller_hides_no_other() {
    let log = SlowCallLog::default();
    let call = |caller, rows_examined| FinishedCall {
        caller,
        operation: "query",
        result: "ok",
        took: Duration::ZERO,
        rows_examined,
    };
    assert!(!call(1, 99_999).is_slow() && call(1, 100_000).is_slow());
    assert!(FinishedCall { took: Duration::from_millis(500), ..call(1, 0) }.is_slow());
    assert_eq!((0..337).filter_map(|_| log.admit(&call(1, 0))).count(), 1);
    assert_eq!(log.admit(&call(2, 0)), Some(336));
    let others = (3..100).filter_map(|caller| log.admit(&call(caller, 0)));
    assert_eq!(others.count(), PERIOD_LINES_MAX - 2);
    advance(Duration::from_secs(60)).await;
    assert_eq!(log.admit(&call(1, 0)), Some(89));
}

#[tokio::test]
async fn a_cancelled_call_has_its_examined_rows() {
    let mut rows = 0;
    let work = pin!(async {
        count_examined(5);
        std::future::pending::<()>().await;
    });
    assert!(counting_examined(&mut rows, work).now_or_never().is_none());
    count_examined(1);
    assert_eq!(rows, 5);
}

#[tokio::test]
async fn the_total_includes_the_bytes_of_small_requests() {
    let costs = CallCosts::default();
    for _ in 0..100 {
        costs.record(&subject(7, "get", "orders/1"), GET);
    }
    let report = costs.take_report();
    assert_eq!(report.callers[0].cost, report.total_cost);
}
