//! Tests of the fault rig: injected faults really happen, and a testbed leaves nothing behind. A
//! run whose faults do not happen would pass for the wrong reason.

use std::{
    fs,
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    faults::rig::{
        Backing, EventLog, Link, Namespace, Testbed, VolumeSpec,
        faultdisk::{self, Access, Failure, Keep, Slow},
    },
    harness::{
        process::{is_running, running_with},
        skip::skip,
        tools::Missing,
        wait::until,
    },
};

const TIMEOUT: Duration = Duration::from_secs(120);
const PORT: u16 = 4000;
const MS: Duration = Duration::from_millis(1);

/// Runs `body` in a testbed with two namespaces for nodes.
fn in_a_testbed(
    name: &'static str,
    body: impl FnOnce(&Trial, &mut Testbed) -> Result<()> + Send + 'static,
) {
    Trial::run_exclusive(name, TIMEOUT, move |trial| {
        let events = EventLog::new(trial, &trial.dir().join("events.jsonl"))?;
        let mut testbed = Testbed::new(trial, 42, events)?;
        testbed.add_namespace()?;
        testbed.add_namespace()?;
        body(trial, &mut testbed)
    });
}

/// Sends numbered datagrams from one namespace to another, one every `gap`. Returns the number and
/// latency of each datagram that arrived, in order of arrival.
fn datagrams(
    testbed: &Testbed,
    from: usize,
    to: usize,
    count: u32,
    gap: Duration,
) -> Result<Vec<(u32, Duration)>> {
    // The port is not fixed: a process that another test forks holds the previous socket until its
    // `exec`.
    let address: SocketAddr = (testbed.address(to), 0).into();
    let receiver = testbed
        .namespace(to)
        .run(move || UdpSocket::bind(address))??;
    let address = receiver.local_addr()?;
    let sender = testbed
        .namespace(from)
        .run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    receiver.set_read_timeout(Some(Duration::from_millis(400)))?;
    let start = Instant::now();
    let sending = thread::spawn(move || -> io::Result<()> {
        for number in 0..count {
            let nanos = start.elapsed().as_nanos() as u64;
            let packet = [&number.to_le_bytes()[..], &nanos.to_le_bytes()].concat();
            sender.send_to(&packet, address)?;
            thread::sleep(gap);
        }
        Ok(())
    });
    let mut arrived = Vec::new();
    let mut packet = [0; 12];
    while receiver.recv(&mut packet).is_ok() {
        let (number, nanos) = packet.split_at(4);
        let sent = Duration::from_nanos(u64::from_le_bytes(nanos.try_into()?));
        let number = u32::from_le_bytes(number.try_into()?);
        arrived.push((number, start.elapsed().saturating_sub(sent)));
    }
    sending.join().expect("the sending thread panicked")?;
    Ok(arrived)
}

/// Transfers `bytes` from one namespace to another, and returns how long that took.
fn transfer(testbed: &Testbed, from: usize, to: usize, bytes: usize) -> Result<Duration> {
    let address: SocketAddr = (testbed.address(to), 0).into();
    let listener = testbed
        .namespace(to)
        .run(move || TcpListener::bind(address))??;
    let address = listener.local_addr()?;
    let mut sender = testbed
        .namespace(from)
        .run(move || TcpStream::connect(address))??;
    let (mut receiver, _) = listener.accept()?;
    let start = Instant::now();
    let sending = thread::spawn(move || sender.write_all(&vec![7; bytes]));
    let mut received = 0;
    let mut buffer = vec![0; 1 << 16];
    while received < bytes {
        let count = receiver.read(&mut buffer)?;
        ensure!(count > 0, "the stream ended after {received} bytes");
        received += count;
    }
    sending.join().expect("the sending thread panicked")?;
    Ok(start.elapsed())
}

