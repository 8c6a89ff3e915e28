//! Borders between crates and modules. They forbid dependencies of crates, names in modules, and imports of modules.
//! The reasons are in docs/internals/architecture.md.

use super::{Finding, has_word};
use crate::modules::Crate;
use crate::repository::Text;
use crate::source::Source;

const RULE: &str = "tests/tidy/rules/borders.rs";

/// A crate that must not depend on others.
struct CrateBorder {
    folder: &'static str,
    forbidden: &'static [&'static str],
    why: &'static str,
}

/// Code that must not contain some names. Tests are free.
struct ModuleBorder {
    /// Folders, or files of modules without `.rs`.
    places: &'static [&'static str],
    /// The exceptions inside them, such as drivers that do the I/O.
    except: &'static [&'static str],
    forbidden: &'static [&'static str],
    why: &'static str,
}

/// A top-level module that only some others may import.
struct ImportBorder {
    /// The folder of the crate.
    folder: &'static str,
    module: &'static str,
    importers: &'static [&'static str],
    why: &'static str,
}

const CRATES: [CrateBorder; 17] = [
    CrateBorder {
        folder: "common/jobs",
        forbidden: &["tokio", "tonic", "rangedb-proto", "rand"],
        why: "every placement member must decide a change of a link alike",
    },
    CrateBorder {
        folder: "common/diagnosis",
        forbidden: &["tokio", "tonic", "rangedb-client", "rangedb-placement-client", "rand"],
        why: "a diagnosis is a function of a survey, which the CLI and the gateway collect",
    },
    CrateBorder {
        folder: "common/query",
        forbidden: &["tokio", "tonic", "rangedb-proto", "rangedb-engine", "rand"],
        why: "a query is a function of its text and of rows",
    },
    CrateBorder {
        folder: "common/types",
        forbidden: &["tokio", "tonic", "rocksdb", "raft", "openraft", "rangedb-proto", "prost"],
        why: "the shared types use no runtime, wire format or storage",
    },
    CrateBorder {
        folder: "storage-node/engine",
        forbidden: &["raft", "raft-engine", "openraft", "rangedb-proto", "tokio", "tonic", "prost"],
        why: "the storage engine uses no Raft, no wire format and no runtime",
    },
    CrateBorder {
        folder: "storage-node/mvcc",
        forbidden: &["raft", "raft-engine", "rocksdb", "tokio", "tonic", "rangedb-proto", "rand"],
        why: "the versioned store is pure",
    },
    CrateBorder {
        folder: "storage-node/index",
        forbidden: &["raft", "rangedb-multiraft", "rangedb-replica", "rangedb-proto", "tokio"],
        why: "indexes lie below replication, and their builder is paced by its caller",
    },
    CrateBorder {
        folder: "storage-node/raft-log",
        forbidden: &[
            "rangedb-engine",
            "rangedb-mvcc",
            "rangedb-multiraft",
            "rangedb-proto",
            "rangedb-replica",
            "tokio",
            "tonic",
        ],
        why: "the Raft log stores entries of groups; it uses no ranges and no runtime",
    },
    CrateBorder {
        folder: "storage-node/replica",
        forbidden: &[
            "axum",
            "crossbeam-channel",
            "rangedb-multiraft",
            "rangedb-placement-client",
            "rangedb-service",
            "rocksdb",
            "tokio",
            "tonic",
        ],
        why: "a replica is a state machine; multiraft does its I/O and runs its threads",
    },
    CrateBorder {
        folder: "storage-node/multiraft",
        forbidden: &["rangedb-storage-node", "rangedb-placement", "rangedb-gateway"],
        why: "multiraft replicates ranges for the storage node, and does not use it",
    },
    CrateBorder {
        folder: "placement/planner",
        forbidden: &["openraft", "rocksdb", "tokio", "tonic", "rangedb-proto", "rand"],
        why: "the planner is pure",
    },
    CrateBorder {
        folder: "placement",
        forbidden: &["rangedb-storage-node", "rangedb-gateway", "rangedb-engine", "rangedb-mvcc"],
        why: "servers only communicate over the network",
    },
    CrateBorder {
        folder: "storage-node",
        forbidden: &["rangedb-placement", "rangedb-planner", "rangedb-gateway"],
        why: "servers only communicate over the network",
    },
    CrateBorder {
        folder: "gateway",
        forbidden: &[
            "rangedb-placement",
            "rangedb-storage-node",
            "rangedb-multiraft",
            "rangedb-replica",
            "rangedb-engine",
            "rangedb-mvcc",
        ],
        why: "servers only communicate over the network",
    },
    CrateBorder {
        folder: "gateway/core",
        forbidden: &[
            "rangedb-auth",
            "rangedb-backup",
            "rangedb-diagnosis",
            "rangedb-etcd",
            "rangedb-gateway-jobs",
            "rangedb-jobs",
            "rangedb-json",
            "rangedb-query",
        ],
        why: "features stand on the data path, which knows none of them",
    },
    CrateBorder {
        folder: "gateway/etcd",
        forbidden: &["rangedb-gateway", "rangedb-gateway-jobs", "rangedb-client"],
        why: "etcd's calls reach a cluster only through the gateway's core",
    },
    CrateBorder {
        folder: "client/rust",
        forbidden: &["rangedb-service", "rangedb-engine", "rangedb-mvcc", "rocksdb", "raft"],
        why: "the SDK calls gateways and contains no server code",
    },
];

