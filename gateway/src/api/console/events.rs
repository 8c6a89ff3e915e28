//! The recent events of a cluster, which are chosen from the recent logs of its processes. Pure.
//!
//! Invariants: the number of events and their texts are limited; one frequent message does not displace all others.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const EVENTS_MAX: usize = 100;
const SAME_MESSAGE_MAX: usize = 20;
/// Longer messages and details are cut.
const TEXT_CHARS_MAX: usize = 300;
/// The length of a time up to its minute.
const MINUTE_CHARS: usize = "2000-01-01T00:00".len();
/// Warnings and errors are events, and so are the lines whose messages begin like this.
const NOTABLE: &[&str] = &[
    "a backup job has succeeded",
    "a range job has ended",
    "a setting was changed",
    "a storage node connected",
    "a storage node disconnected",
    "an index was",
    "made a step with placement's seats",
    "new certificates are in use",
    "placement is recovered",
    "rotated the encryption keys",
    "serving as placement's leader",
    "started",
    "the node is drained",
    "the range was split",
    "the ranges are recovered",
    "the ranges were merged",
    "the removal of a server has begun",
    "the state of a node was set",
    "the upgrade is finalised",
];

#[derive(Debug, Default, Serialize)]
pub struct RecentEvents {
    /// The newest is the first.
    events: Vec<ClusterEvent>,
    /// The addresses of the processes whose logs are missing.
    unread: BTreeSet<String>,
}

/// The equal lines of one minute, such as those that all replicas of a range write.
#[derive(Debug, Serialize)]
struct ClusterEvent {
    /// Of the newest line, in RFC 3339 and UTC, so the order of the texts is that of the times.
    time: String,
    level: String,
    message: String,
    details: String,
    /// The addresses of the processes that logged it.
    sources: BTreeSet<String>,
}

#[derive(Deserialize)]
struct LogLine {
    time: String,
    level: String,
    fields: BTreeMap<String, Value>,
}

impl RecentEvents {
    /// Adds the events of the process at `address`. `log` is `None` if it has not responded.
    pub fn with_log(mut self, address: &str, log: Option<&str>) -> Self {
        let Some(log) = log else {
            self.unread.insert(address.to_owned());
            return self;
        };
        let mut all = std::mem::take(&mut self.events);
        all.extend(log.lines().rev().filter_map(|line| ClusterEvent::parse(line, address)));
        all.sort_by(|left, right| right.time.cmp(&left.time));
        for event in all {
            self.add_older(event);
        }
        self
    }

    fn add_older(&mut self, event: ClusterEvent) {
        let similar = self.events.iter().filter(|it| it.message == event.message).count();
        if let Some(equal) = self.events.iter_mut().find(|it| it.identity() == event.identity()) {
            equal.sources.extend(event.sources);
        } else if similar < SAME_MESSAGE_MAX && self.events.len() < EVENTS_MAX {
            self.events.push(event);
        }
    }
}

impl ClusterEvent {
    /// `None` if the line is no event.
    fn parse(line: &str, address: &str) -> Option<Self> {
        let LogLine { time, level, mut fields } = serde_json::from_str(line).ok()?;
        let message = shortened(fields.remove("message")?.as_str()?);
        if level == "INFO" && !NOTABLE.iter().any(|start| message.starts_with(start)) {
            return None;
        }
        fields.remove("target");
        let details = fields.iter().filter_map(|(name, value)| match value {
            Value::String(text) if !text.is_empty() => Some(format!("{name}={text}")),
            Value::Number(number) => Some(format!("{name}={number}")),
            _ => None,
        });
        let details = shortened(&details.collect::<Vec<_>>().join(" "));
        Some(Self { time, level, message, details, sources: [address.to_owned()].into() })
    }

    fn identity(&self) -> (Option<&str>, &str, &str) {
        (self.time.get(..MINUTE_CHARS), &self.message, &self.details)
    }
}

fn shortened(text: &str) -> String {
    let end = text.char_indices().nth(TEXT_CHARS_MAX);
    end.map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn line(ms: usize, level: &str, message: &str, range_id: usize) -> String {
        let time = format!("2030-01-01T00:00:00.{ms:03}Z");
        let fields = json!({ "message": message, "target": "module", "range_id": range_id });
        format!("{}\n", json!({ "time": time, "level": level, "fields": fields }))
    }

    #[test]
    fn equal_lines_of_several_processes_are_one_event() {
        let split = |ms| line(ms, "INFO", "the range was split", 7);
        let log = [split(1), line(2, "INFO", "sent a snapshot", 7), "{torn".to_owned()].concat();
        let recent = RecentEvents::default().with_log("a", Some(&log));
        let recent = recent.with_log("b", Some(&split(3))).with_log("c", None);
        let event = json!({
            "time": "2030-01-01T00:00:00.003Z",
            "level": "INFO",
            "message": "the range was split",
            "details": "range_id=7",
            "sources": ["a", "b"],
        });
        assert_eq!(json!(recent), json!({ "events": [event], "unread": ["c"] }));
    }

    #[test]
    fn a_frequent_message_leaves_room_for_an_older_error() {
        let mut log = line(0, "ERROR", &"é".repeat(1000), 0);
        log.extend((1..500).map(|at| line(at, "WARN", "frequent", at)));
        let events = RecentEvents::default().with_log("a", Some(&log)).events;
        assert_eq!(events[0].details, "range_id=499");
        assert_eq!(events[SAME_MESSAGE_MAX].message.chars().count(), TEXT_CHARS_MAX + 1);
    }
}
