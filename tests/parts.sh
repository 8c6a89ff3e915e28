# The parts of the tests; sourced by tests/run.sh. To add a command to a part, add a line `run COMMAND…`.
#
# A command may begin with variables, and may use the functions of tests/support/commands.sh. It exits with 77 if it
# cannot run on this machine. `prepare` names what a part does once, before any of its commands.
# shellcheck shell=bash
# shellcheck disable=SC2034,SC2154 # tests/run.sh reads these variables, and tests/support/commands.sh defines the others.

# The Rust tests that tests/support/tiers/slow.txt keeps out of `make test` are the first command of the part whose filter
# matches them. Those that none matches belong to `faults`.
declare -A slow_tests_of=(
    [sim]='package(/^rangedb-(sim|multiraft|planner|checkers)$/)'
    [load]='test(/^(elastic|bulk_work|gigabytes|overload|memory)::/)'
    [data]='test(/^(transactions|watch|live_data|rest_live_data|long_count|query_execution|indexes)::/) | package(rangedb-mvcc)'
    [backups]='test(/^(backup|import_export|ingestion)::/) | package(rangedb-backup)'
    [clients]='test(/^cli_scripts::/)'
    [etcd]='test(/^etcd::/)'
    [security]='test(/^(security|encryption|hostile)::/)'
    [upgrade]='test(/^(released|upgrade|diagnosis::rolling)::/)'
)

part_short() { # what `make test` runs: at least one test of each feature
    prepare build_tests dev
    prepare note_missing_stores
    # Only one script runs beside nextest: with more, the servers of the tests would wait too long for a processor.
    side_by_side=2
    run short_tests
    # These judge no timing, and run while the seeds and unit tests keep the processors busy.
    run tests/sim/models/run.sh short
    run tests/interface/programs/run.sh "$programs" today
    run with_history tests/interface/programs/run.sh "$programs" released
    run reference
    run tests/ecosystem/kubernetes/run.sh test_values
    run tests/cluster/queries/run.sh short "$programs"
    # These follow by their length, so that no long one is left for the end.
    run CARGO_TARGET_DIR="$target_dir" tests/ecosystem/python/run.sh debug
    run tests/ecosystem/etcd/run.sh test_users "$programs" Borders Leases Logins
    run tests/ecosystem/etcd/run.sh test_closed_stores "$programs" Removal
    run tests/ecosystem/typescript/run.sh "$programs"
    run tests/ecosystem/go/run.sh "$programs"
    run tests/ecosystem/etcd/run.sh test_port "$programs"
    run tests/ecosystem/etcd/run.sh test_certificates "$programs"
    run tests/cluster/replication/run.sh "$programs" test_smoke
    run tests/ecosystem/etcd/run.sh test_snapshots "$programs"
    run tests/ecosystem/etcd/run.sh compare "$programs" --calls 400 --seeds 2 --seed "${RANGEDB_TEST_SEED:-1}"
}

part_sim() { # the simulation: fresh seeds, scenarios, planted bugs and single layers
    local jobs minutes=$(((${RANGEDB_TEST_SECONDS:-1200} + 59) / 60)) seeds=${RANGEDB_SIM_SEEDS:-1000} value
    jobs=--jobs=$(nproc)
    run simulate batch "$jobs" --minutes "$minutes"
    run simulate batch "$jobs" --minutes "$minutes" --lasting
    run simulate links "$jobs" --barrier drop,reject,silent
    run simulate run 1 --scenario rest
    run simulate run 1 --scenario heartbeat --log-minutes 70
    run simulate run 1 --scenario packing
    run simulate batch "$jobs" --seeds 200 --scenario founders
    run simulate batch "$jobs" --seeds 20 --scenario restarts
    for value in slow-disks hung-disk; do
        run simulate batch "$jobs" --seeds 4 --scenario "$value"
        run simulate batch "$jobs" --seeds 4 --scenario "$value" --separate
    done
    run simulate batch "$jobs" --seeds 4 --scenario distance
    run simulate run 1 --scenario distance --leases
    run simulate run 1 --scenario distance --rtt-ms 400 --rows "write 2,etcd: lock"
    run simulate batch "$jobs" --seeds 4 --scenario far --rtt-ms 400 --leases
    for value in 0 40 200 300 400 2,400,400 400,2,2 10,300,400 80,150,220; do
        run simulate batch "$jobs" --seeds 4 --scenario far --rtt-ms "$value"
    done
    for value in 150:1000 440:500 440:2000 900:2000 1500:5000; do
        run simulate run 1 --scenario elections --sync-ms "${value%:*}" --stall-ms "${value#*:}"
    done
    for value in --contended-gateways=3 --one-range --transact; do
        run simulate run 1 --scenario contention "$value"
    done
    run simulate run 1 --scenario contention --contenders=256 --contended-gateways=3 --transact
    run simulate batch "$jobs" --seeds 4 --scenario fairness
    run simulate planted "$jobs" --control
    run simulate batch "$jobs" --seeds 20 --twice
    run RANGEDB_SIM_SEEDS="$seeds" RANGEDB_SIM_RANGES=100000 \
        cargo test --locked --release -p rangedb-planner --test planner simulation:: -- --nocapture
    run RANGEDB_SIM_SEEDS="$seeds" cargo test --locked --release -p rangedb-replica -p rangedb-multiraft --lib sim::
}

