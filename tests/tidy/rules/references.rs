//! Documents name only what exists: the targets of links with their anchors, paths, tests and `make` targets. So do
//! other files when they name a page.

use super::Finding;
use crate::markdown::{Markdown, Part};
use crate::repository::Text;
use crate::source::Source;
use std::collections::{BTreeMap, BTreeSet};

/// Files with these endings belong to the repository, and may be named by the end of their path. Other names, such
/// as `ca.crt` or `node.toml`, are a user's files unless they begin with a folder of the repository.
const SOURCE_ENDINGS: [&str; 5] = [".rs", ".py", ".sh", ".proto", ".md"];
/// Files besides Rust that define names. Scripts and settings only mention tests, and may be out of date themselves.
const DEFINING_ENDINGS: [&str; 2] = [".py", ".proto"];
/// A name in snake case is looked up if it has this many words. Shorter ones are rarely tests, and often of other
/// projects.
const NAME_WORDS_MIN: usize = 3;
/// Metrics, whose series have endings that no source spells out.
const METRIC_PREFIX: &str = "rangedb_";
/// The tests of the rules name files that do not exist.
const EXAMPLES: &str = "tests/tidy/";
/// Its upgrade steps have the names of what was removed.
const CHANGELOG: &str = "CHANGELOG.md";

/// What the repository has.
#[derive(Default)]
pub struct Index {
    /// Files and folders; the root is "".
    paths: BTreeSet<String>,
    pages: BTreeMap<String, Markdown>,
    /// The names in snake case that occur in code, outside of comments.
    names: BTreeSet<String>,
    make_targets: BTreeSet<String>,
}

impl Index {
    /// `paths` also has the files that are not text.
    pub fn new(paths: &[String], texts: &[Text]) -> Self {
        let mut index = Self::default();
        index.paths.insert(String::new());
        for path in paths {
            index.paths.extend(path.match_indices('/').map(|(at, _)| path[..at].to_owned()));
            index.paths.insert(path.clone());
        }
        for Text { path, content } in texts {
            if has_ending(path, &[".md"]) {
                index.pages.insert(path.clone(), Markdown::parse(content));
            } else if has_ending(path, &[".rs"]) {
                let source = Source::new(path, content);
                index.add_names(&source.code);
                // The names of settings and of JSON fields.
                index.names.extend(source.literals.into_iter().map(|literal| literal.text));
            } else if has_ending(path, &DEFINING_ENDINGS) {
                for line in content.lines() {
                    index.add_names(before(before(line, "#"), "//"));
                }
            } else if path == "Makefile" {
                index.add_make_targets(content);
            }
        }
        index
    }

    fn add_names(&mut self, code: &str) {
        let words = code.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        self.names.extend(words.filter(|word| word.contains('_')).map(str::to_owned));
    }

    fn add_make_targets(&mut self, makefile: &str) {
        let rules = makefile.lines().filter(|line| line.starts_with(char::is_lowercase));
        for (targets, rest) in rules.filter_map(|line| line.split_once(':')) {
            if !rest.starts_with('=') && !targets.contains('=') {
                self.make_targets.extend(targets.split_whitespace().map(str::to_owned));
            }
        }
    }

    fn check_link(&self, page: &str, link: &str) -> Option<String> {
        if link.contains(':') {
            return None;
        }
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { Some(page.to_owned()) } else { resolve(page, file) };
        let Some(target) = target.filter(|target| self.paths.contains(target)) else {
            return Some(format!("the link `{link}` leads to no file: correct it"));
        };
        let anchors = &self.pages.get(&target)?.anchors;
        (!anchor.is_empty() && !anchors.contains(anchor))
            .then(|| format!("the link `{link}` leads to no heading: correct it"))
    }

