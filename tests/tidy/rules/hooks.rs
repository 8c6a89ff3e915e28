//! The program of `make run` shares its crates with the tests, so it contains their hooks for faults and planted bugs.
//! A hook does nothing until code names its switch. This rule finds product code that does, and hooks that a release
//! would contain.

use super::{Finding, has_word};
use crate::source::Source;

/// The name through which a hook is switched on, and the file that implements the hook.
const SWITCHES: [(&str, &str); 4] = [
    ("plant", "common/types/src/planted.rs"),
    ("fault_points", "common/host/src/fault_points.rs"),
    ("FaultFileSystem", "storage-node/raft-log/src/fault.rs"),
    ("standalone", "storage-node/src/api/standalone.rs"),
];
/// These features change the code of the product itself, and a build of the whole workspace has them.
const FEATURES: [&str; 2] = ["planted-bugs", "fault-points"];

pub fn check(source: &Source) -> Vec<Finding> {
    let mut findings = Vec::new();
    if source.path.starts_with("tests/") {
        return findings;
    }
    for (line, code) in source.code_lines().filter(|(line, _)| !source.is_test(*line)) {
        let mut found = |what: String| findings.push(Finding::new(&source.path, line, what));
        for (switch, file) in SWITCHES {
            if source.path == file {
                if has_word(code, "env") && !code.contains("raft_engine::env") {
                    found("a hook reads the environment: let the test call it".to_owned());
                }
            } else if has_word(code, switch) && !code.starts_with("pub mod ") {
                found(format!("{switch} switches on a hook: use it only in tests"));
            }
        }
    }
    for feature in source.literals.iter().filter(|it| FEATURES.contains(&it.text.as_str())) {
        let code = source.code.lines().nth(feature.line - 1).unwrap_or_default();
        if !(code.contains("all(feature") && code.contains(", debug_assertions)")) {
            let what = "a release could contain this: write all(feature = …, debug_assertions)";
            findings.push(Finding::new(&source.path, feature.line, what));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::Repository;

    fn count(path: &str, code: &str) -> usize {
        check(&Source::new(path, code)).len()
    }

    #[test]
    fn a_switch_is_found_only_in_the_product() {
        let call = "fn f() { rangedb_types::planted::plant(name); }\n";
        assert_eq!(count("cli/src/a.rs", call), 1);
        assert_eq!(count("cli/src/a.rs", "use rangedb_host::fault_points as points;\n"), 1);
        assert_eq!(count("common/types/src/planted.rs", "use std::env::var;\n"), 1);
        assert_eq!(count("cli/src/a.rs", &format!("#[cfg(test)]\nmod tests {{\n{call}}}\n")), 0);
        assert_eq!(count("tests/sim/src/a.rs", call), 0);
    }

    #[test]
    fn a_feature_without_debug_assertions_is_found() {
        let gated = |gate: &str| count("cli/src/a.rs", &format!("#[cfg({gate})]\nfn f() {{}}\n"));
        assert_eq!(gated("feature = \"planted-bugs\""), 1);
        assert_eq!(gated("any(feature = \"fault-points\", debug_assertions)"), 1);
        assert_eq!(gated("all(feature = \"fault-points\", debug_assertions)"), 0);
    }

    #[test]
    fn every_switch_exists() {
        let repository = Repository::open();
        for (switch, file) in SWITCHES {
            assert!(has_word(&repository.text(file), switch), "{file} has no {switch}");
        }
    }
}
