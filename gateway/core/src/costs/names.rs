//! The names of callers, whose requests carry only a number.
//!
//! The table is a set-associative cache: a number may be in any slot of one group. Invariant: a call of a listed caller
//! takes no lock and writes nothing.

use parking_lot::Mutex;
use rangedb_types::text::printable;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::time::Instant;

const GROUPS: usize = 512;
const GROUP_SLOTS: usize = 8;
/// Longer names are cut.
const NAME_CHARS_MAX: usize = 100;
/// The number of the gateway itself, and of an empty slot.
const GATEWAY: u64 = 0;

#[derive(Default)]
pub struct CallerNames(OnceLock<Vec<[Slot; GROUP_SLOTS]>>);

#[derive(Default)]
struct Slot {
    /// Changes only while `entry` is locked.
    number: AtomicU64,
    entry: Mutex<Entry>,
}

#[derive(Default)]
struct Entry {
    name: String,
    /// When it was added or last asked for. The oldest entry of a group is replaced.
    used_at: Option<Instant>,
}

impl CallerNames {
    /// Lists a caller. `name` is called only if it is not listed yet.
    pub fn add(&self, number: u64, name: impl FnOnce() -> String) {
        let group = self.group(number);
        if number == GATEWAY || group.iter().any(|slot| slot.number.load(Relaxed) == number) {
            return;
        }
        let name: String = printable(&name()).chars().take(NAME_CHARS_MAX).collect();
        let oldest = group.iter().min_by_key(|slot| slot.entry.lock().used_at);
        let slot = oldest.expect("a group has slots");
        let mut entry = slot.entry.lock();
        *entry = Entry { name, used_at: Some(Instant::now()) };
        slot.number.store(number, Relaxed);
    }

    /// The name, without control characters.
    pub fn get(&self, number: u64) -> Option<String> {
        if number == GATEWAY {
            return Some("gateway".to_owned());
        }
        let slot = self.group(number).iter().find(|slot| slot.number.load(Relaxed) == number)?;
        let mut entry = slot.entry.lock();
        entry.used_at = Some(Instant::now());
        // Another caller may have taken the slot meanwhile.
        (slot.number.load(Relaxed) == number).then(|| entry.name.clone())
    }

    pub(super) fn label(&self, number: u64) -> String {
        self.get(number).unwrap_or_else(|| "unknown".to_owned())
    }

    fn group(&self, number: u64) -> &[Slot; GROUP_SLOTS] {
        let groups =
            self.0.get_or_init(|| std::iter::repeat_with(Default::default).take(GROUPS).collect());
        &groups[number as usize % GROUPS]
    }
}
