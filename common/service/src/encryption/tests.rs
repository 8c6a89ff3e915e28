use super::*;
use crate::data_dir::{DataDir, DataDirError, StorageFormat};
use crate::settings::{Period, load_from};
use rangedb_encryption::FileCipher;
use rangedb_types::SupportedLevels;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const WEEK_SECONDS: u64 = 7 * 24 * 3600;

fn key(digit: char) -> String {
    digit.to_string().repeat(64)
}

struct Machine(tempfile::TempDir);

impl Machine {
    fn with_keys(digits: &str) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        machine.save_keys(digits);
        machine
    }

    fn key_file(&self) -> PathBuf {
        self.0.path().join("master.keys")
    }

    fn folder(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn save_keys(&self, digits: &str) {
        fs::write(self.key_file(), digits.chars().map(|it| key(it) + "\n").collect::<String>())
            .unwrap();
    }

    fn open(&self) -> Result<DataDir, DataDirError> {
        let keys = SuppliedKeys::read(&from_file(&self.key_file()), &self.folder())?;
        let storage = StorageFormat { is_encrypted: true, ..StorageFormat::default() };
        DataDir::open_for(self.folder(), "placement", &storage, SupportedLevels::THIS_RELEASE)?
            .unlock(keys)
    }
}

fn from_file(path: &Path) -> EncryptionSettings {
    EncryptionSettings { key_file: Some(path.to_owned()), ..EncryptionSettings::default() }
}

fn from_command(command: &str) -> EncryptionSettings {
    EncryptionSettings { key_command: Some(command.to_owned()), ..EncryptionSettings::default() }
}

fn fingerprints(settings: &EncryptionSettings) -> Vec<String> {
    settings.read_master_keys().unwrap().fingerprints()
}

fn assert_refused(settings: &EncryptionSettings, words: &str) {
    let line = SuppliedKeys::read(settings, Path::new("/nonexistent")).unwrap_err().to_string();
    assert!(line.contains(words), "{line}");
    assert!(!line.contains("aaaaaaaaaaaa") && !line.contains(char::is_control), "{line}");
}

fn created_at(data_dir: &DataDir) -> u64 {
    data_dir.keyring().unwrap().data_keys().newest_at_seconds
}

#[test]
fn key_files_as_editors_save_them_and_commands_give_the_same_keys() {
    let machine = Machine::with_keys("ab");
    let settings = from_file(&machine.key_file());
    let clean = fingerprints(&settings);
    let text = format!("\u{feff}\r\n{} \r\n\r\n{}", key('A'), key('b'));
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let command = from_command(&format!("cat '{}'", machine.key_file().display()));
    for bytes in [text.as_bytes(), &little, &big] {
        fs::write(machine.key_file(), bytes).unwrap();
        assert_eq!(fingerprints(&settings), clean);
        assert_eq!(fingerprints(&command), clean);
    }
}

#[test]
fn bad_key_files_and_commands_are_refused_in_one_line_without_keys() {
    let (machine, key) = (Machine::with_keys(""), key('a'));
    let file = from_file(&machine.key_file());
    assert_refused(&file, "has no key");
    fs::write(machine.key_file(), &key[1..]).unwrap();
    assert_refused(&file, "has 63 digits instead of 64 in line 1");
    fs::write(machine.key_file(), [0xe9; 32]).unwrap();
    assert_refused(&file, "is not text");
    assert_refused(&from_file(Path::new(&key)), "No such file");
    assert_refused(&from_file(Path::new("")), "No such file");
    assert_refused(&from_file(Path::new("/dev/null")), "not a regular file");
    assert_refused(&EncryptionSettings { key_command: Some("true".into()), ..file }, "only one");
    for (command, words) in [
        (String::new(), "has no key"),
        (format!("echo {key}; printf 'denied\\033[2J {key}\\n' >&2; exit 3"), "3): denied"),
        ("no-such-program-for-keys".to_owned(), "not found"),
        (format!("echo '{{\"key\": \"{key}\"}}'"), "line 1, column 1"),
        ("yes".to_owned(), "more than 64 KiB"),
    ] {
        assert_refused(&from_command(&command), words);
    }
    for command in ["sleep 600".to_owned(), format!("echo {key}; exec sleep 600 >&-")] {
        let key_command_timeout = Period(Duration::from_millis(100));
        let settings = EncryptionSettings { key_command_timeout, ..from_command(&command) };
        assert_refused(&settings, "did not end within 100ms");
    }
}