/// Clocks, randomness, disk, network and threads, which a pure module gets as arguments or not at all.
const IMPURE: [&str; 17] = [
    "Instant",
    "SystemTime",
    "SystemClock",
    "MonotonicClock",
    "SystemRandom",
    "rand::rng",
    "rand::random",
    "rand::thread_rng",
    "std::fs",
    "std::net",
    "std::env",
    "File::open",
    "std::thread",
    "crossbeam_channel",
    "tokio",
    "tonic",
    "rocksdb",
];

const MODULES: [ModuleBorder; 6] = [
    ModuleBorder {
        places: &["storage-node/engine/src"],
        except: &[],
        forbidden: &["raft", "openraft", "rangedb_proto", "tokio", "tonic"],
        why: "the storage engine uses no Raft, no wire format and no runtime",
    },
    ModuleBorder {
        places: &["storage-node/raft-log/src"],
        except: &[],
        forbidden: &["RangeId", "RangeDescriptor", "rangedb_proto", "tokio", "tonic"],
        why: "the Raft log stores entries of groups; it uses no ranges and no runtime",
    },
    ModuleBorder {
        places: &[
            "storage-node/mvcc/src",
            "storage-node/replica/src",
            "placement/planner/src",
            "placement/src/state",
            "placement/src/oracle",
        ],
        except: &["placement/src/oracle/service"],
        forbidden: &IMPURE,
        why: "this code is pure: pass the results of I/O, clocks and randomness as arguments",
    },
    ModuleBorder {
        places: &["placement/src/state", "placement/src/oracle"],
        except: &["placement/src/oracle/service"],
        forbidden: &["rangedb_proto"],
        why: "placement's state has types of its own; the server converts wire messages",
    },
    ModuleBorder {
        places: &[
            "storage-node/multiraft/src/store",
            "common/types/src",
            "placement/src/consensus/lease",
        ],
        // Deadlines of calls, and the pace of rounds.
        except: &[
            "storage-node/multiraft/src/store/mod",
            "storage-node/multiraft/src/store/replicas/read_rounds",
            "storage-node/multiraft/src/store/replicas/consistency_checks",
        ],
        forbidden: &["Instant"],
        why: "it does not advance while the machine is suspended; leases use MonotonicTime",
    },
    ModuleBorder {
        places: &["common/types/src"],
        except: &[],
        forbidden: &["tokio", "tonic", "rocksdb", "raft", "rangedb_proto"],
        why: "the shared types use no runtime, wire format or storage",
    },
];

