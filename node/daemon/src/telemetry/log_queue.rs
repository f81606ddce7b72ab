//! Bounded queue between the threads that log and the one that writes to standard error.
//!
//! Standard error is often a pipe, which blocks when its reader hangs. Only the writer thread
//! waits for it. Lines that do not fit in the queue are dropped and counted.

use std::{io::Write, time::Duration};

use parking_lot::{Condvar, Mutex};

/// Maximum number of queued bytes, which is about 5,000 lines. The writer thread holds at most the
/// same amount again.
const QUEUE_BYTES: usize = 1 << 20;

/// A bounded queue of log lines that never blocks the threads that log.
pub(super) struct LogQueue {
    // A blocking mutex: never held during a write.
    state: Mutex<State>,
    arrived: Condvar,
    drained: Condvar,
}

struct State {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    is_writing: bool,
    dropped: u64,
    /// Number of dropped lines that have already been reported in the log.
    reported: u64,
}

impl LogQueue {
    pub(super) const fn new() -> Self {
        Self {
            state: Mutex::new(State {
                lines: Vec::new(),
                bytes: 0,
                is_writing: false,
                dropped: 0,
                reported: 0,
            }),
            arrived: Condvar::new(),
            drained: Condvar::new(),
        }
    }

    /// Queues a whole line, or drops it if the queue is full.
    pub(super) fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.bytes >= QUEUE_BYTES {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push(line.to_vec());
        self.arrived.notify_one();
    }

    /// Returns the number of lines that did not fit in the queue or could not be written.
    pub(super) fn dropped(&self) -> u64 {
        self.state.lock().dropped
    }

    /// Waits up to `limit` for all queued lines to be written.
    pub(super) fn flush(&self, limit: Duration) {
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        self.drained
            .wait_while_for(&mut self.state.lock(), is_busy, limit);
    }

    /// Writes queued lines to `output` forever. When writing works again after lines were dropped,
    /// calls `report` with their number. `report` may log.
    pub(super) fn write_to(&self, mut output: impl Write, report: impl Fn(u64)) -> ! {
        let mut works = true;
        loop {
            let (lines, missing) = self.take(works);
            if missing > 0 {
                report(missing);
            }
            // Write each line separately, so that lines from processes that share a pipe are not
            // interleaved.
            for line in lines {
                works = output.write_all(&line).is_ok();
                if !works {
                    self.state.lock().dropped += 1;
                }
            }
        }
    }

    /// Waits for queued lines, or for dropped lines to report. Drops are not reported while the
    /// output is failing, because each report would itself be dropped and reported, endlessly.
    fn take(&self, output_works: bool) -> (Vec<Vec<u8>>, u64) {
        let missing = |state: &State| {
            if output_works {
                state.dropped - state.reported
            } else {
                0
            }
        };
        let mut state = self.state.lock();
        while state.lines.is_empty() && missing(&state) == 0 {
            state.is_writing = false;
            self.drained.notify_all();
            self.arrived.wait(&mut state);
        }
        let missing = missing(&state);
        state.reported += missing;
        state.is_writing = true;
        state.bytes = 0;
        (std::mem::take(&mut state.lines), missing)
    }
}

/// Each call to `write` queues one line, which is how `tracing_subscriber` writes.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, BufRead, BufReader},
        thread,
    };

    use super::*;

    const HANG: Duration = Duration::from_secs(60);

    fn start(queue: &'static LogQueue, output: impl Write + Send + 'static) {
        let report = |missing| queue.push(format!("dropped {missing}\n").as_bytes());
        thread::spawn(move || queue.write_to(output, report));
    }

    #[test]
    fn every_line_for_a_blocked_pipe_is_written_later_or_reported_as_dropped() {
        static QUEUE: LogQueue = LogQueue::new();
        const LINES: u64 = 10_000;
        let (reader, writer) = io::pipe().unwrap();
        start(&QUEUE, writer);
        for number in 0..LINES {
            QUEUE.push(format!("{number:01000}\n").as_bytes());
        }
        QUEUE.flush(Duration::from_millis(10));
        let dropped = QUEUE.dropped();
        assert!(dropped > LINES / 2, "{dropped}");

        let mut written = Vec::new();
        let mut reported = 0;
        let mut lines = BufReader::new(reader).lines();
        while written.len() as u64 + reported < LINES {
            let line = lines.next().unwrap().unwrap();
            match line.strip_prefix("dropped ") {
                Some(missing) => reported += missing.parse::<u64>().unwrap(),
                None => written.push(line.parse::<u64>().unwrap()),
            }
        }
        assert_eq!(reported, dropped);
        assert!(written.is_sorted());
    }

    #[test]
    fn lines_for_a_closed_pipe_are_counted_once() {
        static QUEUE: LogQueue = LogQueue::new();
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        start(&QUEUE, writer);
        for _ in 0..3 {
            QUEUE.push(b"line\n");
            QUEUE.flush(HANG);
        }
        assert_eq!(QUEUE.dropped(), 3);
    }
}
