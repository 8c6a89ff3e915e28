//! Detects a `KEYS` that unwraps, but is an older copy or another folder's. With such a file, intact data would look
//! damaged, and the next rotation would give a second data key the id of one that is in use.
//!
//! From feature level 3 on, `KEY_CHECK` has an empty envelope under the newest data key. For a folder without it, the
//! headers of RocksDB's files and the recent log tell which keys were used. Invariant: a flipped bit in these files is
//! not taken for a wrong `KEYS`.

use super::{KEYS_FILE, KeyError};
use crate::atomic_file::replace;
use crate::recent_log;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rangedb_encryption::{FileCipher, HEADER_BYTES, KeyFit, Keyring};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

pub(super) const KEY_CHECK_FILE: &str = "KEY_CHECK";
const CONTEXT: &[u8] = b"key check";
/// One damaged line leaves another one.
const COPIES: usize = 2;

/// Only the holder of the folder's lock may call it, after `KEYS` has been stored.
pub(super) fn store(folder: &Path, keyring: &Keyring) -> io::Result<()> {
    let line = || STANDARD.encode(keyring.seal(CONTEXT, &[])) + "\n";
    let lines: String = std::iter::repeat_with(line).take(COPIES).collect();
    replace(&folder.join(KEY_CHECK_FILE), lines.as_bytes())
}

/// Changes nothing. Blocks on the disk.
pub(super) fn verify(folder: &Path, keyring: &Keyring) -> Result<(), KeyError> {
    let check_file = folder.join(KEY_CHECK_FILE);
    let checks = try_lines(&check_file, CONTEXT, keyring);
    let misfit = if checks.contains(&KeyFit::Opens) {
        None
    } else if let [first, _, ..] = checks[..] {
        Some((check_file, first))
    } else {
        newer_engine_file(folder, keyring).or_else(|| misfit_of_recent_log(folder, keyring))
    };
    let Some((file, fit)) = misfit else { return Ok(()) };
    let (file, count) = (file.display(), keyring.data_keys().count);
    let why = match fit {
        KeyFit::Lacks(id) => {
            format!("its newest data key is number {count}, and {file} has used number {id}")
        }
        _ => format!("its data keys do not open {file}"),
    };
    Err(KeyError::OtherDataKeys { path: folder.join(KEYS_FILE), why })
}

/// The result for each complete line that is Base64. Empty if the file cannot be read.
fn try_lines(path: &Path, context: &[u8], keyring: &Keyring) -> Vec<KeyFit> {
    let bytes = std::fs::read(path).unwrap_or_default();
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let envelopes = lines.filter_map(|line| STANDARD.decode(line.strip_suffix(b"\n")?).ok());
    envelopes.map(|sealed| keyring.try_envelope(context, &sealed)).collect()
}

/// Only the last line counts as a newer key: an earlier release may have logged a start with a wrong file.
fn misfit_of_recent_log(folder: &Path, keyring: &Keyring) -> Option<(PathBuf, KeyFit)> {
    let [old, current] = recent_log::FILES.map(|name| folder.join(name));
    let fits = [&old, &current].map(|path| try_lines(path, recent_log::CONTEXT, keyring)).concat();
    let last = *fits.last()?;
    let is_foreign = fits.len() >= COPIES && !fits.contains(&KeyFit::Opens);
    (is_foreign || matches!(last, KeyFit::Lacks(_))).then_some((current, last))
}

/// A file of RocksDB, in any folder directly within this one, whose data key the keyring lacks.
fn newer_engine_file(folder: &Path, keyring: &Keyring) -> Option<(PathBuf, KeyFit)> {
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    let count = keyring.data_keys().count;
    let files = entries(folder).flat_map(|entry| entries(&entry.path())).map(|it| it.path());
    files.filter(|path| path.is_file()).find_map(|path| {
        let mut header = [0; HEADER_BYTES];
        File::open(&path).ok()?.read_exact(&mut header).ok()?;
        let id = FileCipher::data_key_id(&header).filter(|id| *id > count)?;
        Some((path, KeyFit::Lacks(id)))
    })
}
