//! Pages and downloads, in a cluster of three nodes.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::TcpStream,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures::{TryStreamExt, stream};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        runtime::single_threaded,
        support::run_weir,
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{connection::Connection, content::Digest},
        requests,
    },
};

use super::content::{self, ARTIFACTS_PER_ELEMENT, CALL_TIMEOUT, IMAGE_MIB};
use crate::common::table::{Table, median, number};

const REPEATS: usize = 9;

/// Length of a round. Pushes are counted in pairs of rounds, one without and one with a viewer.
const ROUND: Duration = Duration::from_secs(2);
const PAIRS: usize = 9;

/// The viewer opens a page this often.
const CLICK_INTERVAL: Duration = Duration::from_millis(500);

const COUNT_TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) fn measure(trial: &Trial, elements: usize, files: usize) -> Result<()> {
    let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
    single_threaded()?.block_on(async {
        let node = Connection::at(0, &fleet.node(0).client, CALL_TIMEOUT)?;
        content::push_many(&node, elements).await?;
        content::push_large(&node, files).await
    })?;
    run_weir(
        &fleet,
        0,
        &["ref", "pin", "--project", "os", "--name", "4.2"],
    )?;
    fleet.wait_compressed()?;
    println!(
        "\n{} refs, and artifacts of {files} files\n",
        elements * ARTIFACTS_PER_ELEMENT
    );

    let url = fleet.node(1).client.clone();
    let pages = pages();
    let mut rows = Vec::from_iter(pages.iter().map(|(name, path)| row(name, &url, path)));
    let slowdown = push_ratio(&fleet, |has_ended| click(&url, &pages, has_ended))?;
    let begun = Instant::now();
    let before = push_rates(&fleet)?;
    let counted = ["space?by=element", "releases"];
    rows.extend(counted.map(|path| row(&format!("{path}, while counting"), &url, path)));
    let counting = push_rates(&fleet)?;
    until("the count of space", COUNT_TIMEOUT, || {
        thread::sleep(CLICK_INTERVAL);
        Ok(fleet
            .get(1, "/ui/space")?
            .1
            .contains("Counted at")
            .then_some(()))
    })?;
    let took = begun.elapsed();
    rows.extend(counted.map(|path| row(path, &url, path)));
    let begun = Instant::now();
    fleet.get(1, "/search?q=nothing")?;
    println!("The operators' search of all refs: {:.1?}", begun.elapsed());
    let columns = vec!["First, ms", "Median, ms"];
    let rows = rows.into_iter().collect::<Result<_>>()?;
    println!("{}", Table { columns, rows });
    println!("Pushes with a viewer ÷ without: {slowdown:.2}");
    println!(
        "Pushes while space is counted ÷ before: {:.2}",
        counting / before
    );
    println!("Space was counted after {took:.0?}\n");
    measure_downloads(&mut fleet)
}

fn pages() -> Vec<(&'static str, String)> {
    let element = content::element(7);
    let key = content::key(7);
    let pages = [
        ("Projects", ""),
        ("Elements of a project", "project?name=project-7"),
        ("Search for an element", "find?q=element-77"),
        ("Search for a key", &format!("find?q={}", &key[..8])),
        ("Search without a match", "find?q=nothing"),
        (
            "Artifacts of an element",
            &format!("element?name={element}"),
        ),
        ("Small artifact", &format!("artifact?name={element}/{key}")),
        ("Large artifact", "artifact?name=os/large/1"),
        (
            "A directory of it",
            "files?name=os/large/1&path=directory-000000",
        ),
        (
            "All its files in one directory",
            "files?name=os/flat/1&page=7",
        ),
        (
            "Comparison, 200 changed dependencies",
            "compare?old=os/large/1&new=os/large/2",
        ),
        ("Builds", "builds"),
    ];
    pages.map(|(name, path)| (name, path.to_owned())).into()
}

fn row(name: &str, url: &str, path: &str) -> Result<(String, Vec<String>)> {
    let milliseconds = |_| {
        let begun = Instant::now();
        get(url, path).map(|_| begun.elapsed().as_secs_f64() * 1e3)
    };
    let times = (0..=REPEATS)
        .map(milliseconds)
        .collect::<Result<Vec<_>>>()?;
    let later = median(times[1..].iter().copied());
    Ok((name.to_owned(), vec![number(times[0]), number(later)]))
}

