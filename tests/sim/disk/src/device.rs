//! The speed and the free space of a disk, which all its stores share.

use parking_lot::Mutex;
use rangedb_sim_world::{is_on_thread, random};
use std::time::Duration;

const HUNG_CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Device {
    /// The exact time of every sync.
    sync_time: Mutex<Option<Duration>>,
    is_hung: Mutex<bool>,
    syncs: Mutex<u64>,
    /// The longest extra time of a sync.
    slowness: Mutex<Option<Duration>>,
    /// On a full disk: how many more writes fit into the released reserves.
    writes_left: Mutex<Option<u64>>,
}

impl Device {
    pub fn set_slow(&self, slowness: Option<Duration>) {
        *self.slowness.lock() = slowness;
    }

    pub fn set_sync_time(&self, time: Option<Duration>) {
        *self.sync_time.lock() = time;
    }

    pub fn sync_time(&self) -> Option<Duration> {
        *self.sync_time.lock()
    }

    pub fn syncs(&self) -> u64 {
        *self.syncs.lock()
    }

    pub fn set_hung(&self, is_hung: bool) {
        *self.is_hung.lock() = is_hung;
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
        self.wait_for_sync_of(random::micros(200..=3000) + self.delay());
    }

    /// Waits for a sync that ends after this time, unless the disk hangs.
    pub fn wait_for_sync_of(&self, time: Duration) {
        *self.syncs.lock() += 1;
        wait(time);
        while is_on_thread() && *self.is_hung.lock() {
            wait(HUNG_CHECK_INTERVAL);
        }
    }

    /// A sync that the stores do not need for their contents. It takes time only if all syncs are slow, or hang.
    pub fn wait_for_extra_sync(&self) {
        if self.delays_all_syncs() {
            self.wait_for_sync_of(self.sync_time().unwrap_or_default());
        } else {
            *self.syncs.lock() += 1;
        }
    }

    pub fn delays_all_syncs(&self) -> bool {
        self.sync_time().is_some() || *self.is_hung.lock()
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
