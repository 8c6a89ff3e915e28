//! The features that cargo resolves for the usual commands. A crate is compiled again for each set of features, and so is
//! every crate that depends on it.

use crate::repository::Repository;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// What `cargo tree` prints: a line for each crate, with its features.
fn tree(arguments: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the root folder");
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--color=never", "--format={p} [{f}]"])
        // Without a target, the tree merges a crate of build scripts with the same crate of programs.
        .arg("--target=host-tuple")
        .args(arguments.split(' '))
        .current_dir(root)
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8_lossy(&output.stdout);
    printed.replace(&format!("({}", root.display()), "(").replace(" (*)", "")
}

fn crates(selection: &str) -> BTreeSet<String> {
    tree(&format!("--prefix=none {selection}")).lines().map(str::to_owned).collect()
}

#[test]
fn the_tests_reuse_the_crates_of_a_build() {
    let (built, tested) = (crates("--workspace --edges=no-dev"), crates("--workspace"));
    assert!(built.len() > 100, "the crates were not found");
    let changed: Vec<_> = built.difference(&tested).collect();
    assert!(
        changed.is_empty(),
        "dev-dependencies add features to {changed:#?}: name them in [dependencies] of tests/Cargo.toml"
    );
}

/// Every user of RocksDB depends on `rangedb-rocksdb-env`, so no selection of packages has fewer features than it has.
#[test]
fn every_selection_of_packages_shares_one_build_of_rocksdb() {
    let workspace = crates("--workspace");
    let fewest = tree("-p rangedb-rocksdb-env --edges=no-dev --prefix=depth --no-dedupe");
    let depth_and_crate = |line: &str| {
        let (depth, rest) = line.split_at(line.find(char::is_alphabetic).expect("a name"));
        (depth.parse::<u32>().expect("a depth"), rest.to_owned())
    };
    let mut lines =
        fewest.lines().skip_while(|it| !it.starts_with("1librocksdb-sys ")).map(depth_and_crate);
    let (_, rocksdb) = lines.next().expect("librocksdb-sys is a dependency");
    let mut needed = BTreeSet::from([rocksdb]);
    needed.extend(lines.take_while(|(depth, _)| *depth > 1).map(|(_, it)| it));
    assert!(needed.iter().any(|it| it.starts_with("bindgen ")), "{needed:?}");
    let changed: Vec<_> = needed.difference(&workspace).collect();
    assert!(
        changed.is_empty(),
        "the workspace adds features to {changed:#?}: name them in common/folder/rocksdb-env/Cargo.toml"
    );
}

#[test]
fn release_programs_contain_nothing_of_the_simulation() {
    let repository = Repository::open();
    let script = repository.text("deploy/build.sh");
    let (_, rest) = script.split_once("build --release --bins ").expect("the build of a release");
    let (packages, _) = rest.split_once(')').expect("the end of its arguments");
    let released = tree(&format!("--edges=no-dev {packages}"));
    let workspace = tree("--edges=no-dev --workspace");
    let hooks = ["planted-bugs", "fault-points", "fault-injection", "test-util"];
    for part in hooks.into_iter().chain(["(/tests", "corosensei"]) {
        assert!(workspace.contains(part), "{part} has another name now");
        assert!(!released.contains(part), "a release contains {part}");
    }
    // A release of the whole workspace has the features, which take effect only with debug assertions.
    let manifest = repository.text("Cargo.toml");
    let mut tables = manifest.split("\n[").filter(|it| it.starts_with("profile.release"));
    assert!(
        !tables.any(|it| it.contains("debug-assertions = true")),
        "a release has debug assertions"
    );
}
