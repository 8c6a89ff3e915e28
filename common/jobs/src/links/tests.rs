//! Tests of the rules.

use crate::claims::{Claim, ClaimKind};
use crate::links::rules::RECORDS_MAX;
use crate::links::*;
use rangedb_types::Timestamp;
use std::time::Duration;

const fn at(seconds: u64) -> Timestamp {
    Timestamp::new(seconds * 1_000, 0)
}

/// A cluster whose time advances by a second with each change.
#[derive(Default)]
struct Cluster {
    records: Records,
    context: Context,
}

impl Cluster {
    fn apply(&mut self, change: Change) -> Result<(), String> {
        self.context.next_id += 1;
        self.context.now = Timestamp::new(self.context.now.physical_ms() + 1_000, 0);
        let after = self.records.clone().after(&change, &self.context);
        self.records = after.map_err(|rejection| rejection.to_string())?;
        Ok(())
    }

    #[track_caller]
    fn refuses(&mut self, change: Change, text: &str) {
        let why = self.apply(change).unwrap_err();
        assert!(why.contains(text), "{why}");
    }

    fn link(&self) -> &Link {
        self.records.link("l").unwrap()
    }

    fn export(&self) -> &Export {
        self.records.export("l").unwrap()
    }

    fn claim(&self, holder: u64) -> Change {
        let Link { id, generation, .. } = *self.link();
        Change::Claim { id, generation, holder, gateway: String::new() }
    }

    fn report(&self, holder: u64, state: LinkState, source_version: Timestamp) -> Report {
        let (id, sequence) = (self.link().id, self.link().lease.sequence + 1);
        let progress = LinkProgress { source_version, ..LinkProgress::default() };
        Report { id, holder, sequence, state, sent_after: None, progress }
    }

    fn promotion(&self, switch_id: u64) -> Change {
        Change::BeginPromotion { id: self.link().id, copy: self.link().copy, switch_id }
    }

    fn hold(&self, target: &str, version: Timestamp) -> Change {
        Change::Hold { id: self.export().id, target_cluster_id: target.to_owned(), version }
    }

    /// A standby of `a/`, executed by holder 1.
    fn following() -> Self {
        let mut cluster = Self::default();
        cluster.apply(create("l", "a/", Start::Empty)).unwrap();
        cluster.apply(cluster.claim(1)).unwrap();
        cluster.apply(Change::Report(cluster.report(1, LinkState::Following, at(2)))).unwrap();
        cluster
    }
}

fn new_link(name: &str, prefix: &str, start: Start) -> NewLink {
    NewLink {
        name: name.to_owned(),
        prefix: prefix.into(),
        source: Source { cluster_id: "east".to_owned(), endpoints: Vec::new() },
        credentials: Credentials { api_key: "s3cret".to_owned(), ..Credentials::default() },
        start: Some(start),
        two_way: false,
    }
}

fn create(name: &str, prefix: &str, start: Start) -> Change {
    Change::Create(new_link(name, prefix, start))
}

fn allow(name: &str, prefix: &str) -> Change {
    let hold_time = Duration::from_secs(10);
    Change::Allow { name: name.to_owned(), prefix: prefix.into(), hold_time }
}

fn freeze(switch_id: u64, version: Timestamp) -> Change {
    Change::Freeze { name: "l".to_owned(), switch_id, version }
}

fn thaw(switch_id: u64) -> Change {
    Change::Thaw { name: "l".to_owned(), switch_id }
}

#[test]
fn links_do_not_overlap_each_other_or_jobs_or_etcd_stores() {
    let mut cluster = Cluster::following();
    cluster.context.other_claims.push(Claim::new(ClaimKind::EtcdStore, b"e/"));
    cluster.context.other_claims.push(Claim { id: 7, ..Claim::new(ClaimKind::Job, b"j/") });
    for prefix in ["", "a", "a/", "a/b"] {
        cluster.refuses(create("m", prefix, Start::Overwrite), "the link `l` writes");
        assert!(cluster.records.check_claim(ClaimKind::Job, prefix.as_bytes()).is_err());
        assert!(cluster.records.check_claim(ClaimKind::EtcdStore, prefix.as_bytes()).is_err());
    }
    cluster.refuses(create("m", "j/x", Start::Empty), "job 7");
    cluster.refuses(create("m", "e", Start::Empty), "etcd store `e/`");
    cluster.refuses(allow("m", ""), "etcd store `e/`");
    let created =
        (0..100).map(|n| cluster.apply(create(&n.to_string(), &format!("{n}/"), Start::Empty)));
    assert_eq!(created.flatten().count(), RECORDS_MAX - 1);
}

