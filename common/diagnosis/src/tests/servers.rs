//! Clusters of combined servers.

use super::{healthy, replica};
use crate::rolling::{RollingAction, RollingGoal, next_step};
use crate::{CutOff, ServerKind, Survey, SurveyedProcess, diagnose};
use rangedb_proto::v1::{BrokenLink, NodeStatus, PendingWork, ProcessStatus, VersionHold};
use rangedb_report::ProcessReport;
use std::time::Duration;

/// The host, the member and the node of each server. The ids of its parts differ, and the last has no seat.
const SERVERS: [(&str, Option<u64>, u64); 4] =
    [("a", Some(1), 3), ("b", Some(2), 1), ("c", Some(3), 2), ("d", None, 4)];

fn four_servers() -> Survey {
    let mut survey = healthy();
    let (now, template) = (survey.taken, survey.report("g1").clone());
    let release = survey.facts().upgrade.processes[0].clone();
    survey.processes.clear();
    survey.facts().upgrade.processes.clear();
    let fourth = NodeStatus { node_id: 4, state: "up".into(), replicas: 1, ..Default::default() };
    survey.facts().status.nodes.push(fourth);
    for (host, member_id, node_id) in SERVERS {
        let member = member_id.map(|id| (ServerKind::Placement, id, 7001));
        let others = [(ServerKind::Node, node_id, 7001), (ServerKind::Gateway, 0, 8081)];
        for (kind, id, port) in member.into_iter().chain(others) {
            let address = format!("{host}:{port}");
            let (name, at) = (kind.name().to_owned(), address.clone());
            let status = ProcessStatus { kind: name, id, address: at, ..release.clone() };
            survey.facts().upgrade.processes.push(status);
            let (process, at) = (host.to_owned(), address.clone());
            let report = Ok(ProcessReport { process, address: at, ..template.clone() });
            let (is_discovered, asked, answered) = (false, now, now);
            let part =
                SurveyedProcess { kind, id, address, is_discovered, asked, answered, report };
            survey.processes.push(part);
        }
    }
    survey
}

fn parts<'a>(
    survey: &'a mut Survey,
    host: &'a str,
) -> impl Iterator<Item = &'a mut SurveyedProcess> {
    survey.processes.iter_mut().filter(move |it| it.address.starts_with(host))
}

fn reports<'a>(
    survey: &'a mut Survey,
    host: &'a str,
) -> impl Iterator<Item = &'a mut ProcessReport> {
    parts(survey, host).flat_map(|part| &mut part.report)
}

/// What placement says when it has not heard of the server for some seconds.
fn isolate(survey: &mut Survey, host: &str) {
    let (_, member_id, node_id) = SERVERS.into_iter().find(|it| it.0 == host).unwrap();
    let facts = survey.facts();
    facts.status.nodes[node_id as usize - 1].state = "suspect".into();
    member_id.inspect(|id| facts.status.placement[*id as usize - 1].role = "down".into());
    if node_id != 4 {
        facts.status.under_replicated = 1;
        facts.ranges[0].lagging_node_ids.push(node_id);
        for reason in [format!("node {node_id} is silent"), "range 7 needs 3 replicas".into()] {
            facts.status.pending.push(PendingWork { reason });
        }
    }
}

fn kill(survey: &mut Survey, host: &str) {
    isolate(survey, host);
    parts(survey, host).for_each(|part| part.report = Err("refused".into()));
}

fn ids(survey: &Survey) -> Vec<(&str, Option<u64>, u64)> {
    let servers = survey.servers();
    assert!(servers.iter().all(|server| server.is_combined));
    let ids = servers
        .iter()
        .map(|it| (&it.address()[..1], it.member().map(|it| it.id), it.node().unwrap().id));
    ids.collect()
}

#[test]
fn a_server_that_is_down_is_one_server_and_one_finding() {
    assert_eq!(ids(&four_servers()), SERVERS);
    assert!(four_servers().rules().is_empty());
    for (host, ..) in SERVERS {
        let mut survey = four_servers();
        kill(&mut survey, host);
        assert_eq!(ids(&survey), SERVERS);
        let [found] = &diagnose(&survey)[..] else { panic!("{:#?}", diagnose(&survey)) };
        assert!(found.problem.starts_with(&format!("the server at {host}:7001 does not respond:")));
        assert!(found.remedy.contains(&format!("`admin servers remove {host}:7001 --lost`")));
    }
}

