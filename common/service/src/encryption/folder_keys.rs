//! The keys of an open data folder, and their rotation.
//!
//! Invariants: `KEYS` changes only under the folder's lock; it is wrapped anew only if the source still has the master
//! key in use, so a source that gives other keys by mistake changes nothing; the age of a data key is stored, so
//! restarts do not delay its replacement.

use super::supplied_keys::store;
use super::{EncryptionSettings, KEYS_FILE, KeyError, SuppliedKeys, key_check};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_encryption::{Keyring, WrappedKeys};
use rangedb_host::{SystemClock, blocking};
use rangedb_report::EncryptionStatus;
use rangedb_types::WallClock as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tokio_util::sync::CancellationToken;

// Only a process with an encrypted folder has these. Servers may share a process.
rangedb_types::metrics! {
    static FAILING: IntGaugeVec("rangedb_encryption_key_refresh_failing", &["folder"]),
        "1 while the master keys cannot be read, lack the one in use, or cannot be rotated";
    static DATA_KEY_AGE: IntGaugeVec("rangedb_encryption_data_key_age_seconds", &["folder"]),
        "Age of the data key that encrypts new data";
    static ROTATIONS: IntCounterVec("rangedb_encryption_rotations_total", &["folder"]),
        "New data keys, because of a new master key or of their age";
}

/// The keys of one folder.
#[derive(Debug)]
pub struct FolderKeys {
    folder: PathBuf,
    /// Upgraded while `KEYS` is written. The keys must not keep a closed folder locked.
    lock: Weak<File>,
    keyring: Keyring,
    settings: EncryptionSettings,
    state: Mutex<Refreshed>,
    /// The number of data keys when this process last wrote `KEY_CHECK`. Locked while that file is written.
    checked_keys: Mutex<u32>,
}

#[derive(Debug)]
struct Refreshed {
    supplied: SuppliedKeys,
    /// After a failed write, `KEYS` may be under either master key.
    must_store: bool,
    last_error: Option<String>,
}

impl FolderKeys {
    /// Unwraps the data keys, or makes the first one if the folder `is_empty` of data.
    pub(crate) fn open(
        folder: &Path,
        lock: &Arc<File>,
        supplied: SuppliedKeys,
        is_empty: bool,
    ) -> Result<Self, KeyError> {
        let keyring = match supplied.stored_keyring(folder)? {
            Some(keyring) => keyring,
            None if is_empty => {
                Keyring::create(&supplied.master_keys, now_seconds(), |keys| store(folder, keys))?
            }
            None => {
                let (path, why) = (folder.join(KEYS_FILE), "it is missing".to_owned());
                return Err(KeyError::KeysUnusable { path, why });
            }
        };
        Ok(Self {
            folder: folder.to_owned(),
            lock: Arc::downgrade(lock),
            keyring,
            settings: supplied.settings.clone(),
            state: Mutex::new(Refreshed { supplied, must_store: false, last_error: None }),
            checked_keys: Mutex::new(0),
        })
    }

    /// Records which data key is the newest. Blocks on the disk.
    pub(crate) fn update_key_check(&self) {
        let mut checked_keys = self.checked_keys.lock();
        let count = self.keyring.data_keys().count;
        let is_due = *checked_keys != count;
        let Some(_lock) = self.lock.upgrade().filter(|_| is_due) else { return };
        match key_check::store(&self.folder, &self.keyring) {
            Ok(()) => *checked_keys = count,
            // The next round tries again. A full disk must not prevent a start.
            Err(error) => tracing::debug!(%error, "could not record the newest data key"),
        }
    }

    pub const fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Needs neither the disk nor the key command.
    pub fn status(&self) -> EncryptionStatus {
        let (keys, state) = (self.keyring.data_keys(), self.state.lock());
        EncryptionStatus {
            master_key: keys.master_key,
            offered_master_keys: state.supplied.master_keys.fingerprints(),
            data_keys: keys.count,
            data_key_age_seconds: now_seconds().saturating_sub(keys.newest_at_seconds),
            last_error: state.last_error.clone(),
        }
    }

    /// Rotates when the master keys or the age of the data key ask for it, until `stop` is cancelled. `kind` is the
    /// label of the metrics.
    pub fn maintain(
        self: Arc<Self>,
        kind: &'static str,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let failing = FAILING.with_label_values(&[kind]);
            let data_key_age = DATA_KEY_AGE.with_label_values(&[kind]);
            let rotations = ROTATIONS.with_label_values(&[kind]);
            let rounds = async {
                // The first round has the master keys of the start.
                let mut reloads = false;
                loop {
                    let keys = Arc::clone(&self);
                    let refreshed =
                        blocking(move || keys.refresh(reloads, now_seconds())).catch_panic().await;
                    rotations.inc_by(refreshed.unwrap_or_default().into());
                    let status = self.status();
                    failing.set(status.last_error.is_some().into());
                    data_key_age.set(status.data_key_age_seconds.cast_signed());
                    reloads = true;
                    tokio::time::sleep(self.settings.reload_interval()).await;
                }
            };
            // A key command that hangs must not delay the shutdown.
            let _: Option<()> = stop.run_until_cancelled(rounds).await;
        })
    }

    /// One round. Returns true after a rotation. Blocks on the disk, or on the key command.
    pub(super) fn refresh(&self, reloads: bool, now_seconds: u64) -> bool {
        let reloaded = if reloads { self.reload() } else { Ok(()) };
        // If the source has failed, the data key is still replaced in time, with the master keys that it gave last.
        let rotated = self.rotate_if_due(now_seconds);
        self.update_key_check();
        let has_rotated = matches!(rotated, Ok(true));
        let error = reloaded.and(rotated).err().map(|error| error.to_string());
        let before = std::mem::replace(&mut self.state.lock().last_error, error.clone());
        match (before, error) {
            (before, Some(error)) if before.as_ref() != Some(&error) => {
                tracing::warn!(
                    error,
                    "the encryption keys cannot be refreshed; the process goes on serving"
                );
            }
            (Some(_), None) => tracing::info!("the encryption keys are refreshed again"),
            _ => {}
        }
        has_rotated
    }

    fn reload(&self) -> Result<(), KeyError> {
        let master_keys = self.settings.read_master_keys()?;
        self.state.lock().supplied.master_keys = master_keys;
        Ok(())
    }

    fn rotate_if_due(&self, now_seconds: u64) -> Result<bool, KeyError> {
        let (supplied, current) = (self.state.lock().supplied.clone(), self.keyring.data_keys());
        if !supplied.master_keys.fingerprints().contains(&current.master_key) {
            return Err(supplied.lacks(current.master_key, &self.folder));
        }
        let fingerprint = supplied.master_keys.active_fingerprint();
        // A key from the future was made by a wrong clock, and would otherwise not age.
        let age_seconds = now_seconds.abs_diff(current.newest_at_seconds);
        let is_due = self.state.lock().must_store
            || fingerprint != current.master_key
            || age_seconds >= self.settings.data_key_age_max.0.as_secs();
        let Some(_lock) = self.lock.upgrade().filter(|_| is_due) else { return Ok(false) };
        let write = |keys: &WrappedKeys| store(&self.folder, keys);
        let rotated = self.keyring.rotate(&supplied.master_keys, now_seconds, write);
        self.state.lock().must_store = rotated.is_err();
        rotated?;
        tracing::info!(fingerprint, data_keys = current.count + 1, "rotated the encryption keys");
        Ok(true)
    }
}

fn now_seconds() -> u64 {
    SystemClock::new().now_ms() / 1000
}