#[test]
fn a_new_first_key_is_adopted_and_then_the_only_one_that_opens_the_folder() {
    let machine = Machine::with_keys("a");
    let data_dir = machine.open().unwrap();
    data_dir.files().replace_json("NAMES", &"ann smith").unwrap();
    assert!(!fs::read(data_dir.join("NAMES")).unwrap().starts_with(b"\"ann smith"));
    let (keys, now) = (data_dir.keys().unwrap().clone(), created_at(&data_dir));
    assert!(!keys.refresh(true, now));
    machine.save_keys("ba");
    assert!(keys.refresh(true, now) && !keys.refresh(true, now));
    let status = keys.status();
    assert_eq!((&status.master_key, status.data_keys), (&status.offered_master_keys[0], 2));
    drop(data_dir);
    assert!(!keys.refresh(false, now + WEEK_SECONDS), "the folder is no longer locked");

    machine.save_keys("a");
    let refused = machine.open().unwrap_err().to_string();
    assert!(refused.contains(&format!("lacks master key {}", status.master_key)), "{refused}");
    machine.save_keys("b");
    assert_eq!(machine.open().unwrap().files().read("NAMES").unwrap(), b"\"ann smith\"\n");
}

#[test]
fn a_source_that_fails_or_lacks_the_key_in_use_changes_nothing_and_is_reported() {
    let machine = Machine::with_keys("a");
    let data_dir = machine.open().unwrap();
    let (keys, now) = (data_dir.keys().unwrap(), created_at(&data_dir));
    let stored = fs::read(data_dir.join(KEYS_FILE)).unwrap();
    for (digits, words) in [("", "has no key"), ("x", "column 1"), ("b", "lacks master key")] {
        machine.save_keys(digits);
        assert!(!keys.refresh(true, now));
        assert!(keys.status().last_error.unwrap().contains(words));
        assert_eq!(fs::read(data_dir.join(KEYS_FILE)).unwrap(), stored);
    }
    machine.save_keys("a");
    assert!(!keys.refresh(true, now));
    assert_eq!(keys.status().last_error, None);
}

#[test]
fn keys_that_could_not_be_written_are_written_again_even_if_the_new_key_is_withdrawn() {
    let machine = Machine::with_keys("a");
    let data_dir = machine.open().unwrap();
    let (keys, now) = (data_dir.keys().unwrap(), created_at(&data_dir));
    fs::create_dir(data_dir.join("KEYS.next")).unwrap();
    machine.save_keys("ba");
    assert!(!keys.refresh(true, now));
    assert!(keys.status().last_error.unwrap().contains("cannot be written"));
    fs::remove_dir(data_dir.join("KEYS.next")).unwrap();
    machine.save_keys("a");
    assert!(keys.refresh(true, now) && !keys.refresh(true, now));
}

#[test]
fn a_data_key_is_replaced_by_its_age_also_after_a_restart() {
    let machine = Machine::with_keys("a");
    let created = created_at(&machine.open().unwrap());
    for (age, is_rotated) in
        [(WEEK_SECONDS - 1, false), (WEEK_SECONDS, true), (WEEK_SECONDS, false)]
    {
        let data_dir = machine.open().unwrap();
        assert_eq!(data_dir.keys().unwrap().refresh(false, created + age), is_rotated);
    }
}

