mod servers;

use super::rolling::{RollingAction, RollingGoal, next_step};
use super::rules::{Severity, diagnose};
use super::survey::{ClusterFacts, ServerKind, Survey, SurveyedProcess};
use rangedb_proto::v1::{
    ConfigEntry, NodeStatus, PendingWork, PlacementMember, ProcessStatus, RangeStatus,
    ReplicaStatus, VersionHold,
};
use rangedb_report::{BusyRange, EncryptionStatus, LoadReport, ProcessReport};
use std::time::{Duration, UNIX_EPOCH};

const NOW_MS: u64 = 1_800_000_000_000;
const PROCESSES: [&str; 8] = ["p1", "p2", "p3", "n1", "n2", "n3", "g1", "g2"];

type Fault = fn(&mut Survey);

/// Three members of which the first leads, three nodes with one range, and two gateways.
fn healthy() -> Survey {
    let now = UNIX_EPOCH + Duration::from_millis(NOW_MS);
    let (mut cluster, mut processes) = (ClusterFacts::default(), Vec::new());
    (cluster.upgrade.active_level, cluster.upgrade.newest_level) = (1, 1);
    cluster.ranges.push(RangeStatus { range_id: 7, leader_node_id: 1, ..Default::default() });
    for id in 1..=3 {
        let role = if id == 1 { "leader" } else { "follower" }.to_owned();
        let member = PlacementMember { id, role, lag_entries: Some(0), ..Default::default() };
        cluster.status.placement.push(member);
        let node =
            NodeStatus { node_id: id, state: "up".into(), replicas: 1, ..Default::default() };
        cluster.status.nodes.push(node);
        cluster.ranges[0].replicas.push(replica(id, "voter"));
    }
    for name in PROCESSES {
        let (kind, id) = match name.split_at(1) {
            ("p", id) => (ServerKind::Placement, id.parse().unwrap()),
            ("n", id) => (ServerKind::Node, id.parse().unwrap()),
            _ => (ServerKind::Gateway, 0),
        };
        cluster.upgrade.processes.push(ProcessStatus {
            kind: kind.name().into(),
            id,
            address: name.into(),
            software_version: "0.9.0".into(),
            level_max: 1,
            persisted_level: 1,
            ..Default::default()
        });
        let report = Ok(ProcessReport {
            address: name.into(),
            uptime_ms: 100_000,
            clock_ms: NOW_MS,
            ..Default::default()
        });
        let (address, is_discovered, asked, answered) = (name.into(), false, now, now);
        processes.push(SurveyedProcess {
            kind,
            id,
            address,
            is_discovered,
            asked,
            answered,
            report,
        });
    }
    Survey { taken: now, cluster: Ok(cluster), processes, cut_off: Vec::new() }
}

fn replica(node_id: u64, role: &str) -> ReplicaStatus {
    ReplicaStatus { node_id, role: role.into(), ..Default::default() }
}

fn index(name: &str) -> usize {
    PROCESSES.iter().position(|known| *known == name).unwrap()
}

impl Survey {
    fn facts(&mut self) -> &mut ClusterFacts {
        self.cluster.as_mut().unwrap()
    }

    fn report(&mut self, name: &str) -> &mut ProcessReport {
        self.processes[index(name)].report.as_mut().unwrap()
    }

    fn release(&mut self, name: &str) -> &mut ProcessStatus {
        &mut self.facts().upgrade.processes[index(name)]
    }

    fn set_gauge(&mut self, name: &str, value: u64) {
        self.report("n1").gauges.insert(name.to_owned(), value as f64);
    }

    fn kill(&mut self, name: &str) {
        self.processes[index(name)].report = Err("refused".into());
    }

    fn rules(&self) -> Vec<&'static str> {
        diagnose(self).iter().map(|diagnosis| diagnosis.rule).collect()
    }

    fn blockers(&self, process: &str) -> String {
        next_step(self, &RollingGoal::Stop(process.parse().unwrap())).unwrap().blockers.join("\n")
    }
}

#[test]
fn a_member_does_not_stop_while_the_node_in_its_process_is_needed() {
    let mut survey = healthy();
    survey.facts().ranges[0].lagging_node_ids.push(3);
    assert_eq!(survey.blockers("placement/2"), "");
    survey.processes[index("p2")].address = "n2".into();
    assert!(survey.blockers("placement/2").contains("no majority of replicas"));
}

