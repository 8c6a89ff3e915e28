//! What the fuzz targets share: their checks, and the files with which libFuzzer starts.

pub mod checks;

use checks::Subject;
use std::path::PathBuf;

/// Writes `corpus/` and `words.dict` into the folder that `RANGEDB_FUZZ_FOLDER` names, if it is set. libFuzzer reads both
/// after it has initialised its target.
pub fn write_seeds(subject: &Subject) {
    let Some(folder) = std::env::var_os("RANGEDB_FUZZ_FOLDER").map(PathBuf::from) else { return };
    for (number, seed) in (subject.seeds)().into_iter().enumerate() {
        std::fs::write(folder.join(format!("corpus/seed-{number}")), seed)
            .expect("a seed is written");
    }
    let line = |word: &&[u8]| {
        let escaped: String = word.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        format!("\"{escaped}\"\n")
    };
    let words: String = subject.words.iter().map(line).collect();
    std::fs::write(folder.join("words.dict"), words).expect("the dictionary is written");
}
