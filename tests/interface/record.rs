//! Compares the recorded lists with today's interface, and adds to them. A line is removed only by hand.

use anyhow::{Context as _, Result, ensure};
use std::collections::BTreeSet;
use std::path::Path;

/// With this variable, new items are added to the lists.
const RECORD: &str = "RANGEDB_TEST_RECORD";

/// Items of an interface, one line each.
pub type Items = BTreeSet<String>;

/// Fails if an item of the list `name` is not among those of today.
pub fn check(name: &str, today: &Items) -> Result<()> {
    let list = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("interface/recorded/{name}.txt"));
    compare(&list, today, std::env::var_os(RECORD).is_some())
}

fn compare(list: &Path, today: &Items, adds: bool) -> Result<()> {
    let name = list.display();
    let text = std::fs::read_to_string(list).with_context(|| format!("cannot read {name}"))?;
    let recorded: Items = text.lines().map(str::to_owned).collect();
    if adds {
        let lines: String = recorded.union(today).flat_map(|item| [item, "\n"]).collect();
        std::fs::write(list, lines)?;
    } else {
        ensure!(!recorded.is_empty(), "{name} is empty: run this test with {RECORD}=1");
        for item in today.difference(&recorded) {
            eprintln!("not recorded yet ({RECORD}=1 adds it): {item}");
        }
    }
    let gone: Vec<&str> = recorded.difference(today).map(String::as_str).collect();
    ensure!(
        gone.is_empty(),
        "these items of {name} have disappeared; see docs/internals/extending.md#break-a-program:\n  {}",
        gone.join("\n  ")
    );
    Ok(())
}

#[test]
fn a_removal_fails_by_name_and_an_addition_does_not() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let list = folder.path().join("list.txt");
    let items = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Items>();
    let recorded = "get --at\nput --ttl\n";
    std::fs::write(&list, recorded)?;

    compare(&list, &items(&["get --at", "get --new", "put --ttl"]), false)?;
    ensure!(std::fs::read_to_string(&list)? == recorded, "a check changes no list");

    let renamed = items(&["get --at", "put --lifetime"]);
    for adds in [false, true] {
        let error = compare(&list, &renamed, adds).err().context("a renamed flag passes")?;
        ensure!(error.to_string().ends_with(":\n  put --ttl"), "{error}");
    }
    ensure!(std::fs::read_to_string(&list)? == "get --at\nput --lifetime\nput --ttl\n");

    std::fs::write(&list, "")?;
    ensure!(compare(&list, &renamed, false).is_err(), "an empty list protects nothing");
    Ok(())
}