#[test]
fn each_state_of_storage_is_found_by_its_rule_only() {
    let cases: [(&str, Fault); _] = [
        ("damage_unrepairable", |it| it.facts().status.damage.push("cannot be repaired".into())),
        ("power_failure", |it| it.facts().status.power_failures.push("waiting: node 2".into())),
        ("possible_loss", |it| it.facts().status.power_failures.push("possible loss: ".into())),
        ("replicas_rejoining", |it| it.facts().status.nodes[0].rejoining_replicas = 1),
        ("interval_sync", |it| it.facts().status.nodes[0].sync_interval_ms = 100),
        ("node_empty", |it| {
            it.facts().ranges[0].replicas.truncate(1);
            it.facts().status.nodes[1].replicas = 0;
        }),
        ("tier_moves", |it| it.facts().status.misplaced_ranges = 1),
        ("memory_engine_low", |it| it.set_gauge("rangedb_engine_memory_data_state", 1)),
        ("memory_engine_full", |it| {
            it.set_gauge("rangedb_engine_memory_data_state", 3);
            it.set_gauge("rangedb_process_disk_state", 3);
        }),
        ("partly_encrypted", |it| it.report("n1").encryption = Some(EncryptionStatus::default())),
        ("keys_unreadable", |it| encrypt_all(it).last_error = Some("no such file".into())),
        ("master_keys_differ", |it| encrypt_all(it).master_key = "new".into()),
    ];
    for (rule, fault) in cases {
        let mut survey = healthy();
        fault(&mut survey);
        assert_eq!(survey.rules(), [rule]);
    }
    let mut survey = healthy();
    encrypt_all(&mut survey);
    assert!(survey.rules().is_empty(), "gateways store nothing");
    survey.facts().status.nodes[0].rejoining_replicas = 1;
    assert!(survey.blockers("node/2").contains("no majority of replicas"));
}

#[test]
fn an_empty_node_waits_for_a_difference_in_bytes_only_where_bytes_are_balanced() {
    for (level, cold_after, names_bytes) in [(6, "0s", true), (5, "0s", false), (6, "1h", false)] {
        let mut survey = healthy();
        let facts = survey.facts();
        facts.ranges[0].replicas.truncate(1);
        facts.status.nodes[1].replicas = 0;
        (facts.upgrade.active_level, facts.upgrade.newest_level) = (level, level);
        let (name, value) = ("cold_after".to_owned(), cold_after.to_owned());
        facts.settings.push(ConfigEntry { name, value, ..Default::default() });
        let note = diagnose(&survey).into_iter().find(|it| it.rule == "node_empty").unwrap();
        assert_eq!(note.remedy.contains("2 GiB"), names_bytes, "{level} {cold_after}");
    }
}

/// Returns the status of the first node.
fn encrypt_all(survey: &mut Survey) -> &mut EncryptionStatus {
    for name in PROCESSES.into_iter().filter(|name| !name.starts_with('g')) {
        survey.report(name).encryption = Some(EncryptionStatus::default());
    }
    survey.report("n1").encryption.as_mut().unwrap()
}

#[test]
fn each_fault_is_found_by_its_rule_only() {
    assert!(healthy().rules().is_empty());
    let cases: [(&str, Fault); _] = [
        ("no_response", |it| it.kill("g2")),
        ("not_ready", |it| it.report("n1").not_ready = Some("starting".into())),
        ("placement_no_leader", |it| it.cluster = Err("timed out".into())),
        ("range_no_leader", |it| it.facts().ranges[0].leader_node_id = 0),
        ("replica_lags", |it| it.facts().ranges[0].lagging_node_ids.push(2)),
        ("under_replicated", |it| it.facts().status.under_replicated = 1),
        ("member_lags", |it| it.facts().status.placement[1].lag_entries = Some(5000)),
        ("few_members", |it| it.facts().status.placement[2].role = "learner".into()),
        ("node_unreachable", |it| it.facts().status.nodes[0].state = "unreachable".into()),
        ("node_no_heartbeat", |it| it.facts().status.nodes[0].state = "down".into()),
        ("node_drained", |it| it.facts().status.nodes[0].state = "drained".into()),
        ("blocked_change", |it| it.facts().status.pending.push(PendingWork::default())),
        ("damage", |it| it.facts().status.damage.push("a file is damaged".into())),
        ("replica_halted", |it| it.release("n1").halted.push("at 7".into())),
        ("upgrade_unfinished", |it| it.release("n1").software_version = "0.9.1".into()),
        ("old_hold", |it| it.facts().holds.push(VersionHold::default())),
        ("disk_low", |it| it.set_gauge("rangedb_process_disk_state", 2)),
        ("disk_full", |it| it.set_gauge("rangedb_process_disk_state", 3)),
        ("engine_stalls", |it| it.set_gauge("rangedb_engine_stalling", 1)),
        ("memory_short", |it| it.set_gauge("rangedb_grpc_call_memory_bytes", 1)),
        ("audit_failing", |it| it.set_gauge("rangedb_gateway_audit_failing", 1)),
        ("certificate", |it| it.set_gauge("rangedb_certificate_expires_seconds", NOW_MS / 1000)),
        ("logged_error", |it| it.report("g1").last_error = Some("a thread panicked".into())),
        ("clock", |it| it.report("p2").clock_ms += 6000),
        ("clock", |it| it.report("p2").clock_ms -= 6000),
        ("cluster_time", |it| it.facts().status.time_ahead_ms = 61_000),
        ("cluster_time", |it| it.set_gauge("rangedb_placement_time_behind_seconds", 20)),
        ("disk_slow", |it| it.facts().status.slow_disks.push("the disk of node 1".into())),
        ("leader_region", |it| it.facts().status.leader_region_notes.push("east leads".into())),
        ("setting", |it| {
            it.facts().settings.push(ConfigEntry { warning: "even".into(), ..Default::default() })
        }),
    ];
    for (rule, fault) in cases {
        let mut survey = healthy();
        fault(&mut survey);
        assert_eq!(survey.rules(), [rule]);
    }
}

