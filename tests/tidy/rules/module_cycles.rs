//! The rooms of a crate import each other without cycles. There are no exceptions.

use super::Finding;
use crate::modules::{Crate, Import};
use std::collections::{BTreeMap, BTreeSet};

/// The folders whose crates are checked.
pub const FOLDERS: [&str; 6] = ["storage-node", "gateway", "placement", "cli", "client", "common"];

type Edges<'a> = BTreeMap<(&'a str, &'a str), &'a Import>;

pub fn check(crates: &[Crate]) -> Vec<Finding> {
    crates.iter().flat_map(cycles).map(describe).collect()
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
fn cycles(one: &Crate) -> Vec<Vec<&Import>> {
    let edges = edges(&one.imports);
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
        "these modules import each other in a cycle; move what they share below them:\n    {}",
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
        let found = check(&[one]);
        assert_eq!(found.len(), 2, "{found:?}");
        for line in ["b.rs:1: b uses c", "c.rs:2: c uses d", "d.rs:3: d uses b"] {
            assert!(found[0].what.contains(line), "{line}: {}", found[0]);
        }
        assert!(!found[0].what.contains("uses e"), "{}", found[0]);
        assert!(check(&[crate_of(&[("b", "c"), ("c", "d"), ("b", "d")])]).is_empty());
    }
}