#[test]
fn names_and_prefixes_are_checked_and_credentials_are_not_shown() {
    let mut cluster = Cluster::default();
    for name in ["", "a b", "a/b", "\u{1b}[2J", &"n".repeat(65)] {
        let why = cluster.apply(allow(name, "a/")).unwrap_err();
        assert!(why.contains("is not a name") && !why.contains('\u{1b}'), "{why}");
    }
    cluster.refuses(allow("l", "_/x"), "reserved");
    cluster.apply(allow("l", "a/")).unwrap();
    cluster.refuses(allow("l", "b/"), "has the prefix `a/`");
    assert!(!format!("{:?}", create("l", "", Start::Empty)).contains("s3cret"));
}

#[test]
fn a_repeated_creation_changes_only_the_endpoints_of_the_same_source() {
    let mut cluster = Cluster::following();
    let mut again = new_link("l", "a/", Start::Overwrite);
    again.source.endpoints.push("east:1".to_owned());
    cluster.apply(Change::Create(again.clone())).unwrap();
    assert_eq!(
        (cluster.link().state, &cluster.link().source),
        (LinkState::Following, &again.source)
    );
    again.source.cluster_id = "north".to_owned();
    cluster.refuses(Change::Create(again), "follows cluster east");
    cluster.refuses(create("l", "b/", Start::Empty), "now exports `b/`");
}

#[test]
fn only_the_holder_of_the_lease_reports_until_an_administrator_ends_it() {
    let mut cluster = Cluster::following();
    let (late, stale_claim) = (cluster.report(1, LinkState::Following, at(3)), cluster.claim(3));
    cluster.refuses(cluster.claim(2), "another gateway");
    cluster.apply(Change::Pause { name: "l".to_owned() }).unwrap();
    cluster.refuses(cluster.claim(2), "another gateway");
    cluster.apply(Change::Resume { name: "l".to_owned() }).unwrap();
    cluster.refuses(stale_claim, "another gateway");
    cluster.apply(cluster.claim(2)).unwrap();
    cluster.refuses(Change::Report(late), "another gateway");
    cluster.context.now = at(100);
    cluster.apply(cluster.claim(3)).unwrap();
    assert_eq!(cluster.link().lag(at(102)), Duration::from_secs(100));
}

#[test]
fn a_promotion_needs_a_complete_copy_and_the_present_switch() {
    let mut cluster = Cluster::following();
    let (id, aborted, before_resync) =
        (cluster.link().id, cluster.link().switch_id, cluster.promotion(0));
    for _ in 0..2 {
        cluster.apply(Change::Resync { id, copy: 0 }).unwrap();
    }
    assert_eq!(cluster.link().held_version(at(9)), Some(at(4)), "the keys that it replaces");
    assert_eq!(cluster.link().closed_prefix(), Some(&b"a/"[..]));
    cluster.refuses(cluster.promotion(0), "before its copy has ended");
    cluster.apply(cluster.claim(2)).unwrap();
    cluster.apply(Change::Report(cluster.report(2, LinkState::Following, at(6)))).unwrap();
    cluster.refuses(before_resync, "has changed");
    cluster.apply(Change::Resume { name: "l".to_owned() }).unwrap();
    cluster.refuses(cluster.promotion(aborted), "aborted");
    cluster.apply(cluster.promotion(cluster.link().switch_id)).unwrap();
    assert!(cluster.link().is_standby() && !cluster.link().is_running());
    cluster.refuses(Change::Resume { name: "l".to_owned() }, "has begun");
    let end = Change::EndPromotion { id, source_version: at(7), local_version: at(8) };
    cluster.apply(end).unwrap();
    assert_eq!(cluster.link().sends_after(), at(8));
    cluster.apply(create("l", "a/", Start::Overwrite)).unwrap();
    assert_ne!(cluster.link().id, id, "the old position stays ended");
}

#[test]
fn an_export_keeps_versions_for_one_cluster_while_it_advances() {
    let mut cluster = Cluster::default();
    cluster.apply(allow("l", "a/")).unwrap();
    cluster.apply(cluster.hold("west", at(2))).unwrap();
    cluster.refuses(cluster.hold("north", at(2)), "another cluster");
    cluster.refuses(cluster.hold("west", at(99)), "future");
    cluster.apply(allow("l", "a/")).unwrap();
    assert_eq!((cluster.export().held_version, cluster.export().hold_expires), (at(2), at(15)));
    (cluster.context.now, cluster.context.oldest_kept) = (at(20), at(10));
    cluster.apply(cluster.hold("west", at(3))).unwrap();
    assert!(!cluster.export().is_held(at(21)), "the version may be removed");
    cluster.apply(cluster.hold("west", Timestamp::ZERO)).unwrap();
    assert_eq!(cluster.export().held_version, at(22));
}