#[test]
fn the_switch_delays_each_direction_by_its_own_rule() {
    in_a_testbed("rig-delay", |_, testbed| {
        let plain = datagrams(testbed, 1, 2, 50, MS)?;
        ensure!(
            plain.len() == 50,
            "a link without rules lost packets: {plain:?}"
        );
        let slow = Link {
            delay: 50 * MS,
            jitter: 20 * MS,
            ..Link::default()
        };
        let layer = testbed.switch().add_layer("slow", [((1, 2), slow)]);
        for (_, took) in datagrams(testbed, 1, 2, 50, MS)? {
            ensure!(
                took >= 50 * MS,
                "a packet took {took:?}, expected at least 50 ms"
            );
        }
        let back = datagrams(testbed, 2, 1, 50, MS)?;
        ensure!(
            back.iter().any(|(_, took)| *took < 50 * MS),
            "the other direction is slow, too"
        );
        testbed.switch().lift(layer);
        let after = datagrams(testbed, 1, 2, 50, MS)?;
        ensure!(
            after.iter().any(|(_, took)| *took < 50 * MS),
            "the delay was not lifted"
        );
        Ok(())
    });
}

#[test]
fn the_switch_drops_and_duplicates_packets_at_the_configured_rates() {
    in_a_testbed("rig-loss", |_, testbed| {
        let link = Link {
            loss: 0.3,
            duplicate: 0.2,
            ..Link::default()
        };
        let _layer = testbed.switch().add_layer("bad", [((1, 2), link)]);
        let arrived = datagrams(testbed, 1, 2, 1000, Duration::from_micros(200))?;
        let mut numbers: Vec<u32> = arrived.iter().map(|(number, _)| *number).collect();
        numbers.sort_unstable();
        let all = numbers.len();
        numbers.dedup();
        let different = numbers.len();
        let doubled = all - numbers.len();
        ensure!(
            (640..=760).contains(&different),
            "{different} of 1000 arrived"
        );
        ensure!((90..=190).contains(&doubled), "{doubled} arrived twice");
        let counts = testbed.switch().counts((1, 2));
        ensure!(counts.lost >= 240 && counts.doubled >= 90, "{counts:?}");
        Ok(())
    });
}

#[test]
fn the_switch_reorders_packets_without_dropping_any() {
    in_a_testbed("rig-reorder", |_, testbed| {
        let link = Link {
            reorder: 0.25,
            ..Link::default()
        };
        let _layer = testbed.switch().add_layer("mixed", [((1, 2), link)]);
        let arrived = datagrams(testbed, 1, 2, 500, Duration::from_micros(300))?;
        ensure!(arrived.len() == 500, "{} of 500 arrived", arrived.len());
        let backwards = arrived.windows(2).filter(|two| two[0].0 > two[1].0).count();
        ensure!(backwards >= 20, "only {backwards} packets were reordered");
        Ok(())
    });
}

#[test]
fn a_one_way_cut_does_not_affect_the_other_direction() {
    in_a_testbed("rig-one-way", |_, testbed| {
        let layer = testbed.switch().add_layer("one way", [((1, 2), Link::CUT)]);
        let there = datagrams(testbed, 1, 2, 100, MS)?;
        ensure!(
            there.is_empty(),
            "{} packets passed a cut link",
            there.len()
        );
        let back = datagrams(testbed, 2, 1, 100, MS)?;
        ensure!(back.len() == 100, "{} of 100 came back", back.len());
        // Clients are in namespace 0, which the cut does not affect.
        ensure!(datagrams(testbed, 0, 2, 10, MS)?.len() == 10);
        testbed.switch().lift(layer);
        ensure!(datagrams(testbed, 1, 2, 10, MS)?.len() == 10);
        Ok(())
    });
}