const IMPORTS: [ImportBorder; 1] = [ImportBorder {
    folder: "gateway",
    module: "api",
    importers: &["process"],
    why: "the core of the gateway does not depend on its gRPC interface",
}];

pub fn check_source(source: &Source) -> Vec<Finding> {
    let mut findings = Vec::new();
    let module = source.path.trim_end_matches(".rs");
    let applies = |place: &&str| {
        module == *place || module.strip_prefix(*place).is_some_and(|rest| rest.starts_with('/'))
    };
    let is_bound = |border: &&ModuleBorder| {
        border.places.iter().any(applies) && !border.except.iter().any(applies)
    };
    for border in MODULES.iter().filter(is_bound) {
        for (line, code) in source.code_lines() {
            let name = border.forbidden.iter().find(|name| has_word(code, name));
            if let Some(name) = name.filter(|_| !source.is_test(line)) {
                let what = format!("{name} is forbidden here: {}", border.why);
                findings.push(Finding::new(&source.path, line, what));
            }
        }
    }
    findings
}

pub fn check_manifest(manifest: &Text) -> Vec<Finding> {
    let Some(folder) = manifest.path.strip_suffix("/Cargo.toml") else { return Vec::new() };
    let mut findings = Vec::new();
    let mut inside = false;
    for (index, line) in manifest.content.lines().enumerate() {
        if line.starts_with('[') {
            // Tests may use what the crate must not.
            inside = matches!(line.trim(), "[dependencies]" | "[build-dependencies]");
            continue;
        }
        let name = line.split(['.', '=', ' ']).next().unwrap_or_default();
        for border in CRATES.iter().filter(|border| inside && border.folder == folder) {
            if border.forbidden.contains(&name) {
                let what = format!("{name} is forbidden here: {}", border.why);
                findings.push(Finding::new(&manifest.path, index + 1, what));
            }
        }
    }
    findings
}

pub fn check_imports(one: &Crate) -> Vec<Finding> {
    let mut findings = Vec::new();
    for border in IMPORTS.iter().filter(|border| border.folder == one.folder) {
        let is_forbidden = |from: &str| !border.importers.contains(&from);
        for import in
            one.imports.iter().filter(|it| it.to == border.module && is_forbidden(&it.from))
        {
            let what = format!("{} must not import {}: {}", import.from, import.to, border.why);
            findings.push(Finding::new(&import.path, import.line, what));
        }
    }
    findings
}

