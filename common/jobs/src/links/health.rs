//! What an administrator must know about links and exports. The sentences name no keys, because debug bundles have them.

use crate::links::export::Export;
use crate::links::link::{Link, LinkState};
use rangedb_types::Timestamp;
use std::time::Duration;

/// A shorter lag occurs whenever another gateway takes a link over. `RangeDBReplicationBehind` has the same bound.
const LAG_TOLERATED: Duration = Duration::from_secs(30);
/// An export that holds older versions fills the disks.
const HELD_AGE_TOLERATED: Duration = Duration::from_secs(3_600);

/// What needs an administrator at the oracle's time `now`, as sentences.
pub fn warnings(links: &[Link], exports: &[Export], now: Timestamp) -> Vec<String> {
    let of_links = links.iter().filter_map(|link| link_warning(link, now));
    of_links.chain(exports.iter().filter_map(|export| export_warning(export, now))).collect()
}

fn link_warning(link: &Link, now: Timestamp) -> Option<String> {
    let (name, error, lag) = (&link.name, &link.progress.error, link.lag(now));
    let behind = format!("{} s behind its source", lag.as_secs());
    let problem = match link.state {
        LinkState::Promoted { .. } => return None,
        LinkState::Promoting => {
            format!(
                "is being promoted; if that was interrupted, run `admin replication promote {name}`"
            )
        }
        LinkState::NeedsResync | LinkState::Damaged => {
            format!("has stopped: {error}. {}", resync_advice(link))
        }
        LinkState::Copying if link.is_paused => "is paused, and its keys are closed".to_owned(),
        LinkState::Copying if !error.is_empty() => format!("cannot copy: {error}"),
        LinkState::Following if !error.is_empty() => format!("is {behind}: {error}"),
        LinkState::Following if lag > LAG_TOLERATED && link.is_paused => {
            format!("is paused, and {behind}")
        }
        LinkState::Following if lag > LAG_TOLERATED => format!("is {behind}"),
        LinkState::Copying | LinkState::Following => return None,
    };
    Some(format!("link `{name}` {problem}"))
}

/// A resync discards the keys of this cluster, which may be the better copy or the last one.
fn resync_advice(link: &Link) -> String {
    let name = &link.name;
    let choice = if link.is_two_way() {
        format!(
            "Each cluster may have writes that the other lacks, and `admin replication resync {name}` discards those of the one that runs it"
        )
    } else {
        let keep = if link.state == LinkState::Damaged { "remove" } else { "promote" };
        format!(
            "`admin replication {keep} {name}` keeps the keys of this cluster, and `admin replication resync {name}` replaces them by the source's"
        )
    };
    format!("`admin replication verify {name}` names the keys that differ. {choice}")
}

fn export_warning(export: &Export, now: Timestamp) -> Option<String> {
    let (name, age) = (&export.name, now.since(export.held_version));
    let problem = if export.frozen.is_some() {
        format!(
            "refuses writes for a switch; if that was interrupted, run `admin replication switch {name}` in the standby again"
        )
    } else if !export.is_held(now) {
        "no longer keeps versions, because its link has not advanced".to_owned()
    } else if age > HELD_AGE_TOLERATED {
        format!(
            "keeps all versions of the last {} minutes on disk; repair its link, or remove it",
            age.as_secs() / 60
        )
    } else {
        return None;
    };
    Some(format!("export `{name}` {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::links::{Change, Context, Credentials, NewLink, Records, Source, Start};

    fn at(seconds: u64) -> Timestamp {
        Timestamp::new(1_000 * seconds, 0)
    }

    fn after(change: &Change) -> Records {
        let context = Context { now: at(100), next_id: 1, ..Context::default() };
        Records::default().after(change, &context).unwrap()
    }

    #[test]
    fn a_link_is_reported_when_it_fails_or_is_far_behind() {
        let mut links = after(&Change::Create(NewLink {
            name: "a".to_owned(),
            prefix: b"secret/".to_vec(),
            source: Source { cluster_id: "east".to_owned(), endpoints: Vec::new() },
            credentials: Credentials::default(),
            start: Some(Start::Empty),
            two_way: false,
        }))
        .links;
        // A copy may take long.
        assert!(warnings(&links, &[], at(1_000)).is_empty());
        (links[0].state, links[0].progress.source_version) = (LinkState::Following, at(1_000));
        assert!(warnings(&links, &[], at(1_030)).is_empty());
        assert_eq!(warnings(&links, &[], at(1_031)), ["link `a` is 31 s behind its source"]);
        links[0].progress.error = "the key is revoked".to_owned();
        let failing = "link `a` is 1 s behind its source: the key is revoked";
        assert_eq!(warnings(&links, &[], at(1_001)), [failing]);
        links[0].state = LinkState::NeedsResync;
        let advice = &warnings(&links, &[], at(1_001))[0];
        assert!(advice.contains("resync a` replaces") && advice.contains("promote a` keeps"));
        links[0].state = LinkState::Promoted { local_version: at(1_001) };
        assert!(warnings(&links, &[], at(9_000)).is_empty());
    }

    #[test]
    fn an_export_is_reported_when_it_fills_the_disks_or_refuses_writes() {
        let (name, prefix, hold_time) = ("a".to_owned(), Vec::new(), Duration::ZERO);
        let mut exports = after(&Change::Allow { name, prefix, hold_time }).exports;
        assert!(warnings(&[], &exports, at(3_700)).is_empty());
        assert!(warnings(&[], &exports, at(7_300))[0].contains("the last 120 minutes"));
        assert!(warnings(&[], &exports, at(90_000))[0].contains("no longer keeps versions"));
        exports[0].frozen = Some(at(101));
        assert!(warnings(&[], &exports, at(102))[0].contains("admin replication switch a"));
    }
}