#[test]
fn an_aborted_switch_cannot_freeze_and_a_later_one_is_not_thawed() {
    let mut cluster = Cluster::default();
    cluster.apply(allow("l", "a/")).unwrap();
    cluster.apply(freeze(5, Timestamp::ZERO)).unwrap();
    cluster.refuses(thaw(5), "another switch");
    cluster.apply(thaw(6)).unwrap();
    cluster.refuses(freeze(5, Timestamp::ZERO), "aborted");
    cluster.apply(freeze(6, Timestamp::ZERO)).unwrap();
    cluster.refuses(freeze(5, at(2)), "aborted");
    for version in [at(7), Timestamp::ZERO, at(9)] {
        cluster.apply(freeze(6, version)).unwrap();
        assert_eq!(cluster.export().frozen, Some(at(7)));
    }
    assert!(cluster.records.check_claim(ClaimKind::Job, b"a/b").is_err());
}

#[test]
fn keys_are_switched_to_one_standby_at_a_time() {
    let mut cluster = Cluster::default();
    let freeze_of = |name: &str| Change::Freeze {
        name: name.to_owned(),
        switch_id: 1,
        version: Timestamp::ZERO,
    };
    for (name, prefix) in [("l", "a/"), ("same", "a/"), ("inner", "a/b"), ("apart", "b/")] {
        cluster.apply(allow(name, prefix)).unwrap();
    }
    cluster.apply(freeze_of("l")).unwrap();
    for name in ["same", "inner"] {
        cluster.refuses(freeze_of(name), "a switch of `l`");
    }
    cluster.apply(freeze_of("apart")).unwrap();
    cluster.apply(freeze(1, at(5))).unwrap();
    cluster.apply(thaw(2)).unwrap();
    cluster.apply(freeze_of("same")).unwrap();
}

#[test]
fn a_link_begins_without_a_copy_only_if_the_other_side_has_every_write() {
    let mut cluster = Cluster::default();
    let switch =
        |received| create("l", "a/", Start::Switch { version: at(8), history_id: 1, received });
    cluster.apply(allow("l", "a/")).unwrap();
    cluster.refuses(switch(at(9)), "--overwrite");
    cluster.apply(freeze(1, Timestamp::ZERO)).unwrap();
    cluster.refuses(switch(at(9)), "--overwrite");
    cluster.apply(freeze(1, at(5))).unwrap();
    cluster.refuses(switch(at(4)), "--overwrite");
    cluster.apply(switch(at(5))).unwrap();
    assert!(cluster.records.exports.is_empty() && cluster.link().is_standby());
    assert_eq!(cluster.link().closed_prefix(), None);
}

#[test]
fn a_two_way_link_needs_a_resync_once_its_own_deletions_may_be_removed() {
    let mut cluster = Cluster::following();
    let two_way = Change::Create(NewLink { two_way: true, ..new_link("l", "a/", Start::Empty) });
    cluster.refuses(two_way.clone(), "needs an export");
    cluster.apply(allow("l", "a/")).unwrap();
    cluster.apply(two_way).unwrap();
    assert_eq!((cluster.link().is_standby(), cluster.link().sends_after()), (true, Timestamp::MAX));
    cluster.apply(cluster.claim(2)).unwrap();
    let opening =
        Report { sent_after: Some(at(7)), ..cluster.report(2, LinkState::Following, at(6)) };
    cluster.apply(Change::Report(opening)).unwrap();
    assert_eq!((cluster.link().is_standby(), cluster.link().sends_after()), (false, at(7)));
    assert_eq!(cluster.link().held_version(at(50)), Some(at(8)));
    cluster.refuses(freeze(1, Timestamp::ZERO), "receives these keys");
    cluster.context.oldest_kept = at(9);
    cluster.apply(Change::Report(cluster.report(2, LinkState::Following, at(10)))).unwrap();
    assert_eq!(cluster.link().state, LinkState::NeedsResync);
    cluster.apply(Change::Resync { id: cluster.link().id, copy: 0 }).unwrap();
    assert!(cluster.link().is_standby() && cluster.records.exports.is_empty());
}