#[test]
fn a_saturated_server_is_reported_with_what_would_help() {
    let found = |others_permille, change: fn(&mut LoadReport)| {
        let used = |used_permille| LoadReport { used_permille, ..Default::default() };
        let range = BusyRange { range_id: 7, used_permille: 600, ..Default::default() };
        let mut load = LoadReport { limited_seconds: 40, ranges: vec![range], ..used(950) };
        change(&mut load);
        let mut survey = healthy();
        survey.report("n1").load = Some(load);
        survey.report("n2").load = Some(used(others_permille));
        let texts = diagnose(&survey).into_iter();
        texts.map(|it| format!("{:?} {}: {}", it.severity, it.rule, it.remedy)).collect::<Vec<_>>()
    };
    assert!(found(600, |it| it.limited_seconds = 5).is_empty());
    for (texts, expected) in [
        (found(600, |_| {}), "Warning saturated: the cluster is saturated, and more servers would"),
        (found(50, |_| {}), "other nodes have room"),
        (found(50, |it| it.ranges[0].hottest_key_permille = 900), "Warning hot_key"),
        (found(50, |it| it.ranges[0].crossing_permille = 400), "would cross any split"),
        (found(50, |it| it.gateway_permille = 700), "the gateway is the limit"),
        (found(50, |it| it.oracle_permille = 700), "placement's leader is the limit"),
        (found(600, |it| it.is_contended = true), "Note machine_busy"),
    ] {
        assert!(texts.len() == 1 && texts[0].contains(expected), "{expected}: {texts:?}");
    }
}

#[test]
fn recovery_is_offered_only_for_nodes_that_nothing_reaches() {
    let kill: Fault = |it| ["n2", "n3"].into_iter().for_each(|node| it.kill(node));
    let cut_off: Fault =
        |it| it.facts().status.nodes[1..].iter_mut().for_each(|it| it.state = "down".into());
    for (first, second) in [(kill, cut_off), (cut_off, kill)] {
        let mut survey = healthy();
        first(&mut survey);
        assert!(!survey.rules().contains(&"range_no_majority"));
        second(&mut survey);
        let worst = &diagnose(&survey)[0];
        assert!(worst.problem.contains("range 7"), "{worst:?}");
        assert!(worst.remedy.contains("`admin recover plan --lost 2,3`"), "{worst:?}");
    }
}

#[test]
fn without_a_leader_the_missing_members_are_named() {
    let mut survey = Survey { cluster: Err("timed out".into()), ..healthy() };
    survey.kill("p1");
    assert_eq!(survey.rules()[0], "placement_no_leader");
    survey.kill("p3");
    assert!(diagnose(&survey)[0].remedy.contains("members at p1, p3"));
    survey.kill("g1");
    survey.kill("g2");
    assert_eq!(survey.rules()[0], "no_gateway");
}

#[test]
fn restarts_and_upgrades_take_placements_leader_after_its_followers() {
    let since = RollingGoal::StartedSince(healthy().taken - Duration::from_secs(10));
    for goal in [since, RollingGoal::NewestRelease] {
        let (mut survey, mut order) = (healthy(), Vec::new());
        let mut next = "p2".to_owned();
        for _ in PROCESSES {
            survey.report(&next).uptime_ms = 1000;
            survey.release(&next).software_version = "0.10.0".into();
            order.push(next.clone());
            let step = next_step(&survey, &goal).unwrap();
            assert!(step.blockers.is_empty(), "{step:?}");
            if let RollingAction::Restart { address, .. } = step.action {
                next = address;
            }
        }
        assert_eq!(order, ["p2", "p3", "p1", "n1", "n2", "n3", "g1", "g2"]);
        assert_eq!(next_step(&survey, &goal).unwrap().action, RollingAction::Done);
        survey.report("g2").not_ready = Some("starting".into());
        assert_eq!(next_step(&survey, &goal).unwrap().action, RollingAction::Wait);
        survey.facts().upgrade.newest_level = 2;
        assert_eq!(next_step(&survey, &goal).unwrap().action, RollingAction::Finalise);
    }
}

