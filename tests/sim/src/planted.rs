//! The bugs that prove the checkers. Each is a condition in the product: `git grep 'planted!("NAME")'` shows it.

use crate::plan::Workload;
use anyhow::{Context as _, Result, ensure};

/// A bug that the simulation must find.
pub struct Bug {
    pub name: &'static str,
    pub description: &'static str,
    /// The workload that exposes it.
    pub workload: Workload,
    /// A failure of another checker does not count as finding it.
    pub checkers: &'static [&'static str],
    /// Choices that replace those of the seed, so that more seeds find the bug, and sooner.
    pub flags: &'static str,
    /// A seed that finds it.
    pub seed: u64,
}

/// The first five are wider forms of real bugs, which more interleavings expose.
pub const BUGS: &[Bug] = &[
    Bug {
        name: "woken-leader",
        description: "a replaced leader answers steps as done, and half a transaction is committed",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "--work=transactions --faults=cut --nodes=3 --members=1 --no-administrator",
        seed: 2,
    },
    Bug {
        name: "retry-overwrites-later-write",
        description: "a delayed attempt of a retried write is applied again, over later writes",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "--work=keys --faults=one-way --nodes=3 --members=1 --no-administrator",
        seed: 20112,
    },
    Bug {
        name: "resumed-watch-misses-delete",
        description: "a watch resumes below the safe point, where deletes are collected",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "--work=watches --no-faults --nodes=3 --members=1 --no-administrator",
        seed: 20112,
    },
    Bug {
        name: "source-back-in-time",
        description: "a link follows a source whose data folders were put back",
        workload: Workload::Links,
        checkers: &["links"],
        flags: "--work=links --no-faults --nodes=3 --members=1 --no-administrator --seconds=5",
        seed: 20048,
    },
    Bug {
        name: "lease-outlives-support",
        description: "a leader keeps its lease after the promises of its followers have ended",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "--work=keys --faults=cut --nodes=3 --members=1 --no-administrator",
        seed: 20026,
    },
    Bug {
        name: "oracle-follows-clock-back",
        description: "timestamps go back with the clock, or with a leader whose clock is behind",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "",
        seed: 20102,
    },
    Bug {
        name: "log-not-synced",
        description: "the Raft log is acknowledged without a sync",
        workload: Workload::Keys,
        // A node refuses to start with a log that ends before its data.
        checkers: &["keys", "server"],
        flags: "",
        seed: 20112,
    },
    Bug {
        name: "snapshot-drops-range-deletes",
        description: "a snapshot is installed without the deletions of spans",
        workload: Workload::Watches,
        checkers: &["watches", "health"],
        flags: "",
        seed: 20112,
    },
    Bug {
        name: "gc-revives-deleted-key",
        description: "garbage collection removes a delete, and keeps the value below it",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "",
        seed: 20099,
    },
    Bug {
        name: "read-check-ignores-intents",
        description: "the check of a transaction's reads passes intents, which allows write skew",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "",
        seed: 20028,
    },
    Bug {
        name: "read-overtakes-write",
        description: "a read at a version does not wait for older writes in flight",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "",
        seed: 20112,
    },
    Bug {
        name: "follower-reads-too-early",
        description: "a follower reads at a version that it has not closed",
        workload: Workload::Keys,
        checkers: &["keys"],
        flags: "",
        seed: 20026,
    },
    Bug {
        name: "index-misses-snapshot",
        description: "an index stays in use after a snapshot has replaced its keys",
        workload: Workload::Indexes,
        checkers: &["indexes"],
        flags: "",
        seed: 20118,
    },
    Bug {
        name: "reader-commits-too-early",
        description: "a status check completes an async commit that lacks an intent",
        workload: Workload::Transactions,
        checkers: &["transactions"],
        flags: "",
        seed: 20028,
    },
    Bug {
        name: "watch-misses-split",
        description: "a watch takes the changes of the left part of a split for all",
        workload: Workload::Watches,
        checkers: &["watches"],
        flags: "",
        seed: 20112,
    },
    Bug {
        name: "backup-reads-present",
        description: "a backup reads the present keys instead of those of its version",
        workload: Workload::Backups,
        checkers: &["backups"],
        flags: "",
        seed: 20113,
    },
    Bug {
        name: "etcd-txn-forgets-reads",
        description: "a Txn commits although a key that it only compared has changed",
        workload: Workload::Etcd,
        checkers: &["etcd"],
        flags: "",
        seed: 20099,
    },
    Bug {
        name: "client-retries-without-id",
        description: "the client repeats a write as a new one",
        workload: Workload::Increments,
        checkers: &["increments"],
        flags: "",
        seed: 20029,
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
        "this program has no planted bugs; build it with `--features planted-bugs`"
    );
    Ok(())
}
