#!/usr/bin/env bash
# Builds and runs one tier, part or step of the tests; docs/internals/testing.md lists them. Further arguments are for
# nextest. Exits with 77 if it, or one of its steps, cannot run on this machine.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
cd "$repository"
part=${1:-}
shift || true
nextest_arguments=("$@")
programs=$(realpath -m "$target_dir/debug")

# The steps of `make test` besides nextest. The first six judge no timing, and run while the seeds and unit tests keep
# the processors busy. The others follow by their length, so that no long one is left for the end.
scripts=(model-short manual released-manual reference helm-values queries-short
    python etcd-logins typescript go-client etcd-port etcd-certificates replication-drill etcd-snapshots etcd-compare)

cargo() { command "${CARGO:-cargo}" "$@"; }

# The filter of nextest for the tests that a file in tests/support/tiers lists.
listed() { grep -vE '^(#|$)' "tests/support/tiers/$1.txt" | sed 's/.*/(&)/' | paste -sd '|'; }

# Always the whole workspace with its tests: another selection has other features, and compiles much again.
build_tests() { # PROFILE
    profile=$1
    [ "${RANGEDB_TEST_BUILT:-}" != "$profile" ] || return 0
    cargo build --workspace --locked --profile "$profile" --bins --examples --tests
    # The steps of this run neither wait for cargo's lock nor replace programs that are in use.
    export RANGEDB_TEST_BUILT=$profile
}

build_previous_release() {
    RANGEDB_PREVIOUS_BIN_DIR=$(deploy/build-commit.sh "$previous_release")
    export RANGEDB_PREVIOUS_BIN_DIR
}

run_tests() { # NEXTEST_ARGUMENT…
    cargo nextest run --workspace --locked --cargo-profile "${profile:-dev}" "$@" "${nextest_arguments[@]}"
}

# One test at a time, with its output, and for up to half an hour.
run_long() { # FILTER
    run_tests --profile long --no-capture -E "($1) & $available"
}

# The integration tests of the crates, which start no programs. Those under tests/, such as the seeds, are left out.
test_targets_of_crates() {
    git ls-files --cached --others --exclude-standard -- '*/tests/*.rs' | grep -vE '^tests/|/src/' |
        sed -nE 's#.*/tests/([^/]+)(/main)?\.rs$#--test=\1#p' | sort -u
}

# A step that cannot run on this machine does not keep the others from running.
run_steps() { # STEP…
    local step code skipped=()
    for step; do
        tests/run.sh "$step" "${nextest_arguments[@]}" || {
            code=$?
            [ "$code" -eq 77 ] || exit "$code"
            skipped+=("$step")
        }
    done
    [ "${#skipped[@]}" -eq 0 ] || { say "SKIPPED in $part: ${skipped[*]}" && exit 77; }
}

# Each step has the ports of its slot. Its output appears when it ends, and only that of nextest at once.
run_two_at_a_time() { # STEP…
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    printf '%s\n' "$@" | xargs --replace=%STEP% --max-procs=2 --process-slot-var=RANGEDB_TEST_SLOT bash -c '
        log=$(mktemp)
        trap "cat \"\$log\"; rm \"\$log\"" EXIT
        if [ "$0" = short ]; then tests/run.sh short "$@"; else tests/run.sh "$0" >"$log" 2>&1; fi
        case $? in
            0) ;;
            77) echo "SKIPPED: $0" >>"$RANGEDB_TEST_SKIPPED" ;;
            *) echo "FAILED: $0" >>"$RANGEDB_TEST_SKIPPED"; exit 1 ;;
        esac' %STEP% "${nextest_arguments[@]}"
    [ ! -s "$RANGEDB_TEST_SKIPPED" ] || exit 77
}

# nextest writes its report below `target`, wherever cargo builds.
list_slowest() { # COUNT
    local report=target/nextest/default/junit.xml
    [ -f "$report" ] || die "no durations are recorded; run 'make test' first"
    sed -nE 's/.*<testcase name="([^"]*)" classname="([^"]*)".* time="([^"]*)".*/\3 s \2 \1/p' "$report" |
        LC_ALL=C sort -rn | sed -n "1,$1p"
}

# The build flags are those of `make sim SEED=N`, so that it repeats a failure with the same program.
simulate() { # ARGUMENT…
    cargo run --locked --profile checked -p rangedb-sim --features planted-bugs -- "$@"
}

fresh_seeds() { # ARGUMENT…
    simulate batch --jobs "$(nproc)" --minutes "$(((${RANGEDB_TEST_SECONDS:-1200} + 59) / 60))" "$@"
}