part_model() { # the models of the protocols, with wide bounds
    run after_setup model tests/sim/models/run.sh long
    run RANGEDB_TEST_ROUNDS="${RANGEDB_TEST_ROUNDS:-1}" \
        cargo test --locked --profile checked -p rangedb-gateway-core --lib transaction::model
}

part_faults() { # kills, power cuts, damaged and slow disks, bad links, other engines, and the alerts that report them
    local kills='(binary(faults) & test(/^(kills|power)::/))' writes
    writes="$kills | (binary(cluster) & test(/^transactions::/) & not test(/^transactions::performance::/))"
    writes+=' | test(an_import_survives_a_power_cut_of_one_node)'
    prepare build_tests dev
    run RANGEDB_TEST_ROUNDS="${RANGEDB_TEST_ROUNDS:-20}" \
        alone "$kills | (binary(faults) & test(a_copied_folder_of)) | (binary(interface) & test(/^released::.*killed/))"
    run RANGEDB_TEST_ROUNDS=40 alone 'test(a_survivor_stalls_in_the_election)'
    run RANGEDB_TEST_ROUNDS=8 alone 'test(after_a_power_cut_of_all_nodes_the_cluster_recovers)'
    run RANGEDB_TEST_ROUNDS=2 alone 'binary(faults) & test(/^ingestion::/)'
    run RANGEDB_TEST_ENGINE=btree nextest -E "$writes | test(disks_without_a_free_byte)"
    run RANGEDB_TEST_ENGINE=memory nextest -E "$writes"
    run RANGEDB_TEST_ENGINE=btree RANGEDB_TEST_ENCRYPTED=1 nextest -E 'binary(faults) & test(/^(kills|power|ingestion)::/)'
    run RANGEDB_TEST_ENCRYPTED=1 \
        nextest -E "$writes | (binary(faults) & test(/^(damage|damage_spans|disk_states|full_disk|ingestion)::/))"
    run tests/ecosystem/distance/run.sh narrow "$programs"
    run tests/ecosystem/names/run.sh "$programs"
}

part_load() { # overload, splits and moves, gigabytes of data, and 100,000 ranges
    prepare build_tests dev
    run RANGEDB_TEST_SECONDS=60 alone 'test(twice_the_possible_load)'
    run RANGEDB_TEST_ROUNDS=10 alone 'test(/^large_answers::/)'
    run tests/ecosystem/floods/run.sh "$programs"
    run RANGEDB_TEST_ROUNDS="${RANGEDB_TEST_ROUNDS:-4096}" alone 'test(/^gigabytes::/)'
    run RANGEDB_TEST_ROUNDS="${RANGEDB_TEST_ROUNDS:-410}" RANGEDB_TEST_ENGINE=btree alone 'test(/^gigabytes::/)'
    run RANGEDB_TEST_ROUNDS="${RANGEDB_TEST_ROUNDS:-410}" RANGEDB_TEST_ENGINE=memory alone 'test(/^gigabytes::/)'
    run RANGEDB_BENCH_PARTS=many-ranges deploy/bench.sh
    run after_build release tests/ecosystem/etcd/run.sh large_store "$binaries"
}

part_data() { # transactions, watches, expiry, caches, queries and indexes
    local indexes='test(an_equality_examines_only_its_rows) | test(overwrites_leave_an_index_bounded_and_drop)'
    prepare build_tests dev
    run RANGEDB_TEST_ROUNDS=1000000 alone 'test(a_transaction_deletes_many_keys_with_the_work_of_ten)'
    run RANGEDB_TEST_ROUNDS=100000 alone 'test(the_last_trims_of_a_queue_cost)'
    run RANGEDB_TEST_ROUNDS=5000 alone 'test(many_watches)'
    run RANGEDB_TEST_ROUNDS=1000 alone 'test(a_watch_of_idle_ranges)'
    run RANGEDB_TEST_SECONDS=60 alone 'test(a_cache_stays_within)'
    run tests/cluster/queries/run.sh long "$programs"
    run RANGEDB_TEST_ROUNDS=1000000 alone 'test(an_equality_examines_only_its_rows)'
    run RANGEDB_TEST_ENGINE=btree alone "$indexes"
    run RANGEDB_TEST_ENGINE=memory alone "$indexes"
}

