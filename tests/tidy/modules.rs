//! The imports between the rooms of each crate, read from `use` declarations and from paths in code.
//!
//! A room is a child of the crate root, or a folder at any depth, with all modules inside it. Names that the parent of
//! two rooms imports or re-exports count as imports of the room that defines them. Tests and simulations are left out.
//! Limitation: in an inline module, `super` is resolved as in the file around it.

use crate::lexer::is_word;
use crate::source::Source;
use std::collections::{BTreeMap, BTreeSet};

const ROOT_FILES: [&str; 2] = ["lib.rs", "main.rs"];

/// A place where a room uses another room of the same parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    pub from: String,
    pub to: String,
    pub path: String,
    pub line: usize,
}

pub struct Crate {
    /// The folder that contains `src`.
    pub folder: String,
    pub imports: Vec<Import>,
}

/// Every crate with a library below one of these folders.
pub fn crates(sources: &[Source], folders: &[&str]) -> Vec<Crate> {
    let folder_of = |source: &Source| Some(source.path.strip_suffix("/src/lib.rs")?.to_owned());
    let inside = |folder: &String| {
        folders.iter().any(|parent| folder == parent || folder.starts_with(&format!("{parent}/")))
    };
    let found = sources.iter().filter_map(folder_of).filter(inside);
    found.map(|folder| Crate { imports: imports(&folder, sources), folder }).collect()
}

fn imports(folder: &str, sources: &[Source]) -> Vec<Import> {
    let src = format!("{folder}/src/");
    let files: Vec<(Vec<String>, &Source)> = sources
        .iter()
        .filter_map(|source| Some((module_path(source.path.strip_prefix(&src)?), source)))
        .collect();
    let folders: BTreeSet<&[String]> =
        files.iter().filter_map(|(path, _)| Some(path.split_last()?.1)).collect();
    folders.iter().flat_map(|parent| imports_below(parent, &files, &folders)).collect()
}

fn imports_below(
    parent: &[String],
    files: &[(Vec<String>, &Source)],
    folders: &BTreeSet<&[String]>,
) -> Vec<Import> {
    let files: Vec<(Vec<String>, &Source)> = files
        .iter()
        .filter_map(|(path, source)| Some((path.strip_prefix(parent)?.to_vec(), *source)))
        .collect();
    let path_of = |room: &String| [parent, std::slice::from_ref(room)].concat();
    let is_room = |name: &&String| parent.is_empty() || folders.contains(path_of(name).as_slice());
    let rooms: BTreeSet<&String> =
        files.iter().filter_map(|(path, _)| path.first()).filter(is_room).collect();
    let root_names = root_names(&files, &rooms);
    let mut found = Vec::new();
    for (module, source) in &files {
        let Some(from) = module.first().filter(is_room) else { continue };
        for (path, offset) in absolute_paths(&source.code, &[parent, module].concat()) {
            let Some(name) = path.strip_prefix(parent).and_then(<[_]>::first) else { continue };
            let to = root_names.get(name).unwrap_or(name);
            let line = source.line_of(offset);
            if to != from && rooms.contains(to) && !source.is_test(line) {
                let [from, to] = [from, to].map(|room| path_of(room).join("/"));
                found.push(Import { from, to, path: source.path.clone(), line });
            }
        }
    }
    found
}

/// `a/mod.rs` is module `a`, `a/b.rs` is `a::b`, and `lib.rs` is the root, with an empty path.
fn module_path(file: &str) -> Vec<String> {
    if ROOT_FILES.contains(&file) {
        return Vec::new();
    }
    let file = file.trim_end_matches(".rs").trim_end_matches("/mod");
    file.split('/').map(str::to_owned).collect()
}

/// The names that the root files import from their modules, with these modules.
fn root_names(
    files: &[(Vec<String>, &Source)],
    modules: &BTreeSet<&String>,
) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    for (_, source) in files.iter().filter(|(path, _)| path.is_empty()) {
        for (at, _) in source.code.match_indices("use ") {
            let mut paths = Vec::new();
            if at == 0 || !is_word(source.code.as_bytes()[at - 1]) {
                PathParser { code: &source.code, paths: &mut paths }.parse(at + 4, Vec::new());
            }
            for (mut path, _) in paths {
                path.retain(|part| part != "crate" && part != "self");
                let Some(name) = path.last().cloned() else { continue };
                if path.len() > 1 && modules.contains(&path[0]) && !modules.contains(&name) {
                    names.insert(name, path.swap_remove(0));
                }
            }
        }
    }
    names
}

/// Every path that begins with `crate` or `super`, from the crate root, and where its last part is.
fn absolute_paths(code: &str, module: &[String]) -> Vec<(Vec<String>, usize)> {
    let mut paths = Vec::new();
    for start in ["crate::", "super::"] {
        for (at, _) in code.match_indices(start) {
            // The middle of `super::super::a` belongs to the path before it.
            let inside = at > 0 && is_word(code.as_bytes()[at - 1]);
            if !inside && !code[..at].ends_with("::") {
                PathParser { code, paths: &mut paths }.parse(at, Vec::new());
            }
        }
    }
    for (path, _) in &mut paths {
        let ups = path.iter().take_while(|part| *part == "super").count();
        let relative = path.split_off(ups.max(1));
        let kept = if ups == 0 { 0 } else { module.len().saturating_sub(ups) };
        *path = module[..kept].iter().cloned().chain(relative).collect();
    }
    paths
}

