//! The data keys of one folder.
//!
//! Invariants: the id of a data key is its position, from 1; a data key is never removed; a new one is used only
//! after it is stored.

use crate::envelope::{KeyName, Opener, Sealer};
use crate::master_keys::fingerprint;
use crate::secret::{KEY_BYTES, Secret, field, random};
use crate::{DecryptError, MasterKeys, TRAILER_BYTES};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

const FORMAT: u32 = 1;
const CONTEXT: &[u8] = b"data keys";
/// A stored data key: its time of creation, big-endian, and the key.
const STORED_KEY_BYTES: usize = 8 + KEY_BYTES;
/// Derived keys in memory: one for each start and rotation whose envelopes are read. All are dropped at this limit.
const OPENERS_MAX: usize = 1024;
/// A greater id in a trailer is taken for garbage. An hourly rotation reaches it after a century.
const PLAUSIBLE_ID_MAX: u32 = 1 << 20;

/// The data keys of a folder as they are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKeys {
    format: u32,
    /// The fingerprint of the master key. Only messages depend on it.
    master_key: String,
    /// All data keys in one envelope under the master key, in Base64.
    data_keys: String,
}

/// Why stored data keys cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnwrapError {
    #[error("master key {needed} is needed")]
    WrongKey { needed: String },
    #[error("the data keys fail their integrity check")]
    Damaged,
    #[error("the data keys have format {0}, which only a newer release reads")]
    NewerFormat(u32),
}

/// What may be told about the data keys of a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataKeys {
    /// The fingerprint of the master key that wraps them.
    pub master_key: String,
    pub count: u32,
    /// When the newest was made (Unix time).
    pub newest_at_seconds: u64,
}

/// What an envelope tells about a keyring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyFit {
    Opens,
    /// It names the data key with this id, which is newer than all of the keyring.
    Lacks(u32),
    /// It is damaged, or from another folder.
    Fails,
}

#[derive(Clone)]
struct DataKey {
    created_at_seconds: u64,
    secret: Secret,
}

/// Encrypts with the newest data key of a folder, and decrypts with any. Clones share the keys, and see a rotation.
#[derive(Clone)]
pub struct Keyring(Arc<Shared>);

struct Shared {
    keys: RwLock<Keys>,
    openers: RwLock<HashMap<KeyName, Opener>>,
    /// Held during a rotation, so that encrypting need not wait for its disk.
    rotation: Mutex<()>,
}

struct Keys {
    master_key: String,
    /// Not empty.
    data_keys: Vec<DataKey>,
    sealer: Sealer,
}

impl Keys {
    fn new(master_key: String, data_keys: Vec<DataKey>) -> Self {
        let newest = data_keys.last().expect("a folder has a data key");
        let sealer = Sealer::new(data_keys.len() as u32, &newest.secret);
        Self { master_key, data_keys, sealer }
    }

    /// Adds a data key to `older`, and has all stored under the active master key.
    fn extend<E>(
        mut older: Vec<DataKey>,
        master_keys: &MasterKeys,
        now_seconds: u64,
        store: impl FnOnce(&WrappedKeys) -> Result<(), E>,
    ) -> Result<Self, E> {
        older.push(DataKey { created_at_seconds: now_seconds, secret: Secret(random()) });
        store(&wrap(&older, master_keys.active()))?;
        Ok(Self::new(master_keys.active_fingerprint(), older))
    }
}

impl Keyring {
    /// Makes the first data key of a folder. `store` makes it durable.
    pub fn create<E>(
        master_keys: &MasterKeys,
        now_seconds: u64,
        store: impl FnOnce(&WrappedKeys) -> Result<(), E>,
    ) -> Result<Self, E> {
        Keys::extend(Vec::new(), master_keys, now_seconds, store).map(Self::of)
    }

    /// Unwraps stored data keys with any of the master keys.
    pub fn from_wrapped(
        wrapped: &WrappedKeys,
        master_keys: &MasterKeys,
    ) -> Result<Self, UnwrapError> {
        if wrapped.format > FORMAT {
            return Err(UnwrapError::NewerFormat(wrapped.format));
        }
        let sealed = STANDARD.decode(&wrapped.data_keys).map_err(|_| UnwrapError::Damaged)?;
        for master_key in master_keys.all() {
            if let Some(data_keys) = unwrap_with(&sealed, master_key) {
                return Ok(Self::of(Keys::new(fingerprint(master_key), data_keys)));
            }
        }
        if master_keys.fingerprints().contains(&wrapped.master_key) {
            return Err(UnwrapError::Damaged);
        }
        Err(UnwrapError::WrongKey { needed: wrapped.master_key.escape_default().to_string() })
    }

    /// A keyring whose data key is stored nowhere, for tests.
    pub fn random() -> Self {
        let key = DataKey { created_at_seconds: 0, secret: Secret(random()) };
        Self::of(Keys::new(String::new(), vec![key]))
    }