#[test]
fn a_server_that_is_down_hides_no_other_problem() {
    let mut survey = four_servers();
    kill(&mut survey, "c");
    let mut other = survey.facts().ranges[0].clone();
    (other.range_id, other.replicas) = (8, vec![replica(1, "voter")]);
    survey.facts().ranges.push(other);
    survey.facts().status.under_replicated = 2;
    survey.facts().status.pending.push(PendingWork { reason: "range 8 needs 3 replicas".into() });
    assert_eq!(survey.rules(), ["under_replicated", "blocked_change", "no_response"]);
}

#[test]
fn a_replacement_at_the_address_of_a_lost_server_is_another_server() {
    let mut survey = four_servers();
    kill(&mut survey, "c");
    parts(&mut survey, "d").for_each(|part| part.address = part.address.replace('d', "c"));
    assert_eq!(ids(&survey)[2..], [("c", Some(3), 2), ("c", None, 4)]);
}

#[test]
fn an_endpoint_that_belongs_to_no_server_is_reported_but_not_counted() {
    let mut survey = four_servers();
    survey.processes.retain(|it| (it.kind, it.id) != (ServerKind::Node, 4));
    parts(&mut survey, "d").for_each(|part| part.report = Err("refused".into()));
    assert_eq!((survey.servers().len(), survey.rules()), (3, vec!["no_response"]));
}

#[test]
fn a_problem_of_a_process_is_reported_once_for_all_its_parts() {
    let mut survey = four_servers();
    for report in reports(&mut survey, "b") {
        report.gauges.insert("rangedb_process_disk_state".into(), 1.0);
        report.gauges.insert("rangedb_certificate_expires_seconds".into(), 0.0);
        (report.not_ready, report.last_error) = (Some("starting".into()), Some("failed".into()));
    }
    assert_eq!(survey.rules(), ["certificate", "not_ready", "disk_low", "logged_error"]);
    assert!(diagnose(&survey).iter().all(|it| it.problem.contains("the server at b:7001")));
}

#[test]
fn a_server_that_is_cut_off_is_one_finding() {
    let mut survey = four_servers();
    isolate(&mut survey, "c");
    reports(&mut survey, "c").for_each(|report| report.not_ready = Some("no leader".into()));
    survey.cut_off.push(CutOff { gateway: "c:8081".into(), target: "placement's leader".into() });
    assert_eq!(survey.rules(), ["cut_off"]);
}

/// Regression: the servers that could not call a closed port were reported as cut off.
#[test]
fn a_broken_link_is_reported_with_its_direction() {
    let mut survey = four_servers();
    let link =
        |(from, to): (&str, &str)| BrokenLink { from_address: from.into(), to_address: to.into() };
    let closed = [("b:7001", "a:7001"), ("b:8081", "a:7001"), ("c:8081", "a:7001")];
    survey.facts().status.broken_links = closed.map(link).into();
    survey.facts().status.placement[0].role = "down".into();
    survey.cut_off.push(CutOff { gateway: "b:8081".into(), target: "node 3 at a:7001".into() });
    assert_eq!(survey.rules(), ["broken_link"]);
    assert_eq!(
        diagnose(&survey)[0].problem,
        "the server at a:7001 runs, but cannot be called by the server at b:7001, the server at c:7001; calls in the \
         other direction work"
    );
    survey.facts().status.broken_links.push(link(("a:7001", "b:7001")));
    let problem = &diagnose(&survey)[0].problem;
    assert!(problem.lines().count() == 2 && !problem.contains("direction"), "{problem}");
}

/// Regression: doctor advised opening a port that was open.
#[test]
fn a_slow_link_is_not_reported_as_a_closed_one() {
    let mut survey = four_servers();
    let link = |from: &str| BrokenLink { from_address: from.into(), to_address: "a:7001".into() };
    let unmeasured = BrokenLink { to_address: "c:7001".into(), ..link("b:9000") };
    survey.facts().status.broken_links = vec![link("b:8081"), unmeasured];
    for (ms, rule) in [(400, "broken_link"), (1_200, "slow_link")] {
        reports(&mut survey, "a")
            .for_each(|report| report.round_trips_ms = [(1, ms), (2, 1)].into());
        assert_eq!(survey.rules(), [rule]);
    }
    assert_eq!(
        diagnose(&survey)[0].problem,
        "the server at a:7001 and the server at b:7001 reach each other, but a round trip takes 1200 ms"
    );
    survey.facts().status.broken_links.push(link("c:8081"));
    assert_eq!(survey.rules(), ["slow_link", "broken_link"]);
}

