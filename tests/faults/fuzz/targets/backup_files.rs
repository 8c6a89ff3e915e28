//! The fuzz target of `checks/backup_files.rs`.

#![no_main]

use rangedb_fuzz::checks::backup_files::SUBJECT;

libfuzzer_sys::fuzz_target!(init: rangedb_fuzz::write_seeds(&SUBJECT), |input| (SUBJECT.check)(input));
