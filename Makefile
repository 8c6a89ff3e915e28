# RangeDB: everything a person or a machine does with this repository.
# `make help` lists the targets. CARGO_TARGET_DIR is respected; sccache is used where there is one.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

CARGO ?= cargo
DATA_DIR ?= ./data
# Of `make run`. With btree or memory the program is built without RocksDB.
ENGINE ?= rocksdb
TARGET_DIR := $(or $(CARGO_TARGET_DIR),$(CARGO_BUILD_TARGET_DIR),target)

# The operator is a workspace of its own, and needs no RocksDB.
OPERATOR := --manifest-path deploy/operator/Cargo.toml
WITH_COMMANDS := . tests/support/commands.sh;
# A script that cannot run on this machine says so and exits with 77. That fails only in continuous integration.
OR_SKIPPED = || { code=$$?; [[ $$code -eq 77 && $${CI:-} != true ]] || exit $$code; }

.PHONY: help setup run cluster image operator-image up down bench package release verify test test-long test-operator \
	count-functions sim fix reference deny
# Targets share the processors and one build.
.NOTPARALLEL:

help: ## Show the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: ## Install what a build needs and this machine lacks (Debian, Ubuntu), and configure cargo
	@deploy/setup.sh build

run: ## Build and serve the whole database in one process, data in ./data; ENGINE=btree builds without RocksDB
	@[[ "$(ENGINE)" =~ ^(rocksdb|btree|memory)$$ ]] || { echo "ENGINE must be rocksdb, btree or memory" >&2; exit 2; }
	@deploy/setup.sh $(if $(filter rocksdb,$(ENGINE)),build,without-rocksdb)
	@deploy/build.sh $(if $(filter rocksdb,$(ENGINE)),quick,without-rocksdb)
	@exec $(TARGET_DIR)/quick/rangedb-cli dev --data-dir $(DATA_DIR) $(if $(filter-out rocksdb,$(ENGINE)),--engine $(ENGINE))

cluster: setup ## Start 3 placement, 3 storage-node and 2 gateway processes on loopback
	@exec deploy/cluster.sh

image: ## Build container images without pulling anything
	@deploy/setup.sh compose
	@exec deploy/image.sh

operator-image: ## Build the image of the operator for Kubernetes
	@deploy/setup.sh compose
	@exec deploy/image.sh operator

up: ## Start a cluster with TLS, login and a load balancer in containers (Docker)
	@deploy/setup.sh compose
	@exec deploy/compose/cluster.sh up

down: ## Stop it and keep its data; DATA=delete deletes them
	@exec deploy/compose/cluster.sh down $(DATA)

bench_parts := scale|large|contention|clients|failover|overload|idle|life
bench: ## Measure speed, then run the tests that have bounds on it; PART=scale, large, contention, clients, failover, overload, idle, life, distance or bounds
	@deploy/setup.sh test
	@[[ "$(PART)" =~ ^(|$(bench_parts)|distance|bounds)$$ ]] || { echo "PART must be one of $(bench_parts)|distance|bounds" >&2; exit 2; }
	@[[ "$(PART)" =~ distance|bounds ]] || deploy/setup.sh bench
	@[[ ! "$(PART)" =~ $(bench_parts) ]] || export RANGEDB_BENCH_PARTS=$(PART); \
		[[ "$(PART)" =~ distance|bounds ]] || deploy/bench.sh
	@[[ ! "$(PART)" =~ ^(|distance)$$ ]] || deploy/bench.sh distance $(ARGS) || [[ $$? = 77 && -z "$(PART)" ]]
	@[[ ! "$(PART)" =~ ^(|bounds)$$ ]] || tests/run.sh speed

package: setup ## Write an archive, a Debian package and the Python and npm packages to dist/
	@deploy/setup.sh package
	@exec deploy/package.sh

release: setup ## Write the packages, the images and the chart to dist/; TAG must match the version
	@deploy/setup.sh package
	@command -v helm >/dev/null || deploy/setup.sh helm
	@exec deploy/release.sh "$${TAG:-}"

verify: ## Check format, lints and types
	@deploy/setup.sh test
	$(CARGO) fmt --all --check
	$(CARGO) fmt --check --manifest-path tests/faults/fuzz/Cargo.toml
	$(CARGO) fmt --check $(OPERATOR)
	deploy/lint.sh $(OR_SKIPPED)
	$(CARGO) clippy --workspace --all-targets --features rangedb-bench-client/postgres --locked -- -D warnings

test: ## Unit tests, fixed seeds of the simulation, and the tests of whole clusters and of the clients
	@deploy/setup.sh test
	@tests/run.sh short $(OR_SKIPPED)

test-long: ## All long tests, for many hours; PART=name runs one part (tests/run.sh lists them), ONLY=3 its third command
	@deploy/setup.sh test
	@tests/run.sh $(if $(PART),$(PART) $(ONLY),--long) $(OR_SKIPPED)

test-operator: ## Lints and unit tests of the operator for Kubernetes
	@deploy/setup.sh without-rocksdb
	@$(WITH_COMMANDS) check_operator

count-functions: ## Count the functions that our crates emit, and fail if they are too many
	@deploy/setup.sh test
	@deploy/count-functions.sh

sim: ## Simulate whole clusters on fresh seeds, then single layers; SEED=N runs one seed, ARGS adds flags or is a command
ifeq ($(SEED)$(ARGS),)
	@$(MAKE) --no-print-directory test-long PART=sim
else
	@deploy/setup.sh without-rocksdb
	@$(WITH_COMMANDS) simulate $(if $(SEED),run $(SEED)) $(ARGS)
endif

fix: setup ## Format, and apply what the linter can mend by itself
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all
	$(CARGO) fmt $(OPERATOR)

reference: ## Rewrite the commands, settings and errors in docs/reference from the code
	@deploy/setup.sh test
	@$(WITH_COMMANDS) reference --write

deny: ## Check licences, bans and sources of all dependencies
	@$(CARGO) deny --version >/dev/null 2>&1 || $(CARGO) install --locked cargo-deny
	$(CARGO) deny --locked check licenses bans sources
	$(CARGO) deny --locked $(OPERATOR) --config deny.toml check licenses bans sources
