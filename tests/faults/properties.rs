//! The checks of the fuzz targets (`tests/faults/fuzz`), on their seeds and on random changes of these.
//!
//! `RANGEDB_TEST_SEED` repeats a run, and `RANGEDB_TEST_ROUNDS` sets the number of inputs. An input that a fuzz target has
//! found becomes one of its seeds, or a test beside the code.

#[path = "fuzz/checks/mod.rs"]
mod checks;

use checks::Subject;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_tests::{rounds, seed};

fn check(subject: &Subject, inputs: usize) {
    let (seeds, mut random) = ((subject.seeds)(), StdRng::seed_from_u64(seed()));
    let changed = (0..rounds(inputs)).map(|_| {
        let mut input = seeds.choose(&mut random).expect("there are seeds").clone();
        for _ in 0..random.random_range(1..4) {
            change(&mut input, subject, &seeds, &mut random);
        }
        input
    });
    for input in seeds.iter().cloned().chain(changed) {
        let passed = std::panic::catch_unwind(|| (subject.check)(&input)).is_ok();
        assert!(passed, "the input was b\"{}\"", input.escape_ascii());
    }
}

/// Replaces a few bytes, or none, by others.
fn change(input: &mut Vec<u8>, subject: &Subject, seeds: &[Vec<u8>], random: &mut StdRng) {
    let start = random.random_range(0..=input.len());
    let mut end = input.len().min(start + random.random_range(0..4));
    let inserted = match random.random_range(0..6) {
        0 => Vec::new(),
        1 => subject.words.choose(random).expect("there are words").to_vec(),
        2 => {
            let other = seeds.choose(random).expect("there are seeds");
            end = input.len();
            other[random.random_range(0..=other.len())..].to_vec()
        }
        3 => (start..end).map(|_| random.random()).collect(),
        _ => input[start..end].iter().map(|byte| byte ^ (1 << random.random_range(0..8))).collect(),
    };
    input.splice(start..end, inserted);
}

#[test]
fn the_authority_rewriter_changes_nothing_else_of_a_request() {
    check(&checks::authority::SUBJECT, 1_000);
}

#[test]
fn the_bounded_codec_agrees_with_the_plain_decoder() {
    check(&checks::codec::SUBJECT, 200);
}

#[test]
fn queries_read_any_value_as_serde_json_does() {
    check(&checks::queries::SUBJECT, 3000);
}

#[test]
fn stored_records_survive_encoding_or_are_refused() {
    check(&checks::records::SUBJECT, 10_000);
}

#[test]
fn a_changed_backup_is_refused_or_can_be_restored() {
    check(&checks::backup_files::SUBJECT, 150);
}

#[test]
fn only_valid_tokens_are_accepted() {
    check(&checks::tokens::SUBJECT, 1_000);
}

#[test]
fn a_key_file_gives_its_digits_or_a_refusal_without_them() {
    check(&checks::master_keys::SUBJECT, 300);
}

#[test]
fn rest_refuses_any_input_by_a_short_document() {
    check(&checks::rest_json::SUBJECT, 300);
}

#[test]
fn the_etcd_port_refuses_json_or_makes_messages_of_it() {
    check(&checks::etcd_json::SUBJECT, 300);
}

#[test]
fn a_snapshot_of_etcd_is_refused_or_can_be_read_and_written() {
    check(&checks::etcd_snapshots::SUBJECT, 2_000);
}

#[test]
fn whatever_is_imported_can_be_exported_and_imported_again() {
    check(&checks::imports::SUBJECT, 300);
}
