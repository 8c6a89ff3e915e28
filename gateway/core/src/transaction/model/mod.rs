//! A model checker for the transaction coordinator. It runs the real coordinator on the real steps of storage nodes,
//! with every order of messages of two transactions on two keys, optimistic or pessimistic, and with crashes and
//! leader changes at any point.
//!
//! Only the network, the clock, the oracle and consensus are simulated (`world`, `leaders`). When every task is
//! waiting, the search (`explore`) chooses the next step, until it has covered all choices: a message arrives or its
//! connection breaks, a gateway crashes, a leader is replaced without noticing, or time passes. At the end of every
//! run all intents are resolved as later operations would do it, and the result is checked (`checker`). Nodes with
//! injected bugs (`node`) prove that violations of the protocol are detected.
//!
//! By default the scenarios are limited so that they take seconds; `RANGEDB_TEST_ROUNDS` raises the limits.
//! `make test-long PART=model` does so, and `docs/internals/models.md` shows how to run one search. The model
//! stands for `gateway/core/src/transaction`, `storage-node/src/execution/txn` and `storage-node/mvcc/src/txn`.

mod admission_tests;
mod checker;
mod client;
mod explore;
mod gateway;
mod leaders;
mod mixed_tokens;
mod node;
mod pessimistic;
mod resolver_tests;
mod scenario;
mod store;
mod tests;
mod world;