#[test]
fn the_switch_caps_the_rate() {
    in_a_testbed("rig-rate", |trial, testbed| {
        let free = transfer(testbed, 1, 2, 16 << 20)?;
        trial.step(format!("16 MiB in {free:?} without a cap"));
        let link = Link {
            rate: Some(8_000_000),
            ..Link::default()
        };
        let _layer = testbed.switch().add_layer("narrow", [((1, 2), link)]);
        let capped = transfer(testbed, 1, 2, 2 << 20)?;
        trial.step(format!("2 MiB in {capped:?} at 8 Mbit/s"));
        ensure!(
            capped > Duration::from_millis(1900),
            "2 MiB took {capped:?}"
        );
        ensure!(capped < Duration::from_secs(10), "2 MiB took {capped:?}");
        Ok(())
    });
}

#[test]
fn swapped_addresses_reach_the_other_namespace() {
    in_a_testbed("rig-addresses", |_, testbed| {
        let one = testbed.address(1);
        let two = testbed.address(2);
        let serve = |namespace: &Arc<Namespace>, name: &'static [u8]| -> Result<()> {
            let listener = namespace.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;
            thread::spawn(move || {
                while let Ok((mut stream, _)) = listener.accept() {
                    let _ = stream.write_all(name);
                }
            });
            Ok(())
        };
        serve(testbed.namespace(1), b"one")?;
        serve(testbed.namespace(2), b"two")?;
        let run_weir = |testbed: &Testbed, address| -> Result<String> {
            let _inside = testbed.enter()?;
            let mut printed = String::new();
            TcpStream::connect((address, PORT))?.read_to_string(&mut printed)?;
            Ok(printed)
        };
        ensure!(run_weir(testbed, one)? == "one" && run_weir(testbed, two)? == "two");
        testbed.swap_addresses(1, 2)?;
        ensure!(run_weir(testbed, one)? == "two" && run_weir(testbed, two)? == "one");
        ensure!(testbed.address(1) == two);
        Ok(())
    });
}

/// Applies every kind of volume fault to one volume.
#[test]
fn every_volume_fault_takes_effect() {
    in_a_testbed("rig-volume", |trial, testbed| {
        let spec = VolumeSpec {
            bytes: 32 << 20,
            inodes: 512,
            ..VolumeSpec::default()
        };
        let mut volume = testbed.volume("v", spec)?;
        let mount = volume.outside();
        ensure!(
            fs::read_dir(volume.path())?.next().is_none(),
            "the mount is visible outside the testbed"
        );
        for round in 0..3 {
            let kept = format!("kept{round}");
            let lost = format!("lost{round}");
            fs::write(mount.join(&kept), "safe")?;
            fs::File::open(mount.join(&kept))?.sync_all()?;
            fs::File::open(&mount)?.sync_all()?;
            fs::write(mount.join(&lost), "in memory only")?;
            volume.cut()?;
            ensure!(
                fs::write(mount.join("late"), "x").is_err(),
                "a write succeeded after the power cut"
            );
            volume.unmount()?;
            volume.mount()?;
            ensure!(fs::read(mount.join(&kept))? == b"safe", "a cut lost {kept}");
            ensure!(!mount.join(&lost).exists(), "a cut kept {lost}");
        }
        volume.unmount()?;
        volume.check()?;
        volume.copy_to(&testbed.dir().join("old"))?;
        volume.mount()?;

        trial.step("full");
        volume.fill(0)?;
        let full = fs::write(mount.join("more"), vec![1; 1 << 20]).unwrap_err();
        ensure!(full.kind() == io::ErrorKind::StorageFull, "{full}");
        volume.remove_ballast()?;
        fs::write(mount.join("more"), vec![1; 1 << 20])?;
        volume.fill_inodes()?;
        let full = fs::write(mount.join("another"), "").unwrap_err();
        ensure!(full.kind() == io::ErrorKind::StorageFull, "{full}");
        volume.remove_ballast()?;
        volume.unmount()?;
        volume.grow(64 << 20)?;
        volume.mount()?;
        fs::write(mount.join("large"), vec![1; 40 << 20])?;

        trial.step("bit rot");
        volume.flip(Path::new("more"), 1000, 2)?;
        let bytes = fs::read(mount.join("more"))?;
        ensure!(bytes[999..1003] == [1, 254, 254, 1]);

        trial.step("read-only");
        volume.read_only()?;
        let error = fs::write(mount.join("more"), "x").unwrap_err();
        ensure!(error.kind() == io::ErrorKind::ReadOnlyFilesystem, "{error}");
        volume.unmount()?;
        volume.repair_file_system()?;
        volume.mount()?;
        fs::write(mount.join("more"), "x")?;

        trial.step("the volume vanishes while a file is open");
        let open = fs::File::open(mount.join("more"))?;
        volume.vanish()?;
        ensure!(!mount.join("more").exists());
        drop(open);
        volume.unmount()?;

        trial.step("restore from a copy");
        volume.restore_from(&testbed.dir().join("old"))?;
        volume.mount()?;
        ensure!(mount.join("kept2").exists() && !mount.join("large").exists());
        Ok(())
    });
}

