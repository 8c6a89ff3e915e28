//! No process runs below the floor of the feature levels, so a path that asks for a level up to the floor is dead. This
//! rule finds those levels outside tests, the applying of log entries, and the readers of stored data.

use super::{Finding, has_word};
use crate::source::Source;

/// Defines the levels and the floor.
pub const DEFINITION: &str = "common/types/src/feature_level.rs";
/// The files and folders that meet what older releases have stored.
const ALLOWED: &[&str] = &[
    DEFINITION,
    "cli/migrate/",
    "common/query/src/dialect.rs",
    "placement/src/state/",
    "storage-node/multiraft/src/store/disk/range_state.rs",
    "storage-node/mvcc/src/state/index_build.rs",
    "storage-node/replica/src/apply.rs",
];

/// The ways to name a level up to the floor in code: by its constant, and by its number.
pub fn names(definition: &Source) -> Vec<String> {
    let constants: Vec<(&str, &str)> = definition
        .code
        .lines()
        .filter_map(|line| line.trim().strip_prefix("pub const ")?.split_once(": Self = Self"))
        .collect();
    let floor = constants.iter().find(|(name, _)| *name == "FLOOR").expect("there is a floor").1;
    let mut names = Vec::new();
    for (name, value) in constants.into_iter().filter(|(_, value)| value.starts_with('(')) {
        let number = value.trim_end_matches(';');
        names.extend([format!("FeatureLevel::{name}"), format!("FeatureLevel{number}")]);
        if floor == format!("::{name};") {
            break;
        }
    }
    names
}

pub fn check(source: &Source, names: &[String]) -> Vec<Finding> {
    if ALLOWED.iter().any(|place| source.path.starts_with(place)) {
        return Vec::new();
    }
    let lines = source.code_lines().filter(|(line, _)| !source.is_test(*line));
    let findings = lines.filter_map(|(line, code)| {
        let name = names.iter().find(|name| has_word(code, name))?;
        let what =
            format!("`{name}` is always active: delete the check, and the path for lower levels");
        Some(Finding::new(&source.path, line, what))
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, code: &str) -> usize {
        let definition = "pub const FIRST: Self = Self(1);\npub const SECOND: Self = Self(2);\n\
                          pub const THIRD: Self = Self(3);\npub const FLOOR: Self = Self::SECOND;\n";
        check(&Source::new(path, code), &names(&Source::new(DEFINITION, definition))).len()
    }

    #[test]
    fn a_level_up_to_the_floor_is_found_in_a_request_path() {
        for level in ["FeatureLevel::FIRST", "FeatureLevel::SECOND", "FeatureLevel(2)"] {
            let code = format!("levels.is_active({level});\n");
            assert_eq!(found("gateway/src/a.rs", &code), 1, "{level}");
            assert_eq!(found("placement/src/state/a.rs", &code), 0, "{level}");
            assert_eq!(found("gateway/src/tests.rs", &code), 0, "{level}");
        }
    }

    #[test]
    fn a_level_above_the_floor_is_allowed() {
        assert_eq!(found("gateway/src/a.rs", "f(FeatureLevel::THIRD, FeatureLevel(3));\n"), 0);
    }
}