part_backups() { # backups, imports and exports, and replication to another cluster
    prepare build_tests dev
    prepare note_missing_stores
    run RANGEDB_TEST_ROUNDS=1024 RANGEDB_TEST_SECONDS=120 alone 'test(every_moment_under_faults)'
    run RANGEDB_TEST_ROUNDS=100000 alone 'test(ten_times_the_backlog_costs_each_reader)'
    run tests/cluster/replication/run.sh "$programs"
}

part_clients() { # the clients, REST and the console: in a browser, behind nginx, and while servers fail
    local python=(tests/ecosystem/python/run.sh debug)
    prepare build_tests dev
    run tests/ecosystem/openapi/run.sh "$programs"
    run tests/ecosystem/typescript/run.sh "$programs" cluster.long.mjs
    run after_setup browser tests/ecosystem/typescript/run.sh "$programs" browser.long.mjs
    run after_setup browser tests/ecosystem/console/run.sh "$programs"
    run CARGO_TARGET_DIR="$target_dir" after_setup nginx "${python[@]}" -o python_files=long_nginx.py
    run CARGO_TARGET_DIR="$target_dir" after_setup go "${python[@]}" -o python_files=long_go.py
}

part_etcd() { # the etcd API: beside etcd, with its client libraries, and under Patroni and kube-apiserver
    local script
    prepare build_tests dev
    for script in compare test_transactions test_maintenance test_stores test_users test_closed_stores test_kept_logins \
        test_watches test_connections patroni_failover clients kubernetes; do
        run tests/ecosystem/etcd/run.sh "$script" "$programs"
    done
}

part_security() { # attackers, credentials, encryption at rest, and fuzzing of each parser
    prepare build_tests dev
    run tests/ecosystem/credentials/run.sh "$programs"
    run tests/ecosystem/distance/run.sh logins "$programs"
    run tests/faults/fuzz/run.sh
}

part_upgrade() { # the servers, clients and manual of the previous release, and the data of all releases
    prepare build_tests dev
    run with_history with_previous_release nextest -E "$previous_release_tests"
    run with_history with_previous_release tests/cluster/queries/run.sh previous "$programs"
    run with_history with_previous_release tests/ecosystem/etcd/run.sh test_users "$programs" -k previous_release
    # In three rounds, each node of a cluster is the missing one.
    run RANGEDB_TEST_ROUNDS=3 nextest --profile long -E 'test(/^released::opening::/)'
    run with_history with_previous_release tests/interface/programs/run.sh "$programs" clients
    run with_history with_released_manual nextest -E 'test(/^diagnosis::documented::/) | test(the_manual_brings_the_survivor)'
    run with_history with_released_manual tests/cluster/replication/run.sh "$programs" test_smoke
    run with_history tests/interface/programs/run.sh "$programs" planted
}

part_packages() { # packages, images, Compose, systemd, and other ways to build
    run with_packages package tests/ecosystem/packages/run.sh packages
    run with_packages release tests/ecosystem/containers/run.sh test_release "$binaries"
    run tests/ecosystem/packages/run.sh install
    run after_build dev tests/ecosystem/containers/run.sh test_docker "$programs"
    run deploy/compose/test.sh
    run deploy/systemd/test.sh
    # This comes last, because it replaces the program in $programs.
    run tests/ecosystem/packages/without-rocksdb.sh
}

part_kubernetes() { # the chart and the operator on three real kubelets
    run check_operator
    run RANGEDB_TEST_ROUNDS=500 operator_cargo test --profile operator --quiet
    run after_build dev tests/ecosystem/kubernetes/run.sh test_small_form "$programs"
    run after_build dev with_previous_release tests/ecosystem/kubernetes/run.sh test_chart "$programs"
    run after_build dev with_previous_release with_operator tests/ecosystem/kubernetes/run.sh test_operator "$programs"
}

part_speed() { # the bounds on speed, for a quiet machine; `make bench` runs this
    local optimised
    optimised=$(realpath -m "$target_dir/speed")
    prepare build_tests speed
    prepare export RANGEDB_TEST_SPEED=1
    run speed_tests
    run tests/ecosystem/etcd/run.sh test_maintenance "$optimised" -k test_check
    run CARGO_TARGET_DIR="$target_dir" tests/ecosystem/python/run.sh speed -rP -k 'test_timeouts or test_sixteen_workers'
    run tests/ecosystem/typescript/run.sh "$optimised" mistakes.test.mjs
}
