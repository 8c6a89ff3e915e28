//! The fuzz target of `checks/etcd_snapshots.rs`.

#![no_main]

use rangedb_fuzz::checks::etcd_snapshots::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
