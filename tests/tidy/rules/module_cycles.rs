//! The top-level modules of a crate import each other without cycles. Owns: finding cycles, and the imports that are
//! allowed in spite of one. Must not know: how imports are read.

use super::Finding;
use crate::modules::{Crate, Import};
use std::collections::{BTreeMap, BTreeSet};

/// The folders whose crates are checked.
pub const FOLDERS: [&str; 6] = ["storage-node", "gateway", "placement", "cli", "client", "common"];
const RULE: &str = "tests/tidy/rules/module_cycles.rs";
const REASON_WORDS_MIN: usize = 3;

/// Imports that are ignored in the search for cycles.
pub struct Allowed {
    /// The folder of the crate.
    pub folder: &'static str,
    pub from: &'static [&'static str],
    pub to: &'static str,
    pub reason: &'static str,
}

pub const ALLOWED: &[Allowed] = &[
    Allowed {
        folder: "storage-node",
        from: &["execution", "background"],
        to: "keyspaces",
        reason: "key spaces admit requests and take rules from the heartbeat, and they evict and collect through both",
    },
    Allowed {
        folder: "storage-node/engine",
        from: &["settings"],
        to: "rocks",
        reason: "`open` creates the engine that the settings select",
    },
    Allowed {
        folder: "storage-node/engine",
        from: &["settings"],
        to: "btree",
        reason: "`open` creates the engine that the settings select",
    },
    Allowed {
        folder: "storage-node/engine",
        from: &["error"],
        to: "settings",
        reason: "an error names the kind of engine that is not available",
    },
    Allowed {
        folder: "storage-node/mvcc",
        from: &["error"],
        to: "record",
        reason: "the error about a locked key contains the lock",
    },
    Allowed {
        folder: "storage-node/mvcc",
        from: &["key"],
        to: "state",
        reason: "the replicated data of a range includes the records of its state",
    },
];

type Edges<'a> = BTreeMap<(&'a str, &'a str), &'a Import>;

pub fn check(crates: &[Crate], allowed: &[Allowed]) -> Vec<Finding> {
    let mut findings: Vec<Finding> =
        crates.iter().flat_map(|one| cycles(one, allowed).into_iter().map(describe)).collect();
    for entry in allowed {
        let imports = crates.iter().find(|one| one.folder == entry.folder);
        let edges = imports.map(|one| edges(&one.imports)).unwrap_or_default();
        let is_used = |from: &&str| {
            edges.contains_key(&(*from, entry.to)) && reachable(&edges, entry.to).contains(from)
        };
        for from in entry.from.iter().filter(|from| !is_used(from)) {
            let (folder, to) = (entry.folder, entry.to);
            let what = format!(
                "the import of {to} by {from} in {folder} is in no cycle: remove it from ALLOWED"
            );
            findings.push(Finding::new(RULE, 1, what));
        }
        if entry.reason.split_whitespace().count() < REASON_WORDS_MIN {
            let what = format!("the entry for {} in {} has no reason", entry.to, entry.folder);
            findings.push(Finding::new(RULE, 1, what));
        }
    }
    findings
}

/// The first import of each pair of modules.
fn edges(imports: &[Import]) -> Edges<'_> {
    let mut edges = Edges::new();
    for import in imports {
        edges.entry((import.from.as_str(), import.to.as_str())).or_insert(import);
    }
    edges
}

/// The modules that a module imports, directly or through others.
fn reachable<'a>(edges: &Edges<'a>, from: &str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut queue = vec![from];
    while let Some(module) = queue.pop() {
        for (_, to) in edges.keys().filter(|(from, _)| *from == module) {
            if found.insert(*to) {
                queue.push(to);
            }
        }
    }
    found
}

/// The imports of each group of modules that reach each other.
fn cycles<'a>(one: &'a Crate, allowed: &[Allowed]) -> Vec<Vec<&'a Import>> {
    let mut edges = edges(&one.imports);
    edges.retain(|(from, to), _| {
        let matches = |entry: &Allowed| {
            entry.folder == one.folder && entry.to == *to && entry.from.contains(from)
        };
        !allowed.iter().any(matches)
    });
    let modules: BTreeSet<&str> = edges.keys().map(|(from, _)| *from).collect();
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        modules.iter().map(|module| (*module, reachable(&edges, module))).collect();
    let reaches = |from: &str, to: &str| reached.get(from).is_some_and(|all| all.contains(to));
    let mut groups: BTreeMap<&str, Vec<&Import>> = BTreeMap::new();
    for ((from, to), import) in &edges {
        if reaches(to, from) {
            let first = modules.iter().find(|other| reaches(from, other) && reaches(other, from));
            groups.entry(first.expect("the module reaches itself")).or_default().push(import);
        }
    }
    groups.into_values().collect()
}

fn describe(cycle: Vec<&Import>) -> Finding {
    let lines: Vec<String> = cycle
        .iter()
        .map(|import| {
            format!("{}:{}: {} uses {}", import.path, import.line, import.from, import.to)
        })
        .collect();
    let what = format!(
        "these modules import each other in a cycle; move what they share, or add an entry with a reason to ALLOWED \
         in {RULE}:\n    {}",
        lines.join("\n    ")
    );
    Finding::new(&cycle[0].path, cycle[0].line, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crate_of(imports: &[(&str, &str)]) -> Crate {
        let import = |(line, (from, to)): (usize, &(&str, &str))| Import {
            from: (*from).to_owned(),
            to: (*to).to_owned(),
            path: format!("a/src/{from}.rs"),
            line,
        };
        Crate { folder: "a".to_owned(), imports: (1..).zip(imports).map(import).collect() }
    }

    #[test]
    fn each_cycle_is_found_with_its_files_and_lines() {
        let one =
            crate_of(&[("b", "c"), ("c", "d"), ("d", "b"), ("d", "e"), ("f", "g"), ("g", "f")]);
        let found = check(&[one], &[]);
        assert_eq!(found.len(), 2, "{found:?}");
        for line in ["b.rs:1: b uses c", "c.rs:2: c uses d", "d.rs:3: d uses b"] {
            assert!(found[0].what.contains(line), "{line}: {}", found[0]);
        }
        assert!(!found[0].what.contains("uses e"), "{}", found[0]);
        assert!(check(&[crate_of(&[("b", "c"), ("c", "d"), ("b", "d")])], &[]).is_empty());
    }

    #[test]
    fn an_allowed_import_breaks_a_cycle_and_an_unused_entry_is_found() {
        let one = || crate_of(&[("b", "c"), ("c", "b"), ("d", "c")]);
        let allow = |from: &'static [&'static str], to: &'static str| Allowed {
            folder: "a",
            from,
            to,
            reason: "they are one type",
        };
        assert!(check(&[one()], &[allow(&["c"], "b")]).is_empty());
        let found = check(&[one()], &[allow(&["c", "d"], "b"), allow(&["d"], "c")]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found.iter().all(|finding| finding.what.contains("is in no cycle")), "{found:?}");
    }
}
