//! Fixed seeds. They run without optimisation, so they are few, and `tests/support/tiers/slow.txt` keeps the slow
//! ones out of `make test`. `make sim` runs many.

#![cfg(target_os = "linux")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const PRODUCT: [&str; 6] = ["cli", "client/rust", "common", "gateway", "placement", "storage-node"];

/// What the program prints. If it fails, the test shows all of that.
fn output_of(program: &str, arguments: &str) -> String {
    let output = Command::new(program).args(arguments.split(' ')).current_dir(REPOSITORY).output();
    let output = output.expect("the program starts");
    let [printed, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(output.status.success(), "{program} {arguments}\n{printed}{errors}");
    printed.into_owned()
}

fn simulate(arguments: &str) -> String {
    output_of(env!("CARGO_BIN_EXE_rangedb-sim"), arguments)
}

fn trace_of(run: &str) -> String {
    let output = simulate(&format!("run {run}"));
    let trace = output.lines().find_map(|line| line.strip_prefix("trace "));
    trace.expect("a run that passes prints its trace").to_owned()
}

/// The workloads of the seeds from 1 on. They are given, so that a change of the plans cannot drop a kind.
const WORKLOADS: [&str; 5] = [
    "keys,pipelines,expiry",
    "transactions,indexes",
    "watches,backups",
    "increments,links",
    "locks,etcd,overload",
];

fn short_run(seed: usize) -> String {
    format!("{seed} --work={} --nodes=3 --seconds=10 --load=6", WORKLOADS[seed - 1])
}

#[test]
fn keys_and_expiry_pass_twice_with_the_same_trace() {
    let run = short_run(1);
    assert_eq!(trace_of(&run), trace_of(&run), "compare two of `run {run} --print-trace`");
}

#[test]
fn transactions_and_indexes_pass() {
    trace_of(&short_run(2));
}

#[test]
fn transactions_and_indexes_pass_with_the_same_trace_if_logs_are_printed() {
    let run = short_run(2);
    let logged = format!("{run} --log=rangedb=debug");
    assert_eq!(trace_of(&run), trace_of(&logged), "compare `run {logged} --print-trace`");
}

#[test]
fn watches_and_backups_pass_with_faults_that_last() {
    trace_of(&format!("{} --lasting", short_run(3)));
}

#[test]
fn increments_and_links_pass() {
    trace_of(&short_run(4));
}

#[test]
fn locks_and_etcd_pass() {
    trace_of(&short_run(5));
}

#[test]
fn the_seeds_have_every_workload() {
    let help = simulate("run -h");
    let (_, from_flag) = help.split_once("--work").unwrap();
    let kinds = between(from_flag, "[possible values: ", "]").next().unwrap();
    let tested: BTreeSet<_> = WORKLOADS.iter().flat_map(|list| list.split(',')).collect();
    assert_eq!(tested, kinds.split(',').map(str::trim).collect());
}

#[test]
fn large_values_on_narrow_links_change_no_leader_and_hold_up_no_small_call() {
    simulate("run 1 --scenario=narrow");
}

#[test]
fn writes_have_the_round_trips_of_the_manual() {
    let manual =
        fs::read_to_string(format!("{REPOSITORY}/docs/internals/life-of-a-write.md")).unwrap();
    let output = simulate("run 1 --scenario=round-trips");
    let rows: Vec<_> = output.lines().filter(|line| line.starts_with("| ")).collect();
    assert_eq!(rows.len(), 7, "{output}");
    for row in rows {
        let (write_and_count, _duration) = row.rsplit_once(" | ").unwrap();
        assert!(manual.contains(&format!("\n{write_and_count} |")), "{output}");
    }
}

#[test]
fn distant_writers_of_one_key_reach_half_of_the_rate_of_etcd_with_a_revision_for_each_put() {
    trace_of("1 --scenario=hot-etcd-key");
}

#[test]
fn under_load_a_batch_over_three_ranges_costs_at_most_four_proposals() {
    trace_of("1 --scenario=proposals");
}

#[test]
fn calls_near_the_leaders_and_far_from_them_take_few_round_trips() {
    trace_of("1 --scenario=distance --no-apart --leases");
}

/// The long tests run all rows.
#[test]
fn a_majority_confirms_each_read_and_timestamp_in_one_round_trip() {
    trace_of("1 --scenario=distance --no-apart --rows=get,put,scan,transfer");
}

/// The long tests run more distances.
#[test]
fn every_call_succeeds_over_long_links_also_without_one_server() {
    trace_of("1 --scenario=far --rtt-ms=400");
}

/// The long tests also run 256 clients.
#[test]
fn hot_keys_cost_few_lost_attempts_and_starve_nobody() {
    trace_of("1 --scenario=contention");
}

/// The long tests run all kinds of rivals.
#[test]
fn no_kind_of_write_is_overtaken_by_locks_until_its_deadline() {
    trace_of("1 --scenario=fairness --only-locks");
}

#[test]
fn contended_transactions_make_progress_over_the_longest_links() {
    trace_of("1 --scenario=far-contention");
}

#[test]
fn a_write_from_the_preferred_region_crosses_regions_once_also_after_an_outage() {
    trace_of("1 --scenario=regions");
}

#[test]
fn a_delay_of_all_writes_causes_refusals_and_distance_alone_does_not() {
    trace_of("1 --scenario=overload");
}

#[test]
fn forwarded_calls_are_applied_once_with_the_permissions_of_their_callers() {
    trace_of("1 --scenario=forwarding");
}

#[test]
fn times_to_live_and_ages_hold_when_the_leader_of_placement_stops_or_crashes() {
    trace_of("1 --scenario=time");
}

#[test]
fn starved_leaders_hand_over_unless_all_machines_are_starved() {
    trace_of("1 --scenario=starved-leaders");
}

#[test]
fn idle_ranges_cost_no_messages_and_no_visits() {
    trace_of("1 --scenario=idle");
}

/// The long tests rest for five minutes.
#[test]
fn idle_servers_make_few_syncs_keep_time_and_detect_hung_disks_and_copies() {
    trace_of("1 --scenario=rest --idle-seconds=10");
}

#[test]
fn a_gateway_that_has_lost_its_job_completes_no_discarded_backup() {
    trace_of("1 --scenario=backup-takeover");
}

#[test]
fn idle_followers_answer_stale_reads_also_without_a_leader() {
    trace_of("1 --scenario=stale-reads");
}

#[test]
fn nodes_support_each_other_only_while_they_share_a_range() {
    trace_of("1 --scenario=former-neighbours");
}

#[test]
fn gets_and_watches_over_long_links_miss_no_write() {
    trace_of("1 --scenario=distant-reads");
}

#[test]
fn a_leader_that_has_yet_to_apply_a_split_answers_nothing_stale() {
    trace_of("1 --scenario=late-split");
}

#[test]
fn a_consumer_that_was_away_for_23_hours_gets_every_change_of_a_history() {
    trace_of("1 --scenario=history");
}

#[test]
fn a_large_range_reaches_an_outdated_and_a_new_node_in_pieces_that_merge_again() {
    trace_of("1 --scenario=pieces");
}

#[test]
fn keys_and_transactions_pass_while_pieces_move() {
    let run = "1 --work=keys,transactions --pieces --nodes=4 --replicas=3 --seconds=10 --load=6";
    let output = simulate(&format!("run {run} --counters"));
    let cuts = output.lines().find_map(|line| line.strip_suffix(" range: cut into pieces"));
    assert!(cuts.is_some_and(|count| count.trim() != "0"), "{output}");
}

#[test]
fn reads_return_all_of_an_unresolved_batch_and_none_of_it_below_its_version() {
    trace_of("1 --scenario=unresolved");
}

#[test]
fn a_batch_stays_whole_if_the_answers_to_its_prewrites_are_lost() {
    trace_of("1 --scenario=lost-answers");
}

#[test]
fn locks_are_awaited_in_order_and_commit_one_set_of_writes() {
    trace_of("1 --scenario=pessimistic");
}

#[test]
fn callers_that_lose_and_mix_tokens_never_commit_half_a_transaction() {
    trace_of("1 --scenario=mixed-tokens");
}

#[test]
fn locks_leases_and_reservations_last_as_long_as_promised() {
    trace_of("1 --scenario=holders");
}

#[test]
fn waiters_for_a_lock_cost_few_calls_and_overtake_dead_ones() {
    trace_of("1 --scenario=lock-waiters");
}

#[test]
fn clients_choose_near_gateways_and_work_through_distant_ones() {
    trace_of("1 --scenario=distant-clients");
}

#[test]
fn clients_call_the_gateway_beside_the_leader() {
    trace_of("1 --scenario=hop");
}

#[test]
fn a_server_has_one_stream_of_timestamps_and_a_busy_oracle_saves_rounds() {
    trace_of("1 --scenario=busy-oracle");
}

/// The long tests run all combinations of broken links.
#[test]
fn writes_go_on_while_the_link_between_the_leaders_of_placement_and_of_a_range_is_cut() {
    simulate("links 5 --barrier=silent");
}

#[test]
fn doctor_tells_a_hot_key_from_a_lack_of_servers() {
    trace_of("1 --scenario=saturation");
}

#[test]
fn gets_are_led_by_all_servers_while_they_last() {
    trace_of("1 --scenario=spreading");
}

#[test]
fn placements_leader_gives_way_to_callers_that_have_never_reached_it() {
    trace_of("1 --scenario=start-behind-closed-port");
}

#[test]
fn a_distant_oracle_has_a_lease_that_its_successor_waits_out() {
    trace_of("1 --scenario=oracle-lease");
}

#[test]
fn a_leader_whose_clocks_have_missed_a_pause_answers_nothing_stale() {
    trace_of("1 --scenario=stopped-clocks");
}

/// The long tests run more seeds, and the scenario `restarts`.
#[test]
fn founders_with_one_command_line_form_one_cluster_and_never_a_second() {
    trace_of("1 --scenario=founders");
}

/// The long tests sweep more moments, and other lengths.
#[test]
fn placement_elects_a_leader_whenever_a_survivor_stalls() {
    trace_of("1 --scenario=elections --step-ms=1000");
}

#[test]
fn writes_count_once_behind_a_proxy_that_repeats_them_also_from_shared_requests() {
    let work = "--work=keys,increments,transactions --faults=crash,stalled-election";
    let output = simulate(&format!(
        "run 1 {work} --proxy --nodes=3 --members=3 --seconds=6 --load=3 --counters"
    ));
    let shared = ["a get", "a put", "an increment", "a first read", "a commit"];
    let shared = shared.map(|operation| format!("a shared request had {operation}"));
    for mark in shared.iter().map(String::as_str).chain(["a copy got the result of its write"]) {
        let count = output.lines().find_map(|it| it.strip_suffix(mark)?.strip_suffix(" proxy: "));
        assert!(count.is_some_and(|count| count.trim() != "0"), "{mark}\n{output}");
    }
}

/// The first seed finds this one. `make sim` looks for all of them.
#[test]
fn a_planted_bug_is_found_by_its_checker() {
    let output = simulate("planted --minutes=5 copy-is-applied-again");
    assert_eq!(output.matches("repeat with: make sim SEED=").count(), 1, "{output}");
}

#[test]
fn every_planted_bug_is_described() {
    let (sources, list) = (product_sources(), simulate("planted --list"));
    let planted: BTreeSet<_> = between(&sources, "planted!(\"", "\"").map(str::to_owned).collect();
    let described = list.lines().map(|line| line.split_once(':').unwrap().0.to_owned());
    assert_eq!(planted, described.collect());
    assert!(planted.len() >= 12, "{planted:?}");
}

#[test]
fn every_fault_point_can_be_turned_on() {
    let (sources, table) = (product_sources(), include_str!("../src/faults/points.rs"));
    let points = between(&sources, "fault_point!(", ")").flat_map(|it| between(it, " \"", "\""));
    assert_eq!(points.collect::<BTreeSet<_>>(), between(table, "    (\"", "\"").collect());
}

/// A long batch could not miss a mark that is not listed.
#[test]
fn every_mark_of_the_workloads_is_listed() {
    let sources = sources_in(&Path::new(REPOSITORY).join("tests/sim/src"));
    let marks: BTreeSet<_> = between(&sources, "journal::reached(\"", "\"").collect();
    let listed: BTreeSet<_> = include_str!("../src/marks.txt").lines().collect();
    assert!(marks.len() >= 20 && marks.is_subset(&listed), "{:?}", &marks - &listed);
}

/// A path whose metric or message was renamed would look as if no seed reached it.
#[test]
fn the_product_has_the_metrics_and_messages_of_the_rare_paths() {
    let (sources, tables) = (product_sources(), include_str!("../src/counters.rs"));
    let signs: Vec<_> = between(tables, "\", \"", "\"").collect();
    assert!(signs.len() >= 30, "{signs:?}");
    for sign in signs {
        let without_label = sign.split_inclusive("_total").next().unwrap();
        assert!(sources.contains(&format!("\"{without_label}")), "`{sign}` is not in the product");
    }
}

fn between<'a>(text: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(start).skip(1).filter_map(move |rest| Some(rest.split_once(end)?.0))
}

fn product_sources() -> String {
    PRODUCT.iter().map(|folder| sources_in(&Path::new(REPOSITORY).join(folder))).collect()
}

fn sources_in(path: &Path) -> String {
    if path.extension().is_some_and(|extension| extension == "rs") {
        return fs::read_to_string(path).expect("sources are readable");
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| sources_in(&entry.path())).collect()
}
