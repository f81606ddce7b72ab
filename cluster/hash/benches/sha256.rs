//! Measures single-core SHA-256 throughput for each backend that this processor supports. Runs of
//! the backends are interleaved.

#![expect(clippy::print_stdout, reason = "it prints its table")]
#![expect(clippy::disallowed_methods, reason = "it measures real time")]

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use weir_hash::{Backend, Batch, Sha256};

const BYTES: usize = 2 << 20;
const ROUNDS: usize = 101;

/// Sizes in KiB of the chunks in one window of an upload.
const CHUNKS: [usize; 7] = [259, 260, 381, 442, 229, 263, 214];

type Work = fn(Backend, &[u8]);

const WORKS: [(&str, Work); 4] = [
    ("One message", |backend, bytes| {
        black_box(Sha256::digest(backend, bytes));
    }),
    ("Messages of 4 KiB", |backend, bytes| {
        black_box(Batch::with(backend, &Vec::from_iter(bytes.chunks(4 << 10))).finish());
    }),
    ("Seven chunks", |backend, bytes| {
        black_box(Batch::with(backend, &chunks(bytes)).finish());
    }),
    ("A blob and its chunks", |backend, bytes| {
        let mut blob = Sha256::with(backend);
        let mut batch = Batch::with(backend, &chunks(bytes));
        blob.update_beside(bytes, &mut batch);
        black_box((blob.finish(), batch.finish()));
    }),
];

fn chunks(mut bytes: &[u8]) -> Vec<&[u8]> {
    let chunks = CHUNKS.iter().map_while(|kib| bytes.split_off(..kib << 10));
    chunks.collect()
}

fn main() {
    let backends = Backend::all();
    let bytes = vec![7; BYTES];
    let names: Vec<_> = backends.iter().map(Backend::to_string).collect();
    println!("| MiB/s | {} |", names.join(" | "));
    println!("|---|{}", "--:|".repeat(names.len()));
    for (name, work) in WORKS {
        let mut times = vec![Vec::<Duration>::new(); backends.len()];
        for _ in 0..ROUNDS {
            for (backend, times) in backends.iter().zip(&mut times) {
                let start = Instant::now();
                work(*backend, black_box(&bytes));
                times.push(start.elapsed());
            }
        }
        let rates = times.iter_mut().map(|times| {
            times.sort();
            let rate = (BYTES >> 20) as f64 / times[ROUNDS / 2].as_secs_f64();
            format!("{rate:.0}")
        });
        println!("| {name} | {} |", rates.collect::<Vec<_>>().join(" | "));
    }
}
