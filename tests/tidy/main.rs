//! House rules that neither the compiler nor the linter checks, applied to every file of the repository.
//!
//! Invariants: a rule reports file and line of every finding, names the remedy, and has a test that proves that it
//! detects violations. The rules use only the standard library, read the repository and write nothing.

mod features;
mod lexer;
mod markdown;
mod modules;
mod regions;
mod repository;
mod rules;
mod source;

use repository::Repository;
use rules::Finding;

/// Fails with one line per finding.
fn report(findings: Vec<Finding>) {
    let lines: Vec<String> = findings.iter().map(ToString::to_string).collect();
    assert!(lines.is_empty(), "{} findings\n{}", lines.len(), lines.join("\n"));
}

fn check_every_source(check: impl Fn(&source::Source) -> Vec<Finding>) {
    let sources = Repository::open().sources();
    assert!(sources.len() > 20, "the sources were not found");
    report(sources.iter().flat_map(check).collect());
}

#[test]
fn files_and_functions_are_short() {
    check_every_source(rules::size::check);
}

#[test]
fn modules_begin_with_a_module_comment() {
    check_every_source(rules::docs::check_module);
}

#[test]
fn nothing_is_left_unfinished_or_unchecked() {
    check_every_source(rules::words::check_code);
}

#[test]
fn tests_do_not_sleep() {
    check_every_source(rules::sleeps::check);
}

#[test]
fn only_tests_switch_on_faults_and_planted_bugs() {
    check_every_source(rules::hooks::check);
}

#[test]
fn metric_names_have_component_thing_and_unit() {
    check_every_source(rules::metrics::check);
}

#[test]
fn modules_respect_their_borders() {
    check_every_source(rules::borders::check_source);
}

#[test]
fn crates_respect_their_borders() {
    let repository = Repository::open();
    let manifests = repository.texts_named("Cargo.toml");
    assert!(manifests.len() > 5, "the manifests were not found");
    report(manifests.iter().flat_map(rules::borders::check_manifest).collect());
}

#[test]
fn modules_do_not_import_each_other_in_cycles() {
    let sources = Repository::open().sources();
    let crates = modules::crates(&sources, &rules::module_cycles::FOLDERS);
    assert!(crates.len() > 5, "the crates were not found");
    report(rules::module_cycles::check(&crates));
}

#[test]
fn modules_are_only_imported_where_allowed() {
    let sources = Repository::open().sources();
    let crates = modules::crates(&sources, &rules::module_cycles::FOLDERS);
    report(crates.iter().flat_map(rules::borders::check_imports).collect());
}

#[test]
fn every_border_is_for_an_existing_place() {
    report(rules::borders::check_places(&Repository::open().sources()));
}

#[test]
fn no_test_lies_where_cargo_builds_none() {
    use rules::skipped_tests::{check, untested_paths};
    let manifests = Repository::open().texts_named("Cargo.toml");
    let untested: Vec<String> = manifests.iter().flat_map(untested_paths).collect();
    check_every_source(|source| check(source, &untested));
}

#[test]
fn every_script_of_tests_is_in_a_part() {
    report(rules::unlisted_scripts::check(&Repository::open().texts()));
}

#[test]
fn no_request_path_asks_for_a_level_up_to_the_floor() {
    use rules::old_levels::{DEFINITION, check, names};
    let definition = Repository::open().text(DEFINITION);
    let names = names(&source::Source::new(DEFINITION, &definition));
    assert!(names.iter().any(|name| name == "FeatureLevel::FIRST"), "the levels were not found");
    check_every_source(|source| check(source, &names));
}

#[test]
fn the_time_of_a_call_is_divided_in_one_file() {
    check_every_source(rules::deadlines::check);
    report(Repository::open().texts().iter().flat_map(rules::deadlines::check_client).collect());
}

#[test]
fn no_retired_name_returns() {
    use rules::retired_names::{LIST, RetiredNames, check};
    let retired = RetiredNames::parse(LIST);
    let texts = Repository::open().texts();
    report(texts.iter().flat_map(|text| check(text, &retired)).collect());
}

#[test]
fn no_file_names_a_place_outside_the_project() {
    let repository = Repository::open();
    report(repository.texts().iter().flat_map(rules::words::check_text).collect());
}

#[test]
fn a_checkout_that_prefers_crlf_has_lf() {
    // A script with CRLF does not start, so the image could not be built.
    for path in ["Dockerfile", "Makefile", "deploy/setup.sh"] {
        let checked_out = std::process::Command::new("git")
            .args(["-c", "safe.directory=*", "-c", "core.autocrlf=true", "cat-file", "--filters"])
            .arg(format!(":{path}"))
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .output()
            .expect("git is installed")
            .stdout;
        assert!(checked_out.contains(&b'\n') && !checked_out.contains(&b'\r'), "{path}");
    }
}

#[test]
fn documents_name_only_files_tests_and_targets_that_exist() {
    use rules::references::{Index, check};
    let repository = Repository::open();
    let texts = repository.texts();
    assert!(texts.iter().any(|text| text.path == "README.md"), "the documents were not found");
    let index = Index::new(repository.paths(), &texts);
    report(texts.iter().flat_map(|text| check(text, &index)).collect());
}

#[test]
fn every_dependency_is_justified() {
    let repository = Repository::open();
    let mut manifests = repository.texts_named("Cargo.toml");
    manifests.retain(|it| rules::dependencies::MANIFESTS.contains(&it.path.as_str()));
    let page = repository.text(rules::dependencies::PAGE);
    let mut findings = rules::dependencies::check_page(&manifests, &page);
    // The fuzz package is not a member.
    for member in repository
        .texts_named("Cargo.toml")
        .into_iter()
        .filter(|it| it.path != "tests/faults/fuzz/Cargo.toml")
    {
        findings.extend(rules::dependencies::check_member(&member));
    }
    report(findings);
}