/// Writes a file, and syncs it and its directory.
fn write_synced(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(dir.join(name))?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::File::open(dir)?.sync_all()
}

fn fault_disk_spec() -> VolumeSpec {
    VolumeSpec {
        bytes: 32 << 20,
        backing: Backing::FaultDisk,
        ..VolumeSpec::default()
    }
}

/// Applies every kind of disk fault below a mounted file system.
#[test]
fn a_faultdisk_preserves_synced_data_and_injects_the_requested_faults() {
    in_a_testbed("rig-faultdisk", |trial, testbed| {
        faultdisk::available().map_err(Missing)?;
        let spec = VolumeSpec {
            bytes: 32 << 20,
            inodes: 512,
            backing: Backing::FaultDisk,
            ..VolumeSpec::default()
        };
        let mut volume = testbed.volume("v", spec)?;
        let mount = volume.outside();
        let keeps = [Keep::Nothing, Keep::Some, Keep::Torn];
        let mut cut_bytes = 0;
        let mut kept_bytes = 0;
        for (round, keep) in (0..9).zip(keeps.into_iter().cycle()) {
            let kept = format!("kept{round}");
            let lost = format!("lost{round}");
            write_synced(&mount, &kept, &[round; 100_000])?;
            // The file already exists, so syncing it writes no metadata to the disk.
            let over = fs::File::options().write(true).open(mount.join(&kept))?;
            fs::write(mount.join(&lost), vec![round; 300_000])?;
            over.sync_data()?;
            // This starts the writeback of the file without flushing the disk.
            volume.uncache(Path::new(&lost))?;
            until("writes that are not synced", TIMEOUT, || {
                Ok((volume.disk_status()?.unsynced_bytes > 0).then_some(()))
            })?;
            let status = volume.cut_keeping(keep, round.into())?;
            trial.step(format!("{keep:?}: {status:?}"));
            cut_bytes += status.cut_bytes;
            kept_bytes += status.kept_bytes;
            ensure!(
                fs::write(mount.join("late"), "x").is_err(),
                "a write succeeded after the power cut"
            );
            drop(over);
            volume.unmount()?;
            volume.mount()?;
            let found = fs::read(mount.join(&kept))?;
            ensure!(found == [round; 100_000], "a cut lost {kept}");
            if keep == Keep::Nothing {
                ensure!(status.kept_bytes == 0 && !mount.join(&lost).exists());
            }
            volume.unmount()?;
            volume.check()?;
            volume.mount()?;
        }

        let is_partial = 0 < kept_bytes && kept_bytes < cut_bytes;
        ensure!(is_partial, "of {cut_bytes} bytes {kept_bytes} were kept");

        trial.step("unreadable in one place");
        let bad = Path::new("kept0");
        let good = mount.join("kept1");
        let extents = volume.extents(bad, false)?;
        ensure!(!extents.is_empty(), "the file has no extents");
        let failures: Vec<Failure> = extents
            .into_iter()
            .map(|range| Failure {
                access: Access::Read,
                range,
                times: None,
            })
            .collect();
        volume.fail(&failures)?;
        volume.uncache(bad)?;
        let error = fs::read(mount.join(bad)).unwrap_err();
        ensure!(error.raw_os_error() == Some(5), "{error}");
        ensure!(volume.disk_status()?.refused > 0);
        ensure!(fs::read(&good)?.len() == 100_000 && volume.is_writable());
        volume.lift()?;
        ensure!(fs::read(mount.join(bad))? == [0; 100_000]);

        trial.step("bit rot below the file system");
        volume.flip_on_disk(Path::new("kept1"), 70_000)?;
        let found = fs::read(&good)?;
        let flipped: Vec<usize> = (0..found.len()).filter(|at| found[*at] != 1).collect();
        ensure!(flipped == [70_000], "{flipped:?}");

        trial.step("slow to sync");
        volume.slow(Slow {
            sync_ms: 200..201,
            ..Slow::default()
        })?;
        let start = Instant::now();
        write_synced(&mount, "slow", b"x")?;
        ensure!(start.elapsed() >= Duration::from_millis(200));
        volume.lift()?;

        trial.step("a sync fails once, and what it lost stays lost");
        write_synced(&mount, "over", &[1; 8192])?;
        let over = fs::File::options().write(true).open(mount.join("over"))?;
        volume.fail(&[Failure::everywhere(Access::Sync, Some(1))])?;
        std::os::unix::fs::FileExt::write_all_at(&over, &[2; 8192], 0)?;
        ensure!(over.sync_data().is_err(), "a failed flush was not reported");
        ensure!(!volume.is_writable());
        // The kernel may report success for the next sync, although the disk has lost the data.
        let again = over.sync_data();
        trial.step(format!("the next sync: {again:?}"));
        drop(over);
        volume.lift()?;
        volume.unmount()?;
        volume.repair_file_system()?;
        volume.mount()?;
        ensure!(fs::read(mount.join("over"))? == [1; 8192]);

        trial.step("no write succeeds");
        volume.fail(&[Failure::everywhere(Access::Write, None)])?;
        ensure!(write_synced(&mount, "never", b"x").is_err());
        volume.lift()?;
        volume.unmount()?;
        volume.repair_file_system()?;
        volume.mount()?;
        Ok(write_synced(&mount, "again", b"x")?)
    });
}