    fn check_path(&self, word: &str) -> Option<String> {
        let path = word.trim_start_matches("./").trim_end_matches(['/', '.']);
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
        let (first, rest) = path.split_once('/').unwrap_or(("", path));
        // Such as `gateway/2` and `gateway/ADDRESS`.
        let is_process = rest.chars().all(|c| c.is_ascii_digit() || c.is_ascii_uppercase());
        if !path.chars().all(is_plain) || word.starts_with('/') || is_process {
            return None;
        }
        let begins_at_root = !first.is_empty() && self.paths.contains(first);
        let is_source = has_ending(path, &SOURCE_ENDINGS) && !SOURCE_ENDINGS.contains(&path);
        // The histories in `testdata` are named like tests; other text files are the output of programs.
        let is_history = has_ending(path, &[".txt"]) && path.contains('_');
        if !(begins_at_root || is_source || is_history) || self.paths.contains(path) {
            return None;
        }
        let end = format!("/{path}");
        (!self.paths.iter().any(|known| known.ends_with(&end)))
            .then(|| format!("`{path}` is no file or folder of the repository: correct the path"))
    }

    /// `…` stands for a part of the name that is left out.
    fn check_name(&self, span: &str) -> Option<String> {
        let name = span.rsplit("::").next()?;
        let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_…".contains(c);
        let words = name.split('_').filter(|word| !word.is_empty()).count();
        let is_other = name.starts_with('_') || name.starts_with(METRIC_PREFIX);
        if !name.chars().all(is_part) || words < NAME_WORDS_MIN || is_other {
            return None;
        }
        let exists = match name.split_once('…') {
            None => self.names.contains(name),
            Some((start, end)) => (self.names.iter())
                .any(|known| known.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))),
        };
        (!exists).then(|| format!("`{name}` is no test or other name in the code: correct it"))
    }

    fn check_make(&self, code: &str) -> Vec<String> {
        let is_variable = |word: &&str| word.contains('=');
        let is_target = |word: &&str| word.starts_with(|c: char| c.is_ascii_lowercase());
        let mut unknown = Vec::new();
        for command in before(code, "#").split(['&', ';', '|']) {
            let is_prefix = |word: &&str| ["$", "sudo"].contains(word) || is_variable(word);
            let mut words = command.split_whitespace().skip_while(is_prefix);
            if words.next() == Some("make") {
                let targets = words.filter(|word| !is_variable(word)).take_while(is_target);
                unknown.extend(targets.filter(|target| !self.make_targets.contains(*target)));
            }
        }
        let finding = |target| format!("`make {target}` is no target of the Makefile: correct it");
        unknown.into_iter().map(finding).collect()
    }

    fn check_code(&self, code: &str) -> Vec<String> {
        let words = code.split(|c: char| c.is_whitespace() || "\"'(),;=".contains(c));
        let mut found: Vec<String> = words.filter_map(|word| self.check_path(word)).collect();
        found.extend(self.check_make(code));
        found
    }
}

fn has_ending(path: &str, endings: &[&str]) -> bool {
    endings.iter().any(|ending| path.ends_with(ending))
}

fn before<'a>(text: &'a str, mark: &str) -> &'a str {
    text.split_once(mark).map_or(text, |(start, _)| start)
}

/// The path from the root of what `page` calls `link`; `None` if it lies outside.
fn resolve(page: &str, link: &str) -> Option<String> {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in link.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop()?;
        } else {
            parts.push(part);
        }
    }
    Some(parts.join("/"))
}

pub fn check(text: &Text, index: &Index) -> Vec<Finding> {
    let Some(page) = index.pages.get(&text.path) else {
        return check_named_pages(text, index);
    };
    let mut found: Vec<(usize, String)> = Vec::new();
    for Part { line, text: link } in &page.links {
        found.extend(index.check_link(&text.path, link).map(|what| (*line, what)));
    }
    for Part { line, text: span } in page.spans.iter().filter(|_| text.path != CHANGELOG) {
        found.extend(index.check_name(span).map(|what| (*line, what)));
    }
    for Part { line, text: code } in page.spans.iter().chain(&page.block_lines) {
        found.extend(index.check_code(code).into_iter().map(|what| (*line, what)));
    }
    found.sort();
    found.into_iter().map(|(line, what)| Finding::new(&text.path, line, what)).collect()
}

