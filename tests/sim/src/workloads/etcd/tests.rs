//! The checks accept a correct history, and find each kind of violation.

use super::checks::check;
use super::history::{Call, Entry, Event, History, Lease, Outcome, Read, Response, Tenure};
use std::time::Duration;

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn created(key: &str, value: &str, revision: i64, lease: i64) -> Entry {
    let (key, value) = (key.to_owned(), value.to_owned());
    Entry { key, value, created: revision, modified: revision, version: 1, lease }
}

/// Two puts, a lease that ends, and a lock that passes from one holder to the next.
fn events() -> Vec<Event> {
    let put = |entry| Event { entry, previous: None };
    let delete = |previous: Entry, modified| Event {
        entry: Entry { key: previous.key.clone(), modified, ..Entry::default() },
        previous: Some(previous),
    };
    vec![
        put(created("a", "1", 10, 0)),
        put(created("b", "2", 20, 0)),
        put(created("leased", "", 30, 7)),
        delete(created("leased", "", 30, 7), 40),
        put(created("lock/8", "", 50, 8)),
        put(created("lock/9", "", 60, 9)),
        delete(created("lock/8", "", 50, 8), 70),
    ]
}

fn correct_history(events: &[Event]) -> History {
    let call = |begun, revision| Call {
        outcome: Outcome::Answered { ended: at(begun + 1), revision, holds: true },
        begun: at(begun),
        ..Call::default()
    };
    let write = |call, key: &str, value: &str| Call {
        puts: vec![key.to_owned()],
        value: value.to_owned(),
        condition: Some((key.to_owned(), 0)),
        ..call
    };
    let read = Read { prefix: "b".into(), revision: 0, entries: vec![events[1].entry.clone()] };
    let tenure = |key: &str, revision, from| Tenure {
        key: key.to_owned(),
        revision,
        from: at(from),
        until: at(from + 2),
    };
    History {
        calls: vec![
            write(call(0, 10), "a", "1"),
            write(call(2, 20), "b", "2"),
            Call { read: Some(read), ..call(4, 25) },
        ],
        responses: vec![
            Response { received: at(6), after: 0, revision: 35, events: events[..3].to_vec() },
            Response { received: at(9), after: 35, revision: 70, events: events[3..].to_vec() },
        ],
        leases: vec![Lease { id: 7, valid_until: at(8), missed: None }],
        tenures: vec![tenure("lock/8", 50, 10), tenure("lock/9", 70, 13)],
    }
}

#[test]
fn violations_in_an_etcd_history_are_detected() {
    let events = events();
    let history = correct_history(&events);
    check(&history, &events).unwrap();
    let found = |expected: &str, spoil: &dyn Fn(&mut History)| {
        let mut history = history.clone();
        spoil(&mut history);
        let error = format!("{:#}", check(&history, &events).unwrap_err());
        assert!(error.contains(expected), "{expected}: {error}");
    };
    let answered = |revision, holds| Outcome::Answered { ended: at(5), revision, holds };
    found("was answered before", &|it| it.calls[2].outcome = answered(15, true));
    found("used twice", &|it| it.calls[0].outcome = answered(20, true));
    found("is lost", &|it| {
        it.calls.push(Call { value: "3".into(), condition: None, ..it.calls[1].clone() });
        it.calls[3].outcome = answered(21, true);
    });
    found("comparison failed", &|it| it.calls[1].outcome = answered(20, false));
    found("comparison was made", &|it| it.calls[1].condition = Some(("a".into(), 0)));
    found("no call has written", &|it| it.calls[0].value.clear());
    found("the watch has", &|it| it.calls[2].read.as_mut().unwrap().entries.clear());
    found("should have", &|it| it.responses[0].revision = 40);
    found("went back", &|it| it.responses[1].revision = 30);
    found("early", &|it| it.leases[0].valid_until = at(10));
    found("early", &|it| it.leases[0].missed = Some(at(7)));
    found("among", &|it| it.tenures[1].revision = 60);
    found("two holders", &|it| it.tenures[0].until = at(14));
}
