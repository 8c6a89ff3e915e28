use crate::SimDisk;
use crate::store::{Contents, Store};
use rangedb_engine::Durability::{Buffered, Synced};
use rangedb_sim_world::{Machine, now};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

impl Contents for String {
    type Write = char;

    fn apply(&mut self, letter: &char) {
        self.push(*letter);
    }
}

/// All that a hundred power cuts leave of these writes.
async fn survivors(write: impl AsyncFn(Arc<Store<String>>)) -> Vec<String> {
    let mut found = BTreeSet::new();
    for _ in 0..100 {
        let store = Store::new(&Arc::default());
        write(Arc::clone(&store)).await;
        store.lose_power();
        found.insert(store.snapshot());
    }
    Vec::from_iter(found)
}

async fn write_around_a_sync(store: Arc<Store<String>>) {
    for (letter, durability) in [('a', Buffered), ('b', Synced), ('c', Buffered), ('d', Buffered)] {
        store.write(letter, durability);
    }
    store.crash();
    assert_eq!(store.snapshot(), "abcd");
}

async fn kill_during_a_sync(store: Arc<Store<String>>) {
    store.device.set_slow(Some(Duration::from_secs(10)));
    let (machine, writer) = (Machine::new("writer"), Arc::clone(&store));
    machine.start(async { rangedb_host::blocking(move || writer.write('a', Synced)).await });
    rangedb_host::blocking(|| rangedb_host::thread::sleep(Duration::from_secs(1))).await;
    assert_eq!(store.snapshot(), "");
    machine.kill();
    store.crash();
}

#[test]
fn a_kill_keeps_all_writes_and_a_later_power_cut_any_prefix_with_the_synced_ones() {
    let found = rangedb_sim_world::run(1, || survivors(write_around_a_sync));
    assert_eq!(found, ["ab", "abc", "abcd"]);
}

#[test]
fn writes_that_arrive_during_a_slow_sync_share_the_next_one() {
    let ends = rangedb_sim_world::run(1, || async {
        let store: Arc<Store<String>> = Store::new(&Arc::default());
        store.device.set_sync_time(Some(Duration::from_secs(10)));
        let writers = [(0, Synced), (1, Buffered), (2, Synced), (3, Synced)].map(|(begin, how)| {
            let store = Arc::clone(&store);
            Machine::current().spawn(rangedb_host::blocking(move || {
                rangedb_host::thread::sleep(Duration::from_secs(begin));
                store.write('a', how);
                now().as_secs()
            }))
        });
        let mut ends = Vec::new();
        for writer in writers {
            ends.push(writer.await.unwrap());
        }
        ends
    });
    assert_eq!(ends, [10, 10, 20, 20]);
}

#[test]
fn the_sync_of_a_real_file_waits_for_a_slow_disk() {
    let end = rangedb_sim_world::run(1, || async {
        let disk = SimDisk::new("unused");
        disk.set_sync_time(Some(Duration::from_secs(10)));
        Machine::current().set_disk(disk);
        let folder = std::fs::File::open(".").unwrap();
        rangedb_host::blocking(move || folder.sync_all().and_then(|()| folder.sync_data()))
            .await
            .unwrap();
        now().as_secs()
    });
    assert_eq!(end, 20);
}

#[test]
fn a_write_is_neither_visible_nor_safe_before_the_end_of_its_sync() {
    assert_eq!(rangedb_sim_world::run(1, || survivors(kill_during_a_sync)), ["", "a"]);
}
