use crate::network::Barrier;
use crate::{Machine, network, now, run, sites};
use rangedb_host::net::{Socket, listen};
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);

async fn echo() {
    let listener = listen("0.0.0.0:7").unwrap();
    let (mut input, mut output) = tokio::io::split(listener.accept().await.unwrap());
    let _ = tokio::io::copy(&mut input, &mut output).await;
}

async fn connected_server() -> (Machine, Socket) {
    let server = Machine::new("server");
    server.start(echo());
    (server, network::connect(Machine::current(), "server:7".to_owned()).await.unwrap())
}

#[test]
fn data_arrives_in_order_after_a_cut_and_after_a_pause() {
    run(1, || async {
        let (server, mut socket) = connected_server().await;
        network::cut(server, Machine::current());
        socket.write_u8(1).await.unwrap();
        assert!(timeout(MINUTE, socket.read_u8()).await.is_err());
        network::repair(server, Machine::current());
        server.pause();
        socket.write_u8(2).await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), 1);
        assert!(timeout(MINUTE, socket.read_u8()).await.is_err());
        server.resume();
        assert_eq!(socket.read_u8().await.unwrap(), 2);
        server.kill();
        assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    });
}

#[test]
fn a_machine_without_power_is_silent_and_resets_old_connections_after_its_start() {
    run(1, || async {
        let (server, mut socket) = connected_server().await;
        server.power_off();
        socket.write_u8(1).await.unwrap();
        assert!(timeout(MINUTE, socket.read_u8()).await.is_err());
        server.start(echo());
        assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn a_barrier_stops_only_the_connections_that_its_caller_opens() {
    for (barrier, on_open, on_new) in [
        (Barrier::Drop, Some(ErrorKind::ConnectionReset), None),
        (Barrier::Reject, Some(ErrorKind::ConnectionReset), Some(ErrorKind::ConnectionRefused)),
        (Barrier::Silent, None, None),
    ] {
        run(1, move || async move {
            let (server, mut socket) = connected_server().await;
            let caller = Machine::current();
            network::set_barrier(server, caller, Some(barrier));
            socket.write_u8(1).await.unwrap();
            assert_eq!(socket.read_u8().await.unwrap(), 1);
            socket.write_u8(2).await.unwrap();
            network::set_barrier(caller, server, Some(barrier));
            let read = timeout(MINUTE, socket.read_u8()).await;
            assert_eq!(read.ok().map(|it| it.unwrap_err().kind()), on_open);
            let new = timeout(MINUTE, network::connect(caller, "server:7".to_owned())).await;
            assert_eq!(new.ok().map(|it| it.err().unwrap().kind()), on_new);
        });
    }
}

#[test]
fn connections_share_the_bandwidth_between_two_sites_and_their_writers_wait() {
    run(1, || async {
        sites::place(Machine::current(), 1);
        sites::join(1, 2, Duration::from_millis(100), 8.try_into().ok());
        let echo_a_megabyte = async || {
            let (server, socket) = connected_server().await;
            sites::place(server, 2);
            let (mut input, mut output) = tokio::io::split(socket);
            let (sent, mut received) = (vec![7; 1_000_000], vec![0; 1_000_000]);
            let write = async { output.write_all(&sent).await.map(|()| now()) };
            tokio::try_join!(write, input.read_exact(&mut received)).unwrap().0
        };
        let (one, other) = tokio::join!(echo_a_megabyte(), echo_a_megabyte());
        assert!(one.min(other) > Duration::from_secs(1), "{one:?} {other:?}");
        assert!((2100..2200).contains(&now().as_millis()), "{:?}", now());
    });
}

#[test]
fn timers_and_threads_follow_the_clock_of_their_machine() {
    run(1, || async {
        let machine = Machine::new("slow");
        machine.set_drift_ppm(-500_000);
        machine.start(std::future::pending());
        let slept = machine.spawn(async {
            sleep(MINUTE).await;
            rangedb_host::blocking(|| rangedb_host::thread::sleep(MINUTE)).await;
        });
        sleep(MINUTE).await;
        machine.suspend();
        sleep(MINUTE).await;
        machine.resume();
        slept.await.unwrap();
        assert_eq!(now().as_secs(), 5 * 60);
    });
}

#[test]
fn the_seed_decides_the_random_numbers_of_libraries() {
    use std::hash::{BuildHasher as _, RandomState};
    let draw =
        |seed| run(seed, || async { (RandomState::new().hash_one(0), rand::random::<u64>()) });
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}

#[test]
fn the_draws_of_one_component_change_none_of_another() {
    let fault_after = |draws| {
        run(7, move || async move {
            let faults = crate::random::Generator::new("faults");
            let choose = async {
                for _ in 0..draws {
                    rangedb_host::Host::random(Machine::current().state());
                }
                crate::random::number(0..=u64::MAX)
            };
            (0..draws).for_each(|_| crate::random::fill(&mut [0; 8]));
            faults.scope(choose).await
        })
    };
    assert_eq!(fault_after(0), fault_after(5));
}