/// Reads a page to its end, and returns its length.
fn get(url: &str, path: &str) -> Result<u64> {
    let mut stream = TcpStream::connect(url.trim_start_matches("http://"))?;
    stream.set_read_timeout(Some(CALL_TIMEOUT))?;
    stream.write_all(format!("GET /ui/{path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = BufReader::with_capacity(1 << 20, stream);
    let mut status = String::new();
    response.read_line(&mut status)?;
    ensure!(status.contains(" 200 "), "{path}: {status}");
    Ok(io::copy(&mut response, &mut io::sink())?)
}

fn click(url: &str, pages: &[(&str, String)], has_ended: &AtomicBool) -> Result<()> {
    static CLICKS: AtomicUsize = AtomicUsize::new(0);
    while !has_ended.load(Relaxed) {
        let begun = Instant::now();
        get(url, &pages[CLICKS.fetch_add(1, Relaxed) % pages.len()].1)?;
        thread::sleep(CLICK_INTERVAL.saturating_sub(begun.elapsed()));
    }
    Ok(())
}

/// Returns the median ratio of the push rates with and without a viewer.
fn push_ratio(fleet: &Fleet, viewer: impl Fn(&AtomicBool) -> Result<()> + Sync) -> Result<f64> {
    let pair = |_| {
        let alone = push_rate(fleet)?;
        let has_ended = AtomicBool::new(false);
        thread::scope(|scope| {
            let viewing = scope.spawn(|| viewer(&has_ended));
            let watched = push_rate(fleet);
            has_ended.store(true, Relaxed);
            viewing.join().expect("the viewer panicked")?;
            Ok(watched? / alone)
        })
    };
    median((0..PAIRS).map(pair).collect::<Result<Vec<_>>>()?).context("no rounds")
}

fn push_rates(fleet: &Fleet) -> Result<f64> {
    let rates = (0..PAIRS).map(|_| push_rate(fleet));
    median(rates.collect::<Result<Vec<_>>>()?).context("no rounds")
}

/// Returns the pushes per second that 16 concurrent clients achieve through the viewer's node.
fn push_rate(fleet: &Fleet) -> Result<f64> {
    let blob: Digest = BlockingClient::of(fleet.node(1))?.upload("pushed".into())?;
    single_threaded()?.block_on(async {
        let node = Connection::at(0, &fleet.node(1).client, CALL_TIMEOUT)?;
        let begun = Instant::now();
        let mut count = 0;
        let numbers = (0..).take_while(|_| begun.elapsed() < ROUND);
        let pushes = stream::iter(numbers.map(Ok)).try_for_each_concurrent(16, |number| {
            count += 1;
            node.push_blob(requests::push(&[format!("urn:measured:{number}")], blob))
        });
        pushes.await?;
        Ok(f64::from(count) / begun.elapsed().as_secs_f64())
    })
}

/// Measures downloads on a restarted node, so that earlier work does not count as its peak memory.
fn measure_downloads(fleet: &mut Fleet) -> Result<()> {
    fleet.stop(2)?;
    fleet.start_all(&[2])?;
    fleet.wait_settled()?;
    let url = &fleet.node(2).client;
    get(url, "")?;
    let peak_mib = || anyhow::Ok(fleet.usage(2)?.rss_peak_bytes as f64 / f64::from(1 << 20));
    let before = peak_mib()?;
    let mut rows = Vec::new();
    for (name, path) in [
        (
            format!("One file of {IMAGE_MIB} MiB"),
            "os/image/1&path=file-000000",
        ),
        ("The large artifact as a tar".into(), "os/large/1"),
        (
            "The same with a thousand files of 4 MiB".into(),
            "os/large/2",
        ),
    ] {
        let begun = Instant::now();
        let mib = get(url, &format!("download?name={path}"))? as f64 / f64::from(1 << 20);
        let figures = [
            mib,
            mib / begun.elapsed().as_secs_f64(),
            peak_mib()? - before,
        ];
        rows.push((name, figures.map(number).into()));
    }
    let columns = vec!["MiB", "MiB/s", "Growth of peak memory, MiB"];
    println!("{}", Table { columns, rows });
    Ok(())
}
