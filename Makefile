# RangeDB: everything a person or a machine does with this repository.
# `make help` lists the targets. CARGO_TARGET_DIR is respected; sccache is used where there is one.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CARGO ?= cargo
DATA_DIR ?= ./data
TARGET_DIR := $(or $(CARGO_TARGET_DIR),$(CARGO_BUILD_TARGET_DIR),target)

# A compiler cache, only where it is installed and nothing else was chosen. Recursive on purpose:
# it is looked for when a recipe starts, thus after `setup` may have installed it.
ifeq ($(origin RUSTC_WRAPPER),undefined)
WITH_CACHE = $(if $(shell command -v sccache 2>/dev/null),env RUSTC_WRAPPER=sccache)
endif
RUN_CARGO = $(WITH_CACHE) $(CARGO)

.PHONY: help setup setup-test setup-compose run demo test chaos sim python-test verify fix bench cluster clean deny \
	blackbox image up down compose-test systemd-test load-test

help: ## Show the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Install what a build needs and this machine lacks (Debian, Ubuntu)
	@deploy/setup.sh build

setup-test:
	@deploy/setup.sh test

setup-compose:
	@deploy/setup.sh compose

run: setup ## Build and serve the whole database in one process, data in ./data
	@$(WITH_CACHE) deploy/build.sh
	@exec $(TARGET_DIR)/release/rangedb-cli dev --data-dir $(DATA_DIR)

cluster: setup ## Start 3 placement, 3 storage-node and 2 gateway processes on loopback
	@exec $(WITH_CACHE) deploy/cluster.sh

image: setup-compose ## Build container images without pulling anything
	@exec $(WITH_CACHE) deploy/image.sh

up: setup-compose ## Start a cluster with TLS, login and a load balancer in containers (Docker)
	@exec $(WITH_CACHE) deploy/compose/cluster.sh up

down: ## Stop it and keep its data; DATA=delete deletes them
	@exec deploy/compose/cluster.sh down $(DATA)

demo: setup ## Import a real data set into a cluster while a node is killed, and check every byte
	@exec $(WITH_CACHE) deploy/demo.sh

bench: setup ## Measure speed, beside a peer where one is installed
	@exec $(WITH_CACHE) deploy/bench.sh

# `verify` and `test` share the dev profile, the flags and the whole workspace's features, so that
# every dependency, RocksDB above all, is compiled once. That is why tidy is not run by --package.
verify: setup ## Check format, lints and the house rules
	$(RUN_CARGO) fmt --all --check
	$(RUN_CARGO) clippy --workspace --all-targets --locked -- -D warnings
	$(RUN_CARGO) test --workspace --locked --test tidy

test: setup-test ## Run every test
	@# Plain binaries too: tests start them as processes. All targets, for the same set of features.
	$(RUN_CARGO) build --workspace --all-targets --locked
	@if $(CARGO) nextest --version >/dev/null 2>&1; then \
		echo "$(CARGO) nextest run --workspace --locked"; \
		$(RUN_CARGO) nextest run --workspace --locked; \
	else \
		echo "cargo-nextest is not here: $(CARGO) test --workspace --locked"; \
		$(RUN_CARGO) test --workspace --locked --lib --bins --tests; \
	fi
	@# Examples in comments are rare and cost a link each, so they run only where there are any.
	@if git grep -qE '^ *//[/!] ```(rust)?$$' -- '*.rs'; then \
		echo "$(CARGO) test --workspace --locked --doc"; \
		$(RUN_CARGO) test --workspace --locked --doc; \
	fi

# The tests with fault injection at full length, RANGEDB_TEST_SECONDS each. They run under `cargo test`, because nextest
# is configured to end tests after five minutes.
chaos: setup-test ## Inject faults into clusters for forty minutes and check every answer
	$(RUN_CARGO) build --workspace --all-targets --locked
	@export RANGEDB_TEST_SECONDS=$${RANGEDB_TEST_SECONDS:-450}; \
	$(RUN_CARGO) test --workspace --locked --no-fail-fast --test transactions --test faults --test watch -- \
		--test-threads=1 --nocapture every_acknowledged_commit_is_complete transfers_keep_the_total_balance \
		no_isolation_level_shows_an_anomaly_that_it_forbids versions_order_all_writes_of_one_key \
		watches_deliver_every_change_once

blackbox: setup ## Check watches, expiry and backups under faults from outside, over REST; RANGEDB_TEST_SECONDS, at most 300
	$(RUN_CARGO) build --workspace --all-targets --locked
	RANGEDB_BIN_DIR=$(TARGET_DIR)/debug python3 -B tests/blackbox/main.py --doctor --seconds $${RANGEDB_TEST_SECONDS:-120}

# `test` runs each of these in a small form.
load-test: setup-test ## A minute of overload, 5,000 watches, 1,000 idle ranges, 5 GiB through a cache, backups of 1 GiB
	$(RUN_CARGO) build --workspace --all-targets --locked
	RANGEDB_TEST_SECONDS=60 $(RUN_CARGO) test --workspace --locked --test faults -- --nocapture twice_the_possible_load
	RANGEDB_TEST_ROUNDS=5000 $(RUN_CARGO) test --workspace --locked --test watch -- --nocapture many_watches
	RANGEDB_TEST_ROUNDS=1000 $(RUN_CARGO) test --workspace --locked --test watch -- --nocapture a_watch_of_idle_ranges
	RANGEDB_TEST_SECONDS=60 $(RUN_CARGO) test --workspace --locked --test live_data -- --nocapture a_cache_stays_within
	RANGEDB_TEST_ROUNDS=1024 RANGEDB_TEST_SECONDS=120 $(RUN_CARGO) test --workspace --locked --test backup -- \
		--test-threads=1 --nocapture every_moment_under_faults

sim: setup ## Simulate replicas and the planner on a thousand seeds, and a hundred thousand ranges
	RANGEDB_SIM_SEEDS=$${RANGEDB_SIM_SEEDS:-1000} RANGEDB_SIM_RANGES=100000 $(RUN_CARGO) test --locked --release \
		-p rangedb-planner --test simulation -- --nocapture
	RANGEDB_SIM_SEEDS=$${RANGEDB_SIM_SEEDS:-1000} $(RUN_CARGO) test --locked --release \
		-p rangedb-replica -p rangedb-multiraft --lib sim::

# Not a part of `test`, which must not need a package index. Where there is none it is skipped with a word (code 77).
python-test: setup ## Build the Python package, and test it against a real database
	@deploy/setup.sh python
	$(RUN_CARGO) build --workspace --all-targets --locked
	@CARGO_TARGET_DIR=$(TARGET_DIR) tests/python/run.sh debug || [ $$? -eq 77 ]

# Skipped with a word where there is no Docker (code 77).
compose-test: ## Kill a gateway and a storage node of the cluster in containers, and check every write
	@$(WITH_CACHE) deploy/compose/test.sh || [ $$? -eq 77 ]

systemd-test: setup ## Run the systemd units under a systemd of their own (root; skipped where that is not possible)
	@$(WITH_CACHE) deploy/systemd/test.sh || [ $$? -eq 77 ]

fix: setup ## Format, and apply what the linter can mend by itself
	$(RUN_CARGO) fmt --all
	$(RUN_CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(RUN_CARGO) fmt --all

deny: ## Check licences, bans and sources of all dependencies
	@$(CARGO) deny --version >/dev/null 2>&1 || $(RUN_CARGO) install --locked cargo-deny
	$(CARGO) deny --locked check licenses bans sources

clean: ## Remove build output; data is left alone
	$(CARGO) clean
