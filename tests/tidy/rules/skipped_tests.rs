//! Cargo builds no test program for an example, or for a target with `test = false`. A test there would never run.

use super::Finding;
use crate::repository::Text;
use crate::source::Source;

/// The beginnings of the paths for which this manifest builds no tests: the folders of examples and of a library, and
/// the main file of a program.
pub fn untested_paths(manifest: &Text) -> Vec<String> {
    let folder = manifest.path.trim_end_matches("Cargo.toml");
    let mut paths = vec![format!("{folder}examples/")];
    for table in manifest.content.split("\n[").filter(|table| table.contains("\ntest = false")) {
        let given = table.lines().find_map(|line| line.strip_prefix("path = "));
        let given = given.map(|path| path.trim_matches('"'));
        let path = if table.starts_with("lib]") {
            given.unwrap_or("src/lib.rs").trim_end_matches("lib.rs")
        } else {
            given.unwrap_or("src/main.rs")
        };
        paths.push(format!("{folder}{path}"));
    }
    paths
}

pub fn check(source: &Source, untested_paths: &[String]) -> Vec<Finding> {
    if !untested_paths.iter().any(|path| source.path.starts_with(path)) {
        return Vec::new();
    }
    let what = "this test never runs: move it to a tested library, or remove `test = false`";
    let marks = ["#[test]", "#[tokio::test", "#[cfg(test)]"];
    let tests = source.code_lines().filter(|(_, code)| marks.iter().any(|it| code.contains(it)));
    tests.map(|(line, _)| Finding::new(&source.path, line, what)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_found_only_where_cargo_builds_none() {
        let program = "[[bin]]\npath = \"src/tool.rs\"\ntest = false";
        for (target, path, count) in [
            ("[lib]\ntest = false", "a/src/deep/file.rs", 1),
            ("[lib]\ntest = false", "a/tests/main.rs", 0),
            ("[lib]\ndoctest = false", "a/src/lib.rs", 0),
            (program, "a/src/tool.rs", 1),
            (program, "a/src/lib.rs", 0),
            ("", "a/examples/bank.rs", 1),
        ] {
            let content = format!("[package]\n{target}\n");
            let untested = untested_paths(&Text { path: "a/Cargo.toml".to_owned(), content });
            let source = Source::new(path, "#[test]\nfn it_works() {}\n");
            assert_eq!(check(&source, &untested).len(), count, "{target} {path}");
        }
    }
}