/// A testbed leaves no namespaces, processes, loop devices or files behind.
#[test]
fn a_testbed_leaves_nothing_behind() {
    report_missing_fault_disk();
    in_a_testbed("rig-nothing-left", |trial, outer| {
        let events = outer.events().clone();
        let mut testbed = Testbed::new(trial, 1, events)?;
        let namespace = testbed.add_namespace()?;
        let volume = testbed.volume("v", VolumeSpec::default())?;
        let disk = faultdisk::available().map(|()| testbed.volume("d", fault_disk_spec()));
        let dir = testbed.dir().to_owned();
        let mut sleep = Command::new("sleep");
        sleep.arg("600");
        let log = trial.dir().join("sleep.log");
        let process = testbed
            .namespace(namespace)
            .spawn(trial, "sleep", &sleep, &log)?;
        let pid = process.pid();
        let there = fs::read_link(format!("/proc/{pid}/ns/net"))?;
        ensure!(there != fs::read_link("/proc/self/ns/net")?);
        ensure!(
            !loop_devices(&dir)?.is_empty(),
            "the volume is on no loop device"
        );
        ensure!(fault_disk_pids(&dir).len() == usize::from(disk.is_ok()));
        if let Ok(group) = testbed.limit_cpu(pid, 10) {
            ensure!(fs::read_to_string(group.join("cgroup.procs"))?.contains(&pid.to_string()));
        }
        drop((process, volume, disk, testbed));
        ensure!(!is_running(pid), "a process is left");
        ensure!(fault_disk_pids(&dir).is_empty(), "a disk is left");
        ensure!(!dir.exists(), "{} is left", dir.display());
        until("loop devices to be free", TIMEOUT, || {
            Ok(loop_devices(&dir)?.is_empty().then_some(()))
        })
    });
}