/// A border for a place that does not exist protects nothing: the place was probably renamed.
pub fn check_places(sources: &[Source]) -> Vec<Finding> {
    let crates = CRATES.iter().map(|border| format!("{}/src", border.folder));
    let modules = MODULES.iter().flat_map(|border| border.places.iter().chain(border.except));
    let imports = IMPORTS.iter().map(|border| format!("{}/src/{}", border.folder, border.module));
    let places = crates.chain(modules.map(|place| (*place).to_owned())).chain(imports);
    let exists = |place: &String| {
        let (file, folder) = (format!("{place}.rs"), format!("{place}/"));
        sources.iter().any(|source| source.path == file || source.path.starts_with(&folder))
    };
    let missing = places.filter(|place| !exists(place));
    missing.map(|place| Finding::new(RULE, 1, format!("{place} does not exist"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::modules::Import;

    fn in_source(path: &str, text: &str) -> usize {
        check_source(&Source::new(path, text)).len()
    }

    #[test]
    fn impure_code_in_a_pure_module_is_found() {
        for code in [
            "use std::time::Instant;",
            "let now = SystemTime::now();",
            "let mut rng = rand::rng();",
            "use std::fs::File;",
            "use tokio::sync::Mutex;",
            "use tonic::Status;",
        ] {
            for path in [
                "placement/src/state/mod.rs",
                "placement/src/state.rs",
                "placement/src/oracle/window/mod.rs",
                "placement/planner/src/lib.rs",
                "storage-node/mvcc/src/read.rs",
                "storage-node/replica/src/core.rs",
            ] {
                assert_eq!(in_source(path, code), 1, "{path}: {code}");
            }
            assert_eq!(in_source("placement/src/oracle/service.rs", code), 0, "{code}");
            assert_eq!(in_source("placement/src/server.rs", code), 0, "{code}");
            assert_eq!(in_source("placement/src/statement.rs", code), 0, "{code}");
        }
    }

    #[test]
    fn forbidden_names_in_the_engine_and_the_raft_log_are_found() {
        assert_eq!(in_source("storage-node/engine/src/lib.rs", "use raft::Config;"), 1);
        assert_eq!(in_source("storage-node/engine/src/lib.rs", "use rangedb_proto::x;"), 1);
        assert_eq!(in_source("storage-node/engine/src/lib.rs", "// after raft\nlet draft = 1;"), 0);
        assert_eq!(in_source("storage-node/raft-log/src/lib.rs", "use rangedb_types::RangeId;"), 1);
        assert_eq!(in_source("storage-node/src/service/mod.rs", "use tonic::Status;"), 0);
    }

    #[test]
    fn a_clock_that_stops_during_suspension_is_found_near_leases() {
        let code = "let now = Instant::now();";
        assert_eq!(in_source("storage-node/replica/src/lease.rs", code), 1);
        assert_eq!(in_source("storage-node/multiraft/src/store/raft_task.rs", code), 1);
        assert_eq!(in_source("common/types/src/clock.rs", code), 1);
        assert_eq!(in_source("storage-node/multiraft/src/store/mod.rs", code), 0);
    }

    #[test]
    fn tests_of_a_pure_module_are_free() {
        let text = "#[cfg(test)]\nmod tests {\n    use std::fs;\n}\n";
        assert_eq!(in_source("placement/src/state/mod.rs", text), 0);
    }

    fn in_manifest(path: &str, dependency: &str) -> usize {
        let content = format!("[dependencies]\n{dependency}.workspace = true\n");
        check_manifest(&Text { path: path.to_owned(), content }).len()
    }

    #[test]
    fn a_dependency_across_a_border_is_found() {
        assert_eq!(in_manifest("gateway/Cargo.toml", "rangedb-storage-node"), 1);
        assert_eq!(in_manifest("storage-node/engine/Cargo.toml", "tokio"), 1);
        assert_eq!(in_manifest("storage-node/replica/Cargo.toml", "rangedb-multiraft"), 1);
        assert_eq!(in_manifest("storage-node/raft-log/Cargo.toml", "tokio"), 1);
        assert_eq!(in_manifest("storage-node/Cargo.toml", "tokio"), 0);
        assert_eq!(in_manifest("storage-node/Cargo.toml", "rangedb-placement-client"), 0);
        assert_eq!(in_manifest("cli/Cargo.toml", "rangedb-gateway"), 0);
        let content = "[dev-dependencies]\ntokio.workspace = true\n".to_owned();
        let text = Text { path: "storage-node/mvcc/Cargo.toml".to_owned(), content };
        assert!(check_manifest(&text).is_empty());
    }

    #[test]
    fn an_import_of_the_interface_by_the_core_is_found() {
        let import = |from: &str, to: &str| Import {
            from: from.to_owned(),
            to: to.to_owned(),
            path: "gateway/src/a.rs".to_owned(),
            line: 1,
        };
        let imports =
            vec![import("process", "api"), import("dispatch", "api"), import("api", "dispatch")];
        let found = check_imports(&Crate { folder: "gateway".to_owned(), imports });
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].what.starts_with("dispatch must not import api"), "{}", found[0]);
    }

    #[test]
    fn a_border_for_a_missing_place_is_found() {
        let sources = [Source::new("storage-node/engine/src/lib.rs", "")];
        let missing = check_places(&sources);
        let names = |place: &str| missing.iter().any(|finding| finding.what.starts_with(place));
        assert!(names("gateway/src/api does not exist") && !names("storage-node/engine/src "));
    }
}
