//! Names that were replaced must not return. This rule searches code, documents and wire definitions for them. The list
//! is `retired_names.tsv`: the old name, its replacement, and `part` if the old name is also forbidden as a part of
//! other names, in any case.

use super::Finding;
use crate::repository::Text;
use std::collections::HashMap;

pub const LIST: &str = include_str!("retired_names.tsv");
const CHECKED: [&str; 6] = [".rs", ".proto", ".md", ".py", ".sh", ".toml"];
/// The steps of upgrades, and the conversion of stored records.
const EXEMPT: [&str; 2] = ["CHANGELOG.md", "cli/migrate/src/conversion/placement/records.rs"];

/// The replacements by old name.
pub struct RetiredNames<'a> {
    names: HashMap<&'a str, &'a str>,
    /// The old names are in lower case.
    parts: HashMap<&'a str, &'a str>,
}

impl<'a> RetiredNames<'a> {
    pub fn parse(list: &'a str) -> Self {
        let mut retired = Self { names: HashMap::new(), parts: HashMap::new() };
        for line in list.lines() {
            let mut columns = line.split('\t');
            let (Some(old), Some(new)) = (columns.next(), columns.next()) else { continue };
            let is_part = columns.next() == Some("part");
            let names = if is_part { &mut retired.parts } else { &mut retired.names };
            names.insert(old, new);
        }
        retired
    }

    /// The retired name in an identifier, and its replacement.
    fn find(&self, identifier: &str) -> Option<(String, &'a str)> {
        if let Some(new) = self.names.get(identifier) {
            return Some((identifier.to_owned(), *new));
        }
        parts(identifier).into_iter().find_map(|part| {
            let new = *self.parts.get(part.as_str())?;
            Some((part, new))
        })
    }
}

/// The words of a name such as `range_jobs` or `RangeJobs`, in lower case.
fn parts(identifier: &str) -> Vec<String> {
    let (mut parts, mut part, mut after_lower) = (Vec::new(), String::new(), false);
    for character in identifier.chars() {
        let begins = character == '_' || (after_lower && character.is_ascii_uppercase());
        if begins && !part.is_empty() {
            parts.push(std::mem::take(&mut part));
        }
        if character != '_' {
            part.push(character.to_ascii_lowercase());
        }
        after_lower = !character.is_ascii_uppercase();
    }
    parts.extend(Some(part).filter(|part| !part.is_empty()));
    parts
}

pub fn check(text: &Text, retired: &RetiredNames<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let is_checked = CHECKED.iter().any(|ending| text.path.ends_with(ending));
    if !is_checked || EXEMPT.contains(&text.path.as_str()) {
        return findings;
    }
    for (index, line) in text.content.lines().enumerate() {
        let names = line.split(|c: char| !c.is_alphanumeric() && c != '_');
        for (old, new) in names.filter(|name| !name.is_empty()).filter_map(|it| retired.find(it)) {
            let what = format!("`{old}` is a retired name: use `{new}`");
            findings.push(Finding::new(&text.path, index + 1, what));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, content: &str) -> Vec<String> {
        let list = "Gizmo\tDevice\nzap_all\tdelete_all\ndoodad\tsmall device\tpart\n";
        let retired = RetiredNames::parse(list);
        let text = Text { path: path.to_owned(), content: content.to_owned() };
        check(&text, &retired).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn retired_names_are_found_with_their_replacement() {
        for (path, line, words) in [
            ("a.rs", "let gizmo = Gizmo::Now;", "`Gizmo` is a retired name: use `Device`"),
            ("a.proto", "rpc zap_all(X)", "use `delete_all`"),
            (
                "docs/a.md",
                "each `DoodadList` has",
                "`doodad` is a retired name: use `small device`",
            ),
            ("a.py", "self._doodad_id = 1", "use `small device`"),
        ] {
            let found = found(path, &format!("\n{line}\n"));
            assert_eq!(found.len(), 1, "{line}: {found:?}");
            assert!(found[0].starts_with(&format!("{path}:2: ")), "{found:?}");
            assert!(found[0].contains(words), "{found:?}");
        }
    }

    #[test]
    fn longer_words_and_other_files_are_free() {
        assert!(found("a.rs", "Gizmos zap_all_of_it doodads Doodadish").is_empty());
        assert!(found("a.svg", "Gizmo").is_empty());
    }

    #[test]
    fn the_changelog_may_have_retired_names() {
        assert!(found("CHANGELOG.md", "`Gizmo` is removed").is_empty());
        assert_eq!(found("client/rust/src/lib.rs", "pub type Gizmo = Device;").len(), 1);
    }

    #[test]
    fn the_list_is_sorted_and_no_replacement_is_retired() {
        let retired = RetiredNames::parse(LIST);
        let old: Vec<&str> = LIST.lines().filter_map(|line| line.split('\t').next()).collect();
        assert!(old.is_sorted() && old.windows(2).all(|pair| pair[0] != pair[1]), "{old:?}");
        assert_eq!(old.len(), retired.names.len() + retired.parts.len());
        for new in retired.names.values().chain(retired.parts.values()) {
            let again = new.split(' ').find_map(|word| retired.find(word));
            assert!(again.is_none(), "{new}: {again:?}");
        }
    }
}