/// Reports the test as partly skipped if no fault disk is available.
fn report_missing_fault_disk() {
    if let Err(reason) = faultdisk::available() {
        skip(&format!(
            "the cleanup of a fault disk is not tested: {reason}"
        ));
    }
}

/// A run that is killed cannot clean up, so its testbed has to.
#[test]
fn a_testbed_whose_process_is_killed_leaves_nothing_behind() {
    const CHILD: &str = "WEIR_RIG_CHILD";
    if let Some(dir) = std::env::var_os(CHILD) {
        in_a_testbed("rig-killed-child", move |trial, testbed| {
            let _volume = testbed.volume("v", VolumeSpec::default())?;
            let _disk = faultdisk::available().map(|()| testbed.volume("d", fault_disk_spec()));
            let log = Path::new(&dir).join("sleep.log");
            let mut sleep = Command::new("sh");
            let script = "while :; do sleep 1; done";
            sleep.args(["-c", script]).arg(Path::new(&dir).join("mark"));
            let process = testbed.namespace(1).spawn(trial, "sleep", &sleep, &log)?;
            let _group = testbed.limit_cpu(process.pid(), 10);
            fs::write(
                Path::new(&dir).join("testbed"),
                testbed.dir().to_str().unwrap_or_default(),
            )?;
            loop {
                thread::park();
            }
        });
        return;
    }
    report_missing_fault_disk();
    in_a_testbed("rig-killed", |trial, _| {
        let dir = trial.dir();
        let mut child = Command::new(std::env::current_exe()?)
            .args([
                "--exact",
                "exclusive::rig::a_testbed_whose_process_is_killed_leaves_nothing_behind",
            ])
            .env(CHILD, dir)
            .spawn()?;
        let testbed = until("the child's testbed", TIMEOUT, || {
            ensure!(child.try_wait()?.is_none(), "the child ended early");
            let text = fs::read_to_string(dir.join("testbed")).unwrap_or_default();
            Ok((!text.is_empty()).then_some(text))
        })?;
        let testbed = Path::new(&testbed);
        let mark = dir.join("mark");
        // The mark is missing while the process starts, and doubled while the shell forks.
        until("the namespace's process", TIMEOUT, || {
            Ok((running_with(&mark).len() == 1).then_some(()))
        })?;
        ensure!(testbed.exists());
        child.kill()?;
        child.wait()?;
        until("the namespace's process to be gone", TIMEOUT, || {
            Ok(running_with(&mark).is_empty().then_some(()))
        })?;
        until("files and loop devices to be gone", TIMEOUT, || {
            Ok((!testbed.exists() && loop_devices(testbed)?.is_empty()).then_some(()))
        })?;
        let groups = format!("weir-{}-", child.id());
        until("control groups to be gone", TIMEOUT, || {
            let left = fs::read_dir("/sys/fs/cgroup/cpu")
                .into_iter()
                .flatten()
                .flatten();
            let mut left =
                left.filter(|one| one.file_name().to_string_lossy().starts_with(&groups));
            Ok(left.next().is_none().then_some(()))
        })?;
        // The child was killed before it could remove its trial's directory.
        fs::remove_dir_all(
            testbed
                .parent()
                .context("the testbed has no parent directory")?,
        )?;
        Ok(())
    });
}

/// Returns the IDs of the processes that serve a fault disk in `dir`, their working directory.
fn fault_disk_pids(dir: &Path) -> Vec<String> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let works_there = |path: &Path| fs::read_link(path.join("cwd")).is_ok_and(|cwd| cwd == dir);
    all.filter(|entry| works_there(&entry.path()))
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}

/// Returns the backing files below `dir` that are attached to loop devices.
fn loop_devices(dir: &Path) -> Result<Vec<String>> {
    let output = Command::new("losetup")
        .args(["-n", "-O", "BACK-FILE"])
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let ours = |line: &&str| line.contains(&*dir.to_string_lossy());
    Ok(text.lines().filter(ours).map(str::to_owned).collect())
}
