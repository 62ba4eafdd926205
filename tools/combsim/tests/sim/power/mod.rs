//! The real daemon on a disk that loses what was not synced: the machine dies, not only the process.
//!
//! The daemon, its load and the judge are those of the crash tests. `mount` has the disk, whose fault model is that of the
//! simulation. `COMB_POWER_ROUNDS` sets the number of rounds on each back end, three unless told.

mod mount;

use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use comb_storage::io::sim::{Crash, Faults};
use mount::Disk;
use testkit::api::Api;
use testkit::chance::Chance;
use testkit::history::check::Check;
use testkit::history::judge::Kind;
use testkit::history::load::Load;
use testkit::{Daemon, SMALL_FILES};

/// A daemon that begins on an empty disk, and what is known of it. It has to be dropped before the disk.
async fn start(disk: &Disk, backend: &str) -> (Arc<Daemon>, Api, Check) {
    let backend = format!("--io-backend={backend}");
    let flags =
        [SMALL_FILES, &[backend.as_str(), "--log-compression=eager", "--log-reserve-bytes=4194304"]].concat();
    let daemon = Arc::new(Daemon::start_through(&[], Some(&disk.data()), &flags));
    let api = Api::of(Arc::clone(&daemon));
    let check = Check::new(&api);
    check.prepare().await;
    (daemon, api, check)
}

#[test]
#[ignore = "needs root and /dev/fuse, to mount the disk"]
fn a_power_cut_takes_what_was_not_synced_and_nothing_else() {
    let mut disk = Disk::new(6);
    let directory = disk.data();
    std::fs::create_dir(&directory).unwrap();
    for number in 0..50 {
        // Two of every five are synced, and the names of those up to the fortieth.
        let mut file = File::create(directory.join(number.to_string())).unwrap();
        file.write_all(&[1; 4096]).unwrap();
        if number % 5 < 2 {
            file.sync_data().unwrap();
        }
        if number == 39 {
            File::open(&directory).unwrap().sync_all().unwrap();
        }
    }
    disk.come_back(Crash::Power);
    let is_whole =
        |number: &i32| std::fs::read(directory.join(number.to_string())).is_ok_and(|data| data == [1; 4096]);
    let (synced, others): (Vec<i32>, Vec<i32>) = (0..50).partition(|number| number % 5 < 2 && *number < 40);
    assert!(synced.iter().all(is_whole));
    let kept = others.iter().filter(|number| is_whole(number)).count();
    assert!((1..others.len()).contains(&kept), "{kept} of {}", others.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and /dev/fuse, to mount the disk"]
async fn a_power_cut_under_load_loses_nothing_that_was_answered() {
    let rounds = std::env::var("COMB_POWER_ROUNDS").map_or(3, |rounds| rounds.parse().unwrap());
    let disks = [(Disk::new(1), "auto"), (Disk::new(2), "threads"), (Disk::with_ext4(3), "auto")];
    for (seed, (mut disk, backend)) in (1..).zip(disks) {
        let mut chance = Chance::new(seed);
        let (daemon, api, mut check) = start(&disk, backend).await;
        for round in 0..rounds {
            let load = Load::start(&api, check.history(), round, &mut chance);
            if round == 0 {
                load.wait_for_messages(100).await;
            }
            tokio::time::sleep(Duration::from_millis(chance.between(50, 1200))).await;
            load.expect_the_end();
            // Every third time only the process dies, and what it had written without a sync is served by the next.
            let only_process = round % 3 == 1;
            if !only_process {
                disk.sim.crash();
            }
            daemon.kill();
            load.join().await;
            if !only_process {
                disk.come_back(Crash::Power);
                while chance.one_in(2) {
                    // The power may fail again while it recovers.
                    disk.sim.crash_after(chance.between(1, 400));
                    daemon.start_and_kill(Duration::from_millis(200));
                    disk.come_back(Crash::Power);
                }
            }
            daemon.restart();
            check.check(&mut chance).await;
            println!("{backend} {round}: {} pushes answered, {:?}", check.stored(), disk.sim.seen());
        }
        check.check_everything_again().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and /dev/fuse, to mount the disk"]
async fn a_disk_that_fails_under_any_back_end_ends_the_daemon_and_loses_nothing() {
    for (seed, backend) in [(3, "auto"), (4, "threads")] {
        let mut chance = Chance::new(seed);
        let mut disk = Disk::new(seed);
        let (daemon, api, mut check) = start(&disk, backend).await;
        for (round, faults) in (0..)
            .zip([Faults { write_one_in: 1, ..Faults::none() }, Faults { sync_one_in: 1, ..Faults::none() }])
        {
            let load = Load::start(&api, check.history(), round, &mut chance);
            load.wait_for_messages(300).await;
            load.expect_the_end();
            disk.sim.set_faults(faults);
            let ending = Arc::clone(&daemon);
            let waited = tokio::task::spawn_blocking(move || ending.wait_end(Duration::from_secs(30)));
            assert_eq!(waited.await.unwrap().0.code(), Some(74), "{}", daemon.log_tail());
            load.join().await;
            disk.sim.set_faults(Faults::crashes_only());
            disk.come_back(Crash::Power);
            daemon.restart();
            check.check(&mut chance).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and /dev/fuse, to mount the disk"]
async fn a_disk_that_confirms_and_forgets_is_found_out() {
    let mut chance = Chance::new(5);
    let mut disk = Disk::new(5);
    let (daemon, api, mut check) = start(&disk, "auto").await;
    let mut before = Vec::new();
    for round in 0..2 {
        let load = Load::start(&api, check.history(), round, &mut chance);
        load.wait_for_messages(300).await;
        load.expect_the_end();
        daemon.kill();
        load.join().await;
        if round == 0 {
            before = disk.files();
            daemon.restart();
        }
    }
    disk.go_back_to(&before);
    daemon.restart();
    let faults = check.look(&mut chance).await;
    assert!(faults.iter().any(|fault| fault.kind == Kind::Lost), "{faults:?}");
}