search_transactions() { # ARGUMENT_OF_CARGO_TEST…
    RANGEDB_TEST_ROUNDS=${RANGEDB_TEST_ROUNDS:-1} cargo test --locked --profile checked -p rangedb-gateway-core --lib "$@"
}

# Not 77, which fails in continuous integration: its clone may be shallow.
skip_without_history() {
    git cat-file -e "$previous_release^{commit}" 2>/dev/null && return
    say "SKIPPED: $part needs the previous release, which this clone lacks; 'git fetch --unshallow' gets them"
    exit 0
}

RANGEDB_TEST_SKIPPED=$(mktemp)
export RANGEDB_TEST_SKIPPED
trap 'sort -u "$RANGEDB_TEST_SKIPPED" >&2; rm -f "$RANGEDB_TEST_SKIPPED"' EXIT

available="not test(/::previous_release::/)"
if ! PATH=$PATH:${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/minio/bin command -v minio >/dev/null; then
    available+=" & not ($(listed s3))"
    case $part in short | remaining | load-backups)
        echo "SKIPPED: BACKUPS WERE NOT TESTED WITH S3. Install minio, or micromamba" >>"$RANGEDB_TEST_SKIPPED" ;;
    esac
fi
if [ ! -x "${XDG_CACHE_HOME:-$HOME/.cache}/rangedb/rclone/bin/rclone" ]; then
    available+=" & not test(a_server_that_ignores_conditions)"
    [ "$part" != short ] || echo "SKIPPED: backups were not tested with rclone. Install micromamba" >>"$RANGEDB_TEST_SKIPPED"
fi