/// Reads one path, or all paths of a `use` tree.
struct PathParser<'a> {
    code: &'a str,
    paths: &'a mut Vec<(Vec<String>, usize)>,
}

impl PathParser<'_> {
    /// Adds the paths that begin at an offset, with the parts read before; returns the offset after them. An alias is
    /// added as the last part.
    fn parse(&mut self, at: usize, mut parts: Vec<String>) -> usize {
        let mut at = self.skip_spaces(at);
        if self.code[at..].starts_with('{') {
            at = self.skip_spaces(at + 1);
            while !self.code[at..].starts_with('}') {
                let end = self.parse(at, parts.clone());
                let end = self.skip_spaces(end);
                let next = if self.code[end..].starts_with(',') { end + 1 } else { end };
                if next == at {
                    return at;
                }
                at = self.skip_spaces(next);
            }
            return at + 1;
        }
        let name = self.name(at);
        let mut end = at + name.len();
        if !name.is_empty() {
            parts.push(name);
        }
        if self.code[end..].starts_with("::") && end > at {
            return self.parse(end + 2, parts);
        }
        let after = self.skip_spaces(end);
        if self.code[after..].starts_with("as ") {
            let alias_at = self.skip_spaces(after + 3);
            let alias = self.name(alias_at);
            end = alias_at + alias.len();
            parts.push(alias);
        }
        self.paths.push((parts, at));
        end
    }

    fn name(&self, at: usize) -> String {
        self.code[at..].chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
    }

    fn skip_spaces(&self, at: usize) -> usize {
        at + self.code[at..].len() - self.code[at..].trim_start().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn imports_of(files: &[(&str, &str)]) -> Vec<(String, String, usize)> {
        let sources: Vec<_> = files.iter().map(|(path, text)| Source::new(path, text)).collect();
        let crates = crates(&sources, &["a"]);
        assert_eq!(crates.len(), 1);
        let imports = crates[0].imports.iter();
        imports.map(|it| (it.from.clone(), it.to.clone(), it.line)).collect()
    }

    fn import(from: &str, to: &str, line: usize) -> (String, String, usize) {
        (from.to_owned(), to.to_owned(), line)
    }

    const LIB: &str =
        "mod one;\nmod two;\nmod three;\npub use three::{Three, inner::Deep as Other};\n";

    #[test]
    fn use_trees_and_paths_in_code_are_imports() {
        let one = "use crate::{\n    two::{A, b::C},\n    three::D,\n};\nfn f() {\n    super::two::g();\n}\n";
        let files = [
            ("a/src/lib.rs", LIB),
            ("a/src/one.rs", one),
            ("a/src/two/mod.rs", ""),
            ("a/src/three.rs", ""),
        ];
        let found = imports_of(&files);
        let two = import("one", "two", 2);
        assert_eq!(found, [two.clone(), two, import("one", "three", 3), import("one", "two", 6)]);
    }

    #[test]
    fn names_of_the_root_belong_to_the_module_that_defines_them() {
        let one = "use crate::{Three, Unknown};\n";
        let files = [("a/src/lib.rs", LIB), ("a/src/one.rs", one), ("a/src/three/mod.rs", "")];
        assert_eq!(imports_of(&files), [import("one", "three", 1)]);
    }

    #[test]
    fn modules_inside_a_module_are_a_part_of_it() {
        let inner = "use super::Sibling;\nuse super::super::three::X;\nuse crate::one::Y;\n";
        let files = [("a/src/lib.rs", LIB), ("a/src/one/inner.rs", inner), ("a/src/three.rs", "")];
        assert_eq!(imports_of(&files), [import("one", "three", 2)]);
    }

    #[test]
    fn folders_are_rooms_at_every_depth() {
        let files = [
            ("a/src/lib.rs", LIB),
            ("a/src/one/mod.rs", "pub use right::Y;\n"),
            ("a/src/one/file.rs", "use super::left::X;\n"),
            ("a/src/one/left/x.rs", "use crate::one::{Y, file::Z};\n"),
            ("a/src/one/right/y.rs", ""),
        ];
        assert_eq!(imports_of(&files), [import("one/left", "one/right", 1)]);
    }

    #[test]
    fn tests_and_comments_import_nothing() {
        let one = "// crate::two::a\n#[cfg(test)]\nmod tests {\n    use crate::two::B;\n}\npub(crate) struct C;\n";
        let files = [("a/src/lib.rs", LIB), ("a/src/one.rs", one), ("a/src/two.rs", "")];
        assert!(imports_of(&files).is_empty());
    }
}