#[test]
fn a_process_that_is_needed_may_not_be_stopped() {
    let cases: [(&str, &str, Fault); _] = [
        ("node/1", "does not respond", |it| it.kill("n2")),
        ("node/1", "not ready", |it| it.report("p2").not_ready = Some("stopping".into())),
        ("node/1", "not connected", |it| it.release("n2").persisted_level = 0),
        ("node/1", "no leader", |it| it.facts().ranges[0].leader_node_id = 0),
        ("node/1", "leader does not", |it| it.cluster = Err("timed out".into())),
        ("node/1", "range 7", |it| it.facts().ranges[0].lagging_node_ids.push(2)),
        ("node/1", "range 7", |it| it.facts().status.nodes[1].disk = "critical".into()),
        ("node/1", "range 7", |it| it.facts().ranges[0].replicas[2] = replica(3, "learner")),
        ("node/1", "range 7", |it| it.facts().ranges[0].replicas[2] = replica(3, "incoming_voter")),
        ("node/1", "range 7", |it| it.facts().ranges[0].replicas[2] = replica(3, "demoting_voter")),
        ("node/1", "is damaged", |it| {
            it.facts().status.damage.push("node 2: a file is damaged".into())
        }),
        ("placement/1", "1 of 3", |it| it.facts().status.placement[1].lag_entries = Some(5000)),
        ("placement/1", "1 of 2", |it| it.facts().status.placement[1].role = "learner".into()),
        ("gateway/g1", "no gateway", |it| it.processes.truncate(7)),
    ];
    for (process, reason, fault) in cases {
        let mut survey = healthy();
        assert_eq!(survey.blockers(process), "");
        fault(&mut survey);
        assert!(survey.blockers(process).contains(reason), "{reason}: {survey:?}");
    }
    assert!(next_step(&healthy(), &RollingGoal::Stop("node/9".parse().unwrap())).is_err());
}

#[test]
fn damage_keeps_only_the_other_nodes_from_stopping() {
    for (text, node_ids) in [("a file is damaged", vec![2]), ("node 2: a file is damaged", vec![])]
    {
        let mut survey = healthy();
        survey.facts().status.damage.push(text.into());
        survey.facts().status.damage_node_ids = node_ids;
        assert!(survey.blockers("node/1").contains(text));
        assert_eq!(survey.blockers("node/2"), "");
    }
}

#[test]
fn a_node_with_halted_replicas_is_upgraded_first() {
    let mut survey = healthy();
    survey.release("n1").level_max = 2;
    survey.release("n3").halted.push("level 2 is needed".into());
    survey.report("n3").not_ready = Some("behind".into());
    survey.facts().ranges[0].lagging_node_ids.push(3);
    let step = next_step(&survey, &RollingGoal::NewestRelease).unwrap();
    assert!(matches!(&step.action, RollingAction::Restart { address, .. } if address == "n3"));
    assert!(step.blockers.is_empty(), "{step:?}");
}

#[test]
fn a_single_member_is_critical_if_the_keys_have_more_copies() {
    let found = |address: &str, nodes: u64, factor: &str| {
        let mut survey = healthy();
        survey.processes.retain(|it| it.kind != ServerKind::Node || it.id <= nodes);
        survey.facts().status.placement.truncate(1);
        survey.facts().status.placement[0].address = address.to_owned();
        let (name, value) = ("replication_factor".to_owned(), factor.to_owned());
        survey.facts().settings.push(ConfigEntry { name, value, ..Default::default() });
        diagnose(&survey).iter().map(|found| (found.rule, found.severity)).collect::<Vec<_>>()
    };
    for (address, nodes) in [("a:8281", 2), ("127.0.0.1:8281", 3)] {
        assert_eq!(found(address, nodes, "3"), [("few_members", Severity::Critical)]);
    }
    for (address, nodes, factor) in [("10.0.0.1:8281", 1, "3"), ("a:8281", 3, "1")] {
        assert_eq!(found(address, nodes, factor), [("few_members", Severity::Note)]);
    }
    assert!(found("127.0.0.1:8281", 1, "3").is_empty() && found("[::1]:8281", 1, "3").is_empty());
}