#[test]
fn a_recovery_is_advised_only_after_a_start_of_every_server_that_it_gives_up() {
    let mut survey = four_servers();
    for host in ["a", "b", "d"] {
        kill(&mut survey, host);
    }
    survey.cluster = Err("no leader".into());
    let remedy = &diagnose(&survey)[0].remedy;
    assert!(remedy.starts_with("start the servers at a:7001, b:7001, d:7001 with"), "{remedy}");
    assert!(remedy.contains("--lost a:7001,b:7001,d:7001`"), "{remedy}");
}

#[test]
fn silent_servers_on_one_host_get_their_gateways_in_the_order_of_their_ports() {
    let mut survey = four_servers();
    kill(&mut survey, "a");
    kill(&mut survey, "b");
    parts(&mut survey, "b")
        .for_each(|it| it.address = it.address.replace('b', "a").replace('1', "2"));
    let servers = survey.servers();
    let gateways = [0, 1].map(|at| servers[at].gateway().unwrap().address.as_str());
    assert_eq!(gateways, ["a:8081", "a:8082"]);
}

#[test]
fn no_removal_is_advised_for_a_server_that_a_majority_needs() {
    let mut survey = four_servers();
    survey.facts().ranges[0].replicas = vec![replica(4, "voter")];
    kill(&mut survey, "d");
    assert_eq!(survey.rules(), ["range_no_majority", "no_response"]);
    assert!(diagnose(&survey).iter().all(|it| !it.remedy.contains("remove")));

    let mut survey = four_servers();
    ["b", "c"].into_iter().for_each(|host| kill(&mut survey, host));
    survey.cluster = Err("timed out".into());
    assert_eq!(survey.rules(), ["placement_no_majority", "no_response", "no_response"]);
    let found = diagnose(&survey);
    assert!(
        found[0].remedy.contains("`admin recover server --data-dir FOLDER --lost b:7001,c:7001`")
    );
    for finding in found {
        assert!(finding.problem.contains("the gateways at a:8081, d:8081"), "{finding:?}");
        assert!(!finding.remedy.contains("remove"), "{finding:?}");
    }
}

#[test]
fn the_remedies_for_servers_keep_their_members() {
    let mut survey = four_servers();
    survey.facts().status.nodes[0].state = "drained".into();
    assert!(diagnose(&survey)[0].remedy.starts_with("run `admin servers remove b:7001`"));

    let mut survey = four_servers();
    survey.processes.retain(|it| it.kind != ServerKind::Placement || it.id == 1);
    survey.facts().status.placement.truncate(1);
    survey.facts().status.placement[0].address = "127.0.0.1:7001".into();
    assert!(diagnose(&survey)[0].remedy.starts_with("`admin placement grow 3 "));
}

#[test]
fn no_release_is_advised_for_the_holds_of_recoveries_backups_and_replication() {
    let purposes = [
        "rewind after a recovery",
        "recovery of placement",
        "job 4 (log)",
        "export east",
        "link west",
        "report",
    ];
    for purpose in purposes {
        let mut survey = healthy();
        survey.facts().holds.push(VersionHold { purpose: purpose.into(), ..Default::default() });
        let found = &diagnose(&survey)[0];
        assert_eq!(found.remedy.contains("release"), purpose == "report", "{found:?}");
        assert_eq!(found.problem.contains("hours"), !purpose.contains("recovery"), "{found:?}");
    }
}

#[test]
fn a_rolling_restart_takes_each_server_once_and_checks_all_its_parts() {
    let mut survey = four_servers();
    let goal = RollingGoal::StartedSince(survey.taken - Duration::from_secs(10));
    let mut order = Vec::new();
    while let RollingAction::Restart { address, remaining, .. } =
        next_step(&survey, &goal).unwrap().action
    {
        reports(&mut survey, &address[..1]).for_each(|report| report.uptime_ms = 1000);
        order.push(format!("{} {remaining}", &address[..1]));
    }
    assert_eq!(order, ["b 4", "c 3", "a 2", "d 1"]);

    // Its own state does not keep a server from being stopped.
    reports(&mut survey, "b").for_each(|report| report.not_ready = Some("starting".into()));
    let names = ["server/b:7001", "placement/2", "node/1", "gateway/b:8081"];
    assert_eq!(names.map(|name| survey.blockers(name)), [""; 4]);
    survey.facts().ranges[0].lagging_node_ids.push(3);
    assert!(names.iter().all(|name| survey.blockers(name).contains("no majority of replicas")));
}