    fn of(keys: Keys) -> Self {
        let (openers, rotation) = (RwLock::default(), Mutex::default());
        Self(Arc::new(Shared { keys: RwLock::new(keys), openers, rotation }))
    }

    /// Adds a data key, and wraps all with the active master key. `store` makes them durable.
    /// If `store` fails, the keyring is unchanged.
    pub fn rotate<E>(
        &self,
        master_keys: &MasterKeys,
        now_seconds: u64,
        store: impl FnOnce(&WrappedKeys) -> Result<(), E>,
    ) -> Result<(), E> {
        let _rotation = self.0.rotation.lock();
        let older = self.0.keys.read().data_keys.clone();
        let keys = Keys::extend(older, master_keys, now_seconds, store)?;
        *self.0.keys.write() = keys;
        Ok(())
    }

    pub fn data_keys(&self) -> DataKeys {
        let keys = self.0.keys.read();
        DataKeys {
            master_key: keys.master_key.clone(),
            count: keys.data_keys.len() as u32,
            newest_at_seconds: keys.data_keys.last().map_or(0, |key| key.created_at_seconds),
        }
    }

    /// Encrypts `data`, and returns the trailer that is stored with it. `context` says where the data belongs, such
    /// as the number of a page: it is not stored, and the envelope opens only with the same one.
    pub fn seal_in_place(&self, context: &[u8], data: &mut [u8]) -> [u8; TRAILER_BYTES] {
        self.0.keys.read().sealer.seal(context, data)
    }

    /// Reverses [`Self::seal_in_place`].
    /// After an error `data` is garbage.
    pub fn open_in_place(
        &self,
        context: &[u8],
        data: &mut [u8],
        trailer: &[u8; TRAILER_BYTES],
    ) -> Result<(), DecryptError> {
        let name = KeyName::of(trailer);
        if let Some(opener) = self.0.openers.read().get(&name) {
            return opener.open(context, data, trailer);
        }
        let opener = Opener::new(&self.secret(name.id)?, &name.salt);
        opener.open(context, data, trailer)?;
        let mut openers = self.0.openers.write();
        if openers.len() >= OPENERS_MAX {
            openers.clear();
        }
        openers.insert(name, opener);
        Ok(())
    }

    /// The encrypted data, followed by its trailer.
    pub fn seal(&self, context: &[u8], data: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::with_capacity(data.len() + TRAILER_BYTES);
        sealed.extend_from_slice(data);
        let trailer = self.seal_in_place(context, &mut sealed);
        sealed.extend_from_slice(&trailer);
        sealed
    }

    /// Reverses [`Self::seal`].
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let (data, trailer) = sealed.split_last_chunk().ok_or(DecryptError)?;
        let mut data = data.to_vec();
        self.open_in_place(context, &mut data, trailer)?;
        Ok(data)
    }

    /// As [`Self::open`], but tells a missing data key from other failures.
    pub fn try_envelope(&self, context: &[u8], sealed: &[u8]) -> KeyFit {
        if self.open(context, sealed).is_ok() {
            return KeyFit::Opens;
        }
        let Some((data, trailer)) = sealed.split_last_chunk() else { return KeyFit::Fails };
        let (name, keys) = (KeyName::of(trailer), self.0.keys.read());
        // The tag does not cover the id, so an envelope with a damaged id still opens with its real key.
        let opens = |key: &DataKey| {
            Opener::new(&key.secret, &name.salt).open(context, &mut data.to_vec(), trailer).is_ok()
        };
        let is_newer = (keys.data_keys.len() as u32 + 1..=PLAUSIBLE_ID_MAX).contains(&name.id);
        if is_newer && !keys.data_keys.iter().any(opens) {
            return KeyFit::Lacks(name.id);
        }
        KeyFit::Fails
    }

    pub(crate) fn newest_id(&self) -> u32 {
        self.0.keys.read().data_keys.len() as u32
    }

    pub(crate) fn secret(&self, id: u32) -> Result<Secret, DecryptError> {
        let position = (id as usize).checked_sub(1).ok_or(DecryptError)?;
        let keys = self.0.keys.read();
        keys.data_keys.get(position).map(|key| key.secret.clone()).ok_or(DecryptError)
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.data_keys()).finish()
    }
}