#[test]
fn a_recovery_stops_links_and_gives_exports_another_history() {
    let mut cluster = Cluster::following();
    cluster.apply(create("m", "m/", Start::Empty)).unwrap();
    cluster.apply(allow("l", "a/")).unwrap();
    cluster.records = cluster.records.clone().after_recovery(at(50).0);
    assert_eq!(cluster.export().history_id, at(50).0);
    assert!(cluster.link().is_standby() && !cluster.link().is_running());
    assert_eq!(cluster.link().closed_prefix(), Some(&b"a/"[..]));
    cluster.refuses(cluster.promotion(0), "recovery");
    let copying = cluster.records.link("m").unwrap();
    assert_eq!((copying.is_running(), copying.copy), (true, at(50).0), "the copy begins again");
}

#[test]
fn an_export_knows_from_the_third_level_on_which_versions_its_target_cannot_have() {
    let mut cluster = Cluster::default();
    cluster.apply(allow("l", "a/")).unwrap();
    let (id, send) =
        (cluster.export().id, |id, after, version| Change::Send { id, after, version });
    cluster.apply(cluster.hold("west", Timestamp::ZERO)).unwrap();
    assert!(!cluster.export().is_behind(at(100)));

    (cluster.context.has_third_level, cluster.context.timestamps_until) = (true, at(5));
    cluster.apply(cluster.hold("west", at(2))).unwrap();
    cluster.apply(send(id, at(5), at(6))).unwrap();
    assert!(!cluster.export().is_behind(at(6)) && cluster.export().is_behind(at(7)));
    // The target is at 7, after this record was put back. Only a copy makes the export usable again.
    cluster.context.now = at(50);
    for change in [send(id, at(7), at(50)), cluster.hold("west", at(7)), allow("l", "a/")] {
        cluster.apply(change).unwrap();
        assert!(cluster.export().is_behind(at(7)));
    }
    cluster.apply(cluster.hold("west", Timestamp::ZERO)).unwrap();
    assert_eq!(cluster.export().sent_version, cluster.export().held_version);
}

#[test]
fn the_position_of_an_older_target_counts_as_received_unless_it_may_be_a_start_without_a_copy() {
    let mut cluster = Cluster::default();
    cluster.apply(allow("l", "a/")).unwrap();
    assert_eq!(cluster.export().implied_received(at(7), None), Timestamp::ZERO);
    cluster.apply(cluster.hold("west", Timestamp::ZERO)).unwrap();
    let opened = [None, Some(at(6)), Some(at(7)), Some(Timestamp::MAX)];
    let received = opened.map(|opened| cluster.export().implied_received(at(7), opened));
    assert_eq!(received, [at(7), at(7), Timestamp::ZERO, Timestamp::ZERO]);
}

#[test]
fn an_outdated_folder_interrupts_once_what_began_before_it() {
    let mut cluster = Cluster::following();
    cluster.apply(allow("l", "a/")).unwrap();
    cluster.apply(Change::AcceptOutdated { since: at(1) }).unwrap();
    assert_eq!(
        (cluster.link().state, cluster.export().history_id),
        (LinkState::Following, at(4).0)
    );
    cluster.apply(Change::AcceptOutdated { since: at(5) }).unwrap();
    assert_eq!((cluster.link().state, cluster.export().history_id), (LinkState::Damaged, at(6).0));
    cluster.apply(Change::Resync { id: cluster.link().id, copy: 0 }).unwrap();
    let before = cluster.records.clone();
    cluster.apply(Change::AcceptOutdated { since: Timestamp::new(5_001, 0) }).unwrap();
    assert_eq!(cluster.records, before);
}

#[test]
fn a_link_remembers_a_bounded_number_of_copies_from_the_third_level_on() {
    let mut cluster = Cluster::following();
    assert_eq!(cluster.link().copies, []);
    cluster.context.has_third_level = true;
    let mut resync = |oldest_kept| {
        cluster.context.oldest_kept = oldest_kept;
        cluster.apply(Change::Resync { id: cluster.link().id, copy: cluster.link().copy }).unwrap();
        cluster.apply(cluster.claim(1)).unwrap();
        cluster.apply(Change::Report(cluster.report(1, LinkState::Following, at(2)))).unwrap();
        cluster.link().copies.iter().map(|it| (it.began, it.ended)).collect::<Vec<_>>()
    };
    let copies = [Timestamp::ZERO; 5].map(&mut resync);
    assert_eq!(copies[0], [(at(4), at(6))]);
    assert_eq!(copies[4], [(at(4), at(9)), (at(10), at(12)), (at(13), at(15)), (at(16), at(18))]);
    assert_eq!(resync(at(17)), [(at(16), at(18)), (at(19), at(21))]);
}