#[test]
fn lost_data_keys_are_made_again_only_for_a_folder_without_data() {
    let machine = Machine::with_keys("a");
    drop(machine.open().unwrap());
    for file in [KEYS_FILE, key_check::KEY_CHECK_FILE] {
        fs::remove_file(machine.folder().join(file)).unwrap();
    }
    let data_dir = machine.open().unwrap();
    data_dir.private_dir("engine").unwrap();
    fs::remove_file(data_dir.join(KEYS_FILE)).unwrap();
    drop(data_dir);
    assert!(machine.open().unwrap_err().to_string().contains("it is missing"));

    let inside = machine.folder().join("master.keys");
    fs::copy(machine.key_file(), &inside).unwrap();
    let refused = SuppliedKeys::read(&from_file(&inside), &machine.folder());
    assert!(matches!(refused, Err(KeyError::InsideFolder { .. })));
}

/// Rotates, lets `write` use the new key, and checks that only the right `KEYS` opens the folder. Folders below
/// feature level 3 have no record of the newest key.
fn assert_only_own_keys_open(is_recorded: bool, write: fn(&DataDir), tells_foreign: bool) {
    let (machine, other) = (Machine::with_keys("a"), Machine::with_keys("a"));
    let (data_dir, path) = (machine.open().unwrap(), machine.folder().join(KEYS_FILE));
    let mut wrong = vec![fs::read(&path).unwrap()];
    let foreign = other.open().unwrap();
    for folder in [&data_dir, &foreign] {
        assert!(folder.keys().unwrap().refresh(false, created_at(folder) + WEEK_SECONDS));
    }
    wrong.extend(tells_foreign.then(|| fs::read(foreign.join(KEYS_FILE)).unwrap()));
    write(&data_dir);
    if !is_recorded {
        fs::remove_file(data_dir.join(key_check::KEY_CHECK_FILE)).unwrap();
    }
    let right = fs::read(&path).unwrap();
    drop(data_dir);
    for keys in wrong {
        fs::write(&path, keys).unwrap();
        let line = machine.open().unwrap_err().to_string();
        assert!(line.contains(&format!("{} with the data keys is an older copy", path.display())));
    }
    fs::write(&path, right).unwrap();
    machine.open().unwrap();
}

#[test]
fn older_and_foreign_data_keys_are_refused_at_every_feature_level() {
    assert_only_own_keys_open(true, |_| (), true);
    let log = |data_dir: &DataDir| {
        let line = crate::recent_log::seal("line".to_owned(), data_dir.keyring());
        fs::write(data_dir.join("RECENT_LOG"), line.repeat(2)).unwrap();
    };
    assert_only_own_keys_open(false, log, true);
    let table = |data_dir: &DataDir| {
        let header = FileCipher::new_header(data_dir.keyring().unwrap());
        fs::write(data_dir.private_dir("engine").unwrap().join("000001.sst"), header).unwrap();
    };
    assert_only_own_keys_open(false, table, false);
}

#[test]
fn a_flipped_bit_in_the_check_of_the_data_keys_refuses_nothing() {
    let machine = Machine::with_keys("a");
    let data_dir = machine.open().unwrap();
    let path = data_dir.join(key_check::KEY_CHECK_FILE);
    let stored = fs::read(&path).unwrap();
    for bit in 0..8 * stored.len() {
        let mut damaged = stored.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, damaged).unwrap();
        key_check::verify(data_dir.path(), data_dir.keyring().unwrap()).unwrap();
    }
}

#[test]
fn a_variable_that_is_named_like_the_flag_is_not_ignored() {
    #[derive(Default, serde::Serialize, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Settings {
        encryption: EncryptionSettings,
    }
    for name in ["RANGEDB_ENCRYPTION__KEY_FILE", "RANGEDB_ENCRYPTION_KEY_FILE"] {
        let environment = [(name.to_owned(), "/keys".to_owned())];
        let settings: Settings = load_from(None, environment, ()).unwrap();
        assert_eq!(settings.encryption, from_file(Path::new("/keys")));
    }
}