say "=== tests: $part"
case $part in
    sim) run_steps sim-seeds sim-lasting sim-links sim-checks sim-layers ;;
    faults) run_steps rounds engines narrow-links credentials distant-logins ;;
    load) run_steps load-clients load-floods load-cache load-backups load-gigabytes load-engines ;;
    queries) run_steps queries-long indexes ;;
    web) run_steps openapi typescript-long console nginx go ;;
    etcd) run_steps etcd-calls etcd-maintenance etcd-stores etcd-users etcd-closed etcd-kept-logins etcd-watches etcd-connections etcd-patroni etcd-clients ;;
    kubernetes) run_steps operator-unit etcd-kubernetes helm-small helm operator ;;
    upgrade) run_steps upgrade-servers upgrade-archives released-clients released-operations released-planted ;;
    packages) run_steps packages-use release install without-rocksdb ;;
    services) run_steps docker compose systemd ;;
    unit)
        mapfile -t targets < <(test_targets_of_crates)
        run_tests --lib --test tidy "${targets[@]}" -E "not ($(listed remaining))"
        ;;
    short)
        build_tests dev
        run_tests -E "not ($(listed remaining)) & $available"
        cargo test --workspace --locked --doc --quiet
        ;;
    scripts)
        build_tests dev
        run_two_at_a_time "${scripts[@]}"
        ;;
    test)
        build_tests dev
        # Only one script runs beside nextest: with more, the servers of the tests would wait too long for a processor.
        run_two_at_a_time short "${scripts[@]}"
        ;;
    slowest) list_slowest "${1:-30}"; exit ;;
    crate)
        [ -n "${1:-}" ] || die "name a crate, as in 'make crate-test CRATE=mvcc'"
        package=rangedb-${1#rangedb-}
        selection=--package=$package
        # The tests of whole clusters start the programs of other crates.
        [ "$package" != rangedb-tests ] || { build_tests dev; selection=--workspace; }
        cargo nextest run --locked "$selection" -E "package($package) & not ($(listed remaining)) & $available" "${@:2}"
        ;;
    operator-unit)
        operator_cargo clippy --profile operator --all-targets -- -D warnings
        operator_cargo test --profile operator --quiet
        ;;
    reference)
        build_tests dev
        RANGEDB_BIN_DIR=$programs PYTHONPATH=tests/support python3 -B tests/interface/reference/main.py "$@"
        ;;
    python)
        build_tests dev
        CARGO_TARGET_DIR=$target_dir tests/ecosystem/python/run.sh debug
        ;;
    typescript)
        build_tests dev
        tests/ecosystem/typescript/run.sh "$programs"
        ;;
    go-client)
        build_tests dev
        tests/ecosystem/go/run.sh "$programs"
        ;;
    typescript-long)
        deploy/setup.sh browser
        build_tests dev
        tests/ecosystem/typescript/run.sh "$programs" cluster.long.mjs
        tests/ecosystem/typescript/run.sh "$programs" browser.long.mjs
        ;;
    remaining)
        build_tests dev
        # The part `model` runs the model of transactions with an optimised build.
        run_tests -E "($(listed remaining)) & not test(transaction::model) & $available"
        ;;
    indexes)
        build_tests dev
        RANGEDB_TEST_ROUNDS=1000000 run_long 'test(an_equality_examines_only_its_rows)'
        for engine in btree memory; do
            RANGEDB_TEST_ENGINE=$engine run_long 'test(an_equality_examines_only_its_rows) | test(overwrites_leave_an_index_bounded_and_drop)'
        done
        ;;
    rounds)
        build_tests dev
        RANGEDB_TEST_ROUNDS=${RANGEDB_TEST_ROUNDS:-20} run_long '(binary(faults) & test(/^(kills|power)::/))
            | (binary(faults) & test(a_copied_folder_of)) | (binary(interface) & test(/^released::.*killed/))'
        RANGEDB_TEST_ROUNDS=40 run_long 'test(a_survivor_stalls_in_the_election)'
        RANGEDB_TEST_ROUNDS=8 run_long 'test(after_a_power_cut_of_all_nodes_the_cluster_recovers)'
        RANGEDB_TEST_ROUNDS=2 run_long 'binary(faults) & test(/^ingestion::/)'
        ;;
    engines)
        build_tests dev
        suites='(binary(faults) & test(/^(kills|power)::/))
            | (binary(cluster) & test(/^transactions::/) & not test(/^transactions::performance::/))
            | test(an_import_survives_a_power_cut_of_one_node)'
        RANGEDB_TEST_ENGINE=btree run_tests -E "$suites | test(disks_without_a_free_byte)"
        RANGEDB_TEST_ENGINE=memory run_tests -E "$suites"
        RANGEDB_TEST_ENGINE=btree RANGEDB_TEST_ENCRYPTED=1 run_tests -E 'binary(faults) & test(/^(kills|power|ingestion)::/)'
        RANGEDB_TEST_ENCRYPTED=1 run_tests -E "$suites | (binary(faults) & test(/^(damage|damage_spans|disk_states|full_disk|ingestion)::/))"
        ;;
    load-clients)
        build_tests dev
        RANGEDB_TEST_SECONDS=60 run_long 'test(twice_the_possible_load)'
        RANGEDB_TEST_ROUNDS=5000 run_long 'test(many_watches)'
        RANGEDB_TEST_ROUNDS=10 run_long 'test(/^large_answers::/)'
        RANGEDB_TEST_ROUNDS=1000 run_long 'test(a_watch_of_idle_ranges)'
        RANGEDB_TEST_ROUNDS=100000 run_long 'test(the_last_trims_of_a_queue_cost)'
        RANGEDB_TEST_ROUNDS=1000000 run_long 'test(a_transaction_deletes_many_keys_with_the_work_of_ten)'
        ;;
    load-floods)
        build_tests dev
        tests/ecosystem/floods/run.sh "$programs"
        ;;
    load-cache)
        build_tests dev
        RANGEDB_TEST_SECONDS=60 run_long 'test(a_cache_stays_within)'
        ;;
    load-backups)
        build_tests dev
        RANGEDB_TEST_ROUNDS=1024 RANGEDB_TEST_SECONDS=120 run_long 'test(every_moment_under_faults)'
        RANGEDB_TEST_ROUNDS=100000 run_long 'test(ten_times_the_backlog_costs_each_reader)'
        ;;
    load-gigabytes)
        build_tests dev
        RANGEDB_TEST_ROUNDS=${RANGEDB_TEST_ROUNDS:-4096} run_long 'test(/^gigabytes::/)'
        ;;
    load-engines)
        build_tests dev
        for engine in btree memory; do
            RANGEDB_TEST_ENGINE=$engine RANGEDB_TEST_ROUNDS=${RANGEDB_TEST_ROUNDS:-410} run_long 'test(/^gigabytes::/)'
        done
        ;;
    many-ranges) RANGEDB_BENCH_PARTS=many-ranges deploy/bench.sh ;;
    helm-values) tests/ecosystem/kubernetes/run.sh test_values ;;
    helm-small)
        build_tests dev
        tests/ecosystem/kubernetes/run.sh test_small_form "$programs"
        ;;
    helm)
        build_previous_release
        build_tests dev
        tests/ecosystem/kubernetes/run.sh test_chart "$programs"
        ;;
    operator)
        build_previous_release
        build_tests dev
        RANGEDB_TEST_ROUNDS=500 operator_cargo test --profile operator --quiet
        operator_cargo build --profile operator
        RANGEDB_TEST_OPERATOR=$target_dir/operator/rangedb-operator tests/ecosystem/kubernetes/run.sh test_operator "$programs"
        ;;
    queries-short)
        build_tests dev
        tests/cluster/queries/run.sh short "$programs"
        ;;
    queries-long)
        build_tests dev
        tests/cluster/queries/run.sh long "$programs"
        ;;
    etcd-port | etcd-certificates | etcd-maintenance | etcd-snapshots | etcd-stores | etcd-users | etcd-closed | etcd-kept-logins | etcd-watches | etcd-connections | etcd-patroni | etcd-clients | etcd-kubernetes)
        build_tests dev
        tests/ecosystem/etcd/run.sh "${part#etcd-}" "$programs"
        ;;
    credentials)
        build_tests dev
        tests/ecosystem/credentials/run.sh "$programs"
        ;;
    distant-logins)
        build_tests dev
        tests/ecosystem/distance/run.sh logins "$programs"
        ;;
    narrow-links)
        build_tests dev
        tests/ecosystem/distance/run.sh narrow "$programs"
        ;;
    replication-drill)
        build_tests dev
        tests/cluster/replication/run.sh "$programs" test_smoke
        ;;
    replication)
        build_tests dev
        tests/cluster/replication/run.sh "$programs"
        ;;
    etcd-logins)
        build_tests dev
        tests/ecosystem/etcd/run.sh users "$programs" Borders Leases Logins
        tests/ecosystem/etcd/run.sh closed "$programs" Removal
        ;;
    etcd-compare)
        build_tests dev
        tests/ecosystem/etcd/run.sh compare "$programs" --calls 400 --seeds 2 --seed "${RANGEDB_TEST_SEED:-1}"
        ;;
    etcd-calls)
        build_tests dev
        tests/ecosystem/etcd/run.sh compare "$programs"
        tests/ecosystem/etcd/run.sh transactions "$programs"
        ;;
    etcd-large)
        build
        tests/ecosystem/etcd/run.sh large "$binaries"
        ;;
    openapi)
        build_tests dev
        tests/ecosystem/openapi/run.sh "$programs"
        ;;
    console)
        deploy/setup.sh browser
        build_tests dev
        tests/ecosystem/console/run.sh "$programs"
        ;;
    go | nginx)
        deploy/setup.sh "$part"
        build_tests dev
        CARGO_TARGET_DIR=$target_dir tests/ecosystem/python/run.sh debug -o "python_files=long_$part.py"
        ;;
    model-short) tests/sim/models/run.sh short ;;
    model) run_steps model-spin model-transactions ;;
    model-spin)
        deploy/setup.sh model
        tests/sim/models/run.sh long
        ;;
    model-oracle-lease | model-node-support | model-range-lease | model-split-merge | model-rejoining)
        deploy/setup.sh model
        model=${part#model-}
        tests/sim/models/run.sh long "${model//-/_}"
        ;;
    model-transactions) search_transactions transaction::model ;;
    model-transactions-?*)
        words=${part#model-transactions-}
        search=$(sed -nE '/^#\[test\]/{n;s/^fn (\w+).*/\1/p}' gateway/core/src/transaction/model/tests.rs |
            grep -F -- "${words//-/_}") || true
        [ "$(wc -w <<<"$search")" -eq 1 ] || die "'$part' does not name one search; docs/internals/models.md lists them"
        search_transactions "transaction::model::tests::$search" -- --exact --nocapture
        ;;
    chaos-transactions) fresh_seeds --work transactions ;;
    chaos-keys) fresh_seeds --work keys,increments,watches ;;
    blackbox) fresh_seeds --work watches,expiry,backups ;;
    sim-seeds) fresh_seeds ;;
    sim-lasting) fresh_seeds --lasting ;;
    sim-links)
        simulate links --jobs "$(nproc)" --barrier drop,reject,silent
        simulate run 1 --scenario rest
        simulate run 1 --scenario heartbeat --log-minutes 70
        simulate run 1 --scenario packing
        simulate batch --jobs "$(nproc)" --seeds 200 --scenario founders
        simulate batch --jobs "$(nproc)" --seeds 20 --scenario restarts
        for scenario in slow-disks hung-disk; do
            simulate batch --jobs "$(nproc)" --seeds 4 --scenario "$scenario"
            simulate batch --jobs "$(nproc)" --seeds 4 --scenario "$scenario" --separate
        done
        simulate batch --jobs "$(nproc)" --seeds 4 --scenario distance
        simulate run 1 --scenario distance --leases
        simulate run 1 --scenario distance --rtt-ms 400 --rows "write 2,etcd: lock"
        simulate batch --jobs "$(nproc)" --seeds 4 --scenario far --rtt-ms 400 --leases
        for round_trips in 0 40 200 300 400 2,400,400 400,2,2 10,300,400 80,150,220; do
            simulate batch --jobs "$(nproc)" --seeds 4 --scenario far --rtt-ms "$round_trips"
        done
        for stall in 150:1000 440:500 440:2000 900:2000 1500:5000; do
            simulate run 1 --scenario elections --sync-ms "${stall%:*}" --stall-ms "${stall#*:}"
        done
        ;;
    sim-checks)
        for flags in --contended-gateways=3 --one-range --transact; do
            simulate run 1 --scenario=contention "$flags"
        done
        simulate run 1 --scenario=contention --contenders=256 --contended-gateways=3 --transact
        simulate batch --jobs "$(nproc)" --seeds 4 --scenario fairness
        simulate planted --jobs "$(nproc)" --control
        simulate batch --jobs "$(nproc)" --seeds 20 --twice
        ;;
    sim-layers)
        export RANGEDB_SIM_SEEDS=${RANGEDB_SIM_SEEDS:-1000}
        RANGEDB_SIM_RANGES=100000 cargo test --locked --release -p rangedb-planner --test planner simulation:: -- --nocapture
        cargo test --locked --release -p rangedb-replica -p rangedb-multiraft --lib sim::
        ;;
    fuzz) tests/faults/fuzz/run.sh "$@" ;;
    manual)
        build_tests dev
        tests/interface/programs/run.sh "$programs" today
        ;;
    released-manual)
        skip_without_history
        build_tests dev
        tests/interface/programs/run.sh "$programs" released
        ;;
    released-clients)
        skip_without_history
        build_previous_release
        build_tests dev
        tests/interface/programs/run.sh "$programs" clients
        ;;
    released-operations)
        skip_without_history
        build_tests dev
        manual=$(realpath -m "$target_dir/released-manual")
        rm -rf "$manual" && mkdir "$manual"
        tests/interface/programs/run.sh "$programs" extract "$manual"
        export RANGEDB_TEST_MANUAL=$manual
        run_tests -E 'test(/^diagnosis::documented::/) | test(the_manual_brings_the_survivor)'
        tests/cluster/replication/run.sh "$programs" test_smoke
        ;;
    released-planted)
        skip_without_history
        build_tests dev
        tests/interface/programs/run.sh "$programs" planted
        ;;
    upgrade-servers)
        skip_without_history
        build_previous_release
        build_tests dev
        run_tests -E 'test(/::previous_release::/)'
        tests/cluster/queries/run.sh previous "$programs"
        tests/ecosystem/etcd/run.sh users "$programs" -k previous_release
        ;;
    upgrade-archives)
        build_tests dev
        # In three rounds, each node of a cluster is the missing one.
        RANGEDB_TEST_ROUNDS=3 run_tests --profile long -E 'test(/^released::opening::/)'
        ;;
    packages-use)
        deploy/setup.sh package
        deploy/package.sh
        tests/ecosystem/packages/run.sh packages
        ;;
    release)
        make --no-print-directory release
        RANGEDB_TEST_INPUTS=$(realpath "${RANGEDB_DIST_DIR:-dist}") tests/ecosystem/containers/run.sh test_release "$binaries"
        ;;
    without-rocksdb) tests/ecosystem/packages/without-rocksdb.sh ;;
    install) tests/ecosystem/packages/run.sh install ;;
    docker)
        build_tests dev
        tests/ecosystem/containers/run.sh test_docker "$programs"
        ;;
    compose) deploy/compose/test.sh ;;
    systemd) deploy/systemd/test.sh ;;
    speed)
        build_tests speed
        RANGEDB_TEST_SPEED=1 run_long "$(listed speed)"
        RANGEDB_TEST_SPEED=1 tests/ecosystem/etcd/run.sh maintenance "$target_dir/speed" -k test_check
        RANGEDB_TEST_SPEED=1 CARGO_TARGET_DIR=$target_dir tests/ecosystem/python/run.sh speed -rP -k 'test_timeouts or test_sixteen_workers'
        RANGEDB_TEST_SPEED=1 tests/ecosystem/typescript/run.sh "$(realpath "$target_dir/speed")" mistakes.test.mjs
        ;;
    *) die "there is no part '$part'; docs/internals/testing.md lists them" ;;
esac
say "=== tests: $part passed after $((SECONDS / 60)) min $((SECONDS % 60)) s"
