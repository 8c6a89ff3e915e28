//! The bugs that prove the checkers. Each is a condition in the product: `git grep 'planted!("NAME")'` shows it.

use crate::plan::Workload;
use anyhow::{Context as _, Result, ensure};

/// A bug that the simulation must find.
pub struct Bug {
    pub name: &'static str,
    pub description: &'static str,
    /// The workload that exposes it.
    pub workload: Workload,
    /// A failure of another checker does not count as finding it. A failed assertion always does.
    pub checkers: &'static [&'static str],
    /// Choices that replace those of the seed, so that more seeds find the bug, and sooner.
    pub flags: &'static str,
}

/// For a bug that can damage the data of any workload in its run.
const ALL_DATA: &[&str] = &[
    "keys",
    "pipelines",
    "increments",
    "transactions",
    "watches",
    "expiry",
    "locks",
    "indexes",
    "backups",
    "links",
    "etcd",
    "overload",
    "health",
    "proxy",
];

/// The first five are wider forms of real bugs, which more interleavings expose.
pub const BUGS: &[Bug] = &[
    Bug {
        name: "woken-leader",
        description: "a replaced leader answers steps as done, and half a transaction is committed",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "--work=transactions --faults=cut --nodes=3 --members=1 --no-administrator --load=6",
    },
    Bug {
        name: "retry-overwrites-later-write",
        description: "a delayed attempt of a retried write is applied again, over later writes",
        workload: Workload::Keys,
        checkers: &["keys", "proxy"],
        flags: "--work=keys --faults=one-way --nodes=3 --members=1 --no-administrator --load=6",
    },
    Bug {
        name: "resumed-watch-misses-delete",
        description: "a watch resumes below the safe point, where deletes are collected",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "--work=watches --no-faults --nodes=3 --members=1 --no-administrator --seconds=40 --load=1",
    },
    Bug {
        name: "source-back-in-time",
        description: "a link follows a source whose data folders were put back",
        workload: Workload::Links,
        checkers: &["links"],
        flags: "--work=links --no-faults --nodes=3 --members=1 --no-administrator --seconds=5 --load=2",
    },
    Bug {
        name: "lease-outlives-support",
        description: "a leader keeps its lease after the promises of its followers have ended",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "--work=keys --faults=cut --nodes=3 --members=1 --no-administrator --load=6",
    },
    Bug {
        name: "oracle-follows-clock-back",
        description: "timestamps go back with the clock, or with a leader whose clock is behind",
        workload: Workload::Keys,
        checkers: &["keys", "pipelines"],
        flags: "",
    },
    Bug {
        name: "log-not-synced",
        description: "the Raft log is acknowledged without a sync",
        workload: Workload::Keys,
        // A node refuses to start with a log that ends before its data.
        checkers: &["keys", "pipelines", "server"],
        flags: "",
    },
    Bug {
        name: "snapshot-drops-range-deletes",
        description: "a snapshot is installed without the deletions of spans",
        workload: Workload::Watches,
        checkers: &["watches", "health"],
        flags: "",
    },
    Bug {
        name: "gc-revives-deleted-key",
        description: "garbage collection removes a delete, and keeps the value below it",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "--seconds=50 --load=1",
    },
    Bug {
        name: "dead-run-hides-put",
        description: "scans still skip a run of dead keys after one of them was put",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "--work=keys --faults=slow-disk --nodes=3 --members=1 --no-administrator --load=6",
    },
    Bug {
        name: "dead-run-misses-concurrent-put",
        description: "a scan records a run of dead keys, one of which was put after its snapshot",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "--work=keys --faults=slow-disk --nodes=3 --members=1 --no-administrator --load=6",
    },
    Bug {
        name: "old-read-skips-dead-run",
        description: "a scan skips keys that were deleted after its version",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "--work=keys --faults=slow-disk --nodes=3 --members=1 --no-administrator --load=6",
    },
    Bug {
        name: "read-check-ignores-intents",
        description: "the check of a transaction's reads passes intents, which allows write skew",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "",
    },
    Bug {
        name: "read-overtakes-write",
        description: "a read at a version does not wait for older writes in flight",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "",
    },
    Bug {
        name: "get-awaits-first-key",
        description: "a get at a version waits only for the writes of its first key",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "--work=transactions --no-faults --nodes=3 --members=1 --no-administrator --seconds=5 --load=4",
    },
    Bug {
        name: "follower-reads-too-early",
        description: "a follower reads at a version that it has not closed",
        workload: Workload::Keys,
        checkers: &["keys", "pipelines"],
        flags: "",
    },
    Bug {
        name: "index-misses-snapshot",
        description: "an index stays in use after a snapshot has replaced its keys",
        workload: Workload::Indexes,
        checkers: &["indexes"],
        flags: "",
    },
    Bug {
        name: "reader-commits-too-early",
        description: "a status check completes an async commit that lacks an intent",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "",
    },
    Bug {
        name: "scan-takes-later-page",
        description: "a scan continues with a page that it has read ahead, and skips the range before it",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "--work=transactions --no-faults",
    },
    Bug {
        name: "watch-takes-push-after-gap",
        description: "a feed takes pushed changes although it lacks earlier ones",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "--work=watches --no-faults --nodes=3 --members=1 --no-administrator --seconds=5 --load=2 --rtt-ms=40",
    },
    Bug {
        name: "push-hides-failed-read",
        description: "a leader pushes no changes for a range whose history it could not read",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "--work=watches --no-faults --nodes=3 --members=1 --no-administrator --seconds=5 --load=2 --rtt-ms=40",
    },
    Bug {
        name: "watch-takes-push-of-old-keys",
        description: "a feed takes changes that were pushed for the keys of its earlier watches",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "--work=watches --no-faults --nodes=3 --members=1 --no-administrator --seconds=5 --load=2 --rtt-ms=40",
    },
    Bug {
        name: "watch-misses-split",
        description: "a watch takes the changes of the left part of a split for all",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "",
    },
    Bug {
        name: "backup-reads-present",
        description: "a backup reads the present keys instead of those of its version",
        workload: Workload::Backups,
        checkers: &["backups"],
        flags: "",
    },
    Bug {
        name: "etcd-txn-forgets-reads",
        description: "a Txn commits although a key that it only compared has changed",
        workload: Workload::Etcd,
        checkers: &["etcd"],
        flags: "",
    },
    Bug {
        name: "every-read-conflicts",
        description: "the client has the commit check a read without conflict",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "",
    },
    Bug {
        name: "lock-repeat-ignores-id",
        description: "the client takes any holder's lock for the result of its own earlier attempt",
        workload: Workload::Locks,
        checkers: &["locks"],
        flags: "--work=locks --nodes=3 --members=1 --no-administrator --seconds=5",
    },
    Bug {
        name: "client-retries-without-id",
        description: "the client repeats a write as a new one",
        workload: Workload::Increments,
        checkers: &["increments"],
        flags: "",
    },
    Bug {
        name: "increment-adds-to-snapshot",
        description: "an increment of a transaction misses the writes since the transaction began",
        workload: Workload::Increments,
        checkers: &["increments"],
        flags: "",
    },
    Bug {
        name: "lease-survives-transfer",
        description: "a leader keeps its lease while it transfers its leadership",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "lease-ignores-fixed-end",
        description: "a lease is renewed while a change of the bounds waits to be applied",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "lease-before-own-entry",
        description: "a new leader serves before it has applied an entry of its term",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "cached-get-skips-writers",
        description: "a get from the cache misses a write that was answered at its commit",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "answer-behind-unapplied-entry",
        description: "a write is answered at its commit, although an unapplied entry may refuse it",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "answer-behind-applied-split",
        description: "a write is answered at its commit, although the bounds have changed",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "resolver-ignores-skips",
        description: "a resolver takes the steps that a node has skipped for executed",
        workload: Workload::Transactions,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "resolver-assumes-rollback",
        description: "after a commit of unknown outcome, the other keys are rolled back",
        workload: Workload::Transactions,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "resolver-takes-version-of-primary",
        description: "a reader completes an async commit at the timestamp of its primary",
        workload: Workload::Transactions,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "guard-passes-span-deletes",
        description: "the guard of a link lets the deletion of a span pass",
        workload: Workload::Links,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "guard-forgets-jobs",
        description: "a node without links skips the guards of restores and rewinds",
        workload: Workload::Backups,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "split-drops-fences",
        description: "the right part of a split gets no fences",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "merge-forgets-newest-version",
        description: "a merged range forgets the newest version of its right part",
        workload: Workload::Watches,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "frozen-range-applies-writes",
        description: "a range applies the writes that follow its freeze in the log",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "closed-over-write-in-flight",
        description: "a timestamp is closed although an older write is in flight",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "closed-list-ignores-index",
        description: "a follower uses the floor of a list before it has applied the listed index",
        workload: Workload::Keys,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "campaigns-overlap",
        description: "a member requests the votes of its next term while its election is open, and adopts them",
        workload: Workload::Pipelines,
        checkers: &["scenario"],
        flags: "--scenario=elections",
    },
    Bug {
        name: "lost-forward-counts-as-declined",
        description: "a gateway repeats every forwarded call whose answer is lost",
        workload: Workload::Transactions,
        checkers: &["scenario"],
        flags: "--scenario=forwarding",
    },
    Bug {
        name: "forwarded-call-has-all-grants",
        description: "the receiver of a forwarded call lets its caller write every key",
        workload: Workload::Etcd,
        checkers: &["scenario"],
        flags: "--scenario=forwarding",
    },
    Bug {
        name: "copy-is-applied-again",
        description: "a leader does not remember the request ids of its own writes",
        workload: Workload::Keys,
        checkers: &["keys", "proxy"],
        flags: "--work=keys --proxy --no-faults --nodes=3 --members=1 --seconds=5",
    },
    Bug {
        name: "copies-share-a-latch",
        description: "a copy does not wait for the outcome of a write in flight",
        workload: Workload::Keys,
        checkers: &["keys", "proxy"],
        flags: "--work=keys --proxy --no-faults --nodes=3 --members=1 --seconds=5",
    },
    Bug {
        name: "first-commit-has-no-copies",
        description: "a first Commit reports a conflict without asking whether a copy has committed",
        workload: Workload::Transactions,
        checkers: &["proxy"],
        flags: "--work=transactions --proxy --faults=delay,stall --nodes=3 --members=1",
    },
    Bug {
        name: "losers-do-not-wait",
        description: "every loser in a wait queue counts as the first",
        workload: Workload::Transactions,
        checkers: &["scenario"],
        flags: "--scenario=contention",
    },
    Bug {
        name: "first-attempts-overtake",
        description: "a Commit of a crowded key does not pause",
        workload: Workload::Transactions,
        checkers: &["scenario"],
        flags: "--scenario=contention --contenders=256",
    },
    Bug {
        name: "owner-refuses-nothing",
        description: "a reservation lets all writes pass",
        workload: Workload::Transactions,
        checkers: &["scenario"],
        flags: "--scenario=holders",
    },
    Bug {
        name: "unknown-prewrite-counts-as-lost",
        description: "an async commit of unknown outcome is rolled back without asking its primary",
        workload: Workload::Transactions,
        checkers: &["scenario"],
        flags: "--scenario=lost-answers",
    },
    Bug {
        name: "watch-skips-newer-entries",
        description: "the log cursor of a watch passes entries whose versions are still to be delivered",
        workload: Workload::Watches,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "read-skips-committed-intent",
        description: "a read returns the version below an intent that it knows to be committed",
        workload: Workload::Transactions,
        checkers: ALL_DATA,
        flags: "--work=transactions --nodes=3 --members=1",
    },
    Bug {
        name: "index-misses-committed-intent",
        description: "a lookup in an index leaves out the rows that are still intents of a committed transaction",
        workload: Workload::Indexes,
        checkers: &["scenario"],
        flags: "--scenario=unresolved",
    },
    Bug {
        name: "watch-passes-intents",
        description: "a range with intents is reported to a watch as unchanged",
        workload: Workload::Watches,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "etcd-write-not-aligned",
        description: "a write of one etcd key gets a timestamp that is no revision of its own",
        workload: Workload::Etcd,
        checkers: ALL_DATA,
        flags: "",
    },
    Bug {
        name: "etcd-one-key-compares-another",
        description: "the path for one etcd key takes a Txn that compares another key",
        workload: Workload::Etcd,
        checkers: ALL_DATA,
        flags: "",
    },
];

pub fn find(name: &str) -> Result<&'static Bug> {
    BUGS.iter().find(|bug| bug.name == name).with_context(|| {
        let names: Vec<_> = BUGS.iter().map(|bug| bug.name).collect();
        format!("no planted bug is named `{name}`; use one of {}", names.join(", "))
    })
}

/// Switches a bug on for the whole process. Call it at most once.
pub fn plant(name: &str) -> Result<()> {
    ensure!(
        rangedb_types::planted::plant(find(name)?.name),
        "this program has no planted bugs; build it with `--profile checked --features planted-bugs`"
    );
    Ok(())
}
