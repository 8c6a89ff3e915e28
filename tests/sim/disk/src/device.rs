//! The speed and the free space of a disk, which all its stores share.

use parking_lot::Mutex;
use rangedb_sim_world::{is_on_thread, random};
use std::time::Duration;

#[derive(Default)]
pub(crate) struct Device {
    /// The longest extra time of a sync.
    slowness: Mutex<Option<Duration>>,
    /// On a full disk: how many more writes fit into the released reserves.
    writes_left: Mutex<Option<u64>>,
}

impl Device {
    pub fn set_slow(&self, slowness: Option<Duration>) {
        *self.slowness.lock() = slowness;
    }

    pub fn set_full(&self, is_full: bool) {
        *self.writes_left.lock() = is_full.then(|| *random::pick(&[0, 10, 100, 10_000]));
    }

    pub fn is_full(&self) -> bool {
        self.writes_left.lock().is_some()
    }

    /// Takes the space for one write. False if there is none.
    pub fn allocate(&self) -> bool {
        match &mut *self.writes_left.lock() {
            Some(0) => return false,
            Some(left) => *left -= 1,
            None => {}
        }
        true
    }

    pub fn wait_for_sync(&self) {
        wait(random::micros(200..=3000) + self.delay());
    }

    /// A write to the page cache takes no time, unless a slow disk stalls it. Other threads may run in either case.
    pub fn wait_for_kernel(&self) {
        wait(if random::one_in(8) { self.delay() } else { Duration::ZERO });
    }

    fn delay(&self) -> Duration {
        let slowness = *self.slowness.lock();
        slowness.map_or(Duration::ZERO, |most| most / 100 * random::number(50..=100) as u32)
    }
}

/// A task cannot block, so its calls take no time.
fn wait(time: Duration) {
    if is_on_thread() {
        rangedb_host::thread::sleep(time);
    }
}