/// Checks the pages that comments and messages name.
fn check_named_pages(text: &Text, index: &Index) -> Vec<Finding> {
    let mut findings = Vec::new();
    if text.path.starts_with(EXAMPLES) {
        return findings;
    }
    for (line, content) in (1..).zip(text.content.lines()) {
        let words = content.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c));
        let pages = words.filter(|word| word.starts_with("docs/"));
        let found = pages.filter_map(|page| index.check_path(page));
        findings.extend(found.map(|what| Finding::new(&text.path, line, what)));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [(&str, &str); 6] = [
        ("Makefile", "flags := a\nrun test-long: setup ## Serve\n\techo lost: x\n"),
        ("docs/b.md", "# The `b` page\n## Limits\n## Limits\n```\n# Comment\n```\n"),
        ("gateway/src/lib.rs", "fn a_write_is_applied_once() {} // a_test_that_was_removed\n"),
        ("gateway/src/settings.rs", "const NAME: &str = \"node_dead_after\";\n"),
        ("gateway/testdata/late_retry.txt", ""),
        ("tests/test_a.py", "def test_seats_are_sold():  # test_that_was_removed\n"),
    ];

    fn found(path: &str, content: &str) -> Vec<String> {
        let text = |(path, content): (&str, &str)| Text {
            path: path.to_owned(),
            content: content.to_owned(),
        };
        let texts: Vec<Text> = FILES.into_iter().chain([(path, content)]).map(text).collect();
        let paths: Vec<String> = texts.iter().map(|text| text.path.clone()).collect();
        let index = Index::new(&paths, &texts);
        check(&text((path, content)), &index).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn what_does_not_exist_is_found_with_its_line() {
        for (content, words) in [
            ("[a](c.md)", "`c.md` leads to no file"),
            ("![a](images/c.svg)", "leads to no file"),
            ("[a](docs/b.md)", "leads to no file"),
            ("[a](../../Makefile)", "leads to no file"),
            ("[`a`](b.md#comment)", "`b.md#comment` leads to no heading"),
            ("[a](b.md#limits-2)", "leads to no heading"),
            ("[a](#limits)", "leads to no heading"),
            ("`gateway/src/watch`", "`gateway/src/watch` is no file"),
            ("`early_retry.txt`", "`early_retry.txt` is no file"),
            ("`ib.rs`", "`ib.rs` is no file"),
            ("`python3 ./tests/b.py --fast`", "`tests/b.py` is no file"),
            ("`a_write_is_applied`", "`a_write_is_applied` is no test"),
            ("`writes::a_test_that_was_removed`", "is no test"),
            ("`test_that_was_removed`", "is no test"),
            ("`a_read_is…`", "`a_read_is…` is no test"),
            ("`…is_applied_twice`", "is no test"),
            ("`make flags`", "`make flags` is no target"),
            ("`make\nlost`", "`make lost` is no target"),
            ("`cd a && CI=true make PART=a run walk`", "`make walk` is no target"),
        ] {
            let found = found("docs/a.md", &format!("# A\nSee {content}.\n"));
            assert_eq!(found.len(), 1, "{content}: {found:?}");
            assert!(found[0].starts_with("docs/a.md:2: ") && found[0].contains(words), "{found:?}");
        }
    }

    #[test]
    fn what_exists_or_is_not_of_the_repository_passes() {
        let content = "# A
            [a](b.md#the-b-page) [a](b.md#limits-1) [a](#a) [a](../gateway/) [a](https://example.com/c.md) `[a](c)`
            `gateway/src/` `src/lib.rs` `late_retry.txt` `.rs` `gateway/*.rs` `gateway/2` `/etc/a.sh` `orders/1` `ca.crt`
            `a_write_is_applied_once` `a_write_is…` `…is_applied_once` `a_write_…_once` `test_seats_are_sold`
            `node_dead_after` `rangedb_node_reads_total` `commit_ts` `report.txt` `gateway/ID`
            `make` `make test-long PART=a`, to make sure";
        assert_eq!(found("docs/a.md", content), [""; 0]);
    }

    #[test]
    fn commands_in_blocks_are_checked() {
        let content = "```sh\n$ make run  # make sure\n$ make walk\ngateway/run.sh\n[a](b)\n```\n";
        let found = found("README.md", content);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("README.md:3: `make walk`"), "{found:?}");
        assert!(found[1].starts_with("README.md:4: `gateway/run.sh`"), "{found:?}");
    }

    #[test]
    fn a_page_that_code_names_must_exist() {
        let found = found("gateway/src/a.rs", "// See docs/b.md.\n// Why: (`docs/c.md`).\n");
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("gateway/src/a.rs:2: `docs/c.md`"), "{found:?}");
    }
}