/// Clones are equal.
impl PartialEq for Keyring {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Keyring {}

fn wrap(data_keys: &[DataKey], master_key: &Secret) -> WrappedKeys {
    let mut bytes = Vec::new();
    for key in data_keys {
        bytes.extend(key.created_at_seconds.to_be_bytes());
        bytes.extend(key.secret.0);
    }
    let trailer = Sealer::new(0, master_key).seal(CONTEXT, &mut bytes);
    bytes.extend(trailer);
    let data_keys = STANDARD.encode(bytes);
    WrappedKeys { format: FORMAT, master_key: fingerprint(master_key), data_keys }
}

fn unwrap_with(sealed: &[u8], master_key: &Secret) -> Option<Vec<DataKey>> {
    let (bytes, trailer) = sealed.split_last_chunk::<TRAILER_BYTES>()?;
    let mut bytes = bytes.to_vec();
    Opener::new(master_key, &KeyName::of(trailer).salt).open(CONTEXT, &mut bytes, trailer).ok()?;
    let (stored, _) = bytes.as_chunks::<STORED_KEY_BYTES>();
    let keys = stored.iter().map(|key| DataKey {
        created_at_seconds: u64::from_be_bytes(field(key, 0)),
        secret: Secret(field(key, 8)),
    });
    (!stored.is_empty()).then(|| keys.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn master_keys(digits: &str) -> MasterKeys {
        let lines: Vec<String> = digits.chars().map(|it| it.to_string().repeat(64)).collect();
        MasterKeys::parse(&lines.join("\n")).unwrap()
    }

    fn keep(stored: &mut Option<WrappedKeys>, keys: &WrappedKeys) -> Result<(), ()> {
        *stored = Some(keys.clone());
        Ok(())
    }

    #[test]
    fn an_envelope_opens_only_unchanged_and_in_its_context() {
        let keyring = Keyring::random();
        let sealed = keyring.seal(b"here", b"secret");
        assert_eq!(sealed.len(), 6 + TRAILER_BYTES);
        assert_eq!(keyring.open(b"here", &sealed).unwrap(), b"secret");
        assert_ne!(keyring.seal(b"here", b"secret")[..6], sealed[..6]);
        assert_eq!(keyring.open(b"there", &sealed), Err(DecryptError));
        assert_eq!(Keyring::random().open(b"here", &sealed), Err(DecryptError));
        for bit in 0..8 * sealed.len() {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(keyring.open(b"here", &damaged), Err(DecryptError), "bit {bit}");
            assert_eq!(keyring.open(b"here", &sealed[..bit / 8]), Err(DecryptError));
        }
    }

    #[test]
    fn after_a_rotation_only_the_new_master_key_opens_old_and_new_data() {
        let mut stored = None;
        let keyring = Keyring::create(&master_keys("a"), 5, |it| keep(&mut stored, it)).unwrap();
        let old = keyring.seal(b"", b"old");
        assert!(Keyring::from_wrapped(stored.as_ref().unwrap(), &master_keys("ba")).is_ok());

        keyring.rotate(&master_keys("ba"), 9, |it| keep(&mut stored, it)).unwrap();
        let (new, stored) = (keyring.seal(b"", b"new"), stored.unwrap());
        let restarted = Keyring::from_wrapped(&stored, &master_keys("b")).unwrap();
        assert_eq!(restarted.open(b"", &old).unwrap(), b"old");
        assert_eq!(restarted.open(b"", &new).unwrap(), b"new");
        let needed = master_keys("b").active_fingerprint();
        let expected = DataKeys { master_key: needed.clone(), count: 2, newest_at_seconds: 9 };
        assert_eq!(restarted.data_keys(), expected);
        let refused = Keyring::from_wrapped(&stored, &master_keys("a"));
        assert_eq!(refused, Err(UnwrapError::WrongKey { needed }));
    }

    #[test]
    fn a_newer_data_key_is_told_from_a_flipped_bit() {
        let mut stored = None;
        let keyring = Keyring::create(&master_keys("a"), 5, |it| keep(&mut stored, it)).unwrap();
        let older = Keyring::from_wrapped(&stored.unwrap(), &master_keys("a")).unwrap();
        let sealed = keyring.seal(b"", b"old");
        for bit in 0..8 * sealed.len() {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(older.try_envelope(b"", &damaged), KeyFit::Fails, "bit {bit}");
        }
        keyring.rotate(&master_keys("a"), 9, |it| keep(&mut None, it)).unwrap();
        assert_eq!(older.try_envelope(b"", &sealed), KeyFit::Opens);
        assert_eq!(older.try_envelope(b"", &keyring.seal(b"", b"new")), KeyFit::Lacks(2));
    }

    #[test]
    fn a_data_key_that_was_not_stored_is_not_used() {
        let mut stored = None;
        let keyring = Keyring::create(&master_keys("a"), 5, |it| keep(&mut stored, it)).unwrap();
        assert_eq!(keyring.rotate(&master_keys("ba"), 9, |_| Err("full")), Err("full"));
        let restarted = Keyring::from_wrapped(&stored.unwrap(), &master_keys("a")).unwrap();
        assert_eq!(restarted.open(b"", &keyring.seal(b"", b"data")).unwrap(), b"data");
    }

    #[test]
    fn damaged_keys_are_not_taken_for_a_wrong_master_key() {
        let mut stored = None;
        Keyring::create(&master_keys("a"), 5, |it| keep(&mut stored, it)).unwrap();
        let mut stored = stored.unwrap();
        stored.data_keys.replace_range(..8, "AAAAAAAA");
        assert_eq!(Keyring::from_wrapped(&stored, &master_keys("a")), Err(UnwrapError::Damaged));
    }
}
