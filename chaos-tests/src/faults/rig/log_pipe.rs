//! A pipe between a process and its log file, as under a container runtime. A test can stop the
//! reader.

use std::{
    fs::File,
    io::{self, ErrorKind, Read, Write},
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use anyhow::Result;
use parking_lot::Mutex;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};

/// Interval at which the pipe is emptied.
const POLL: Duration = Duration::from_millis(10);

/// The byte that fills the pipe. It is not copied to the log.
const FILLER: u8 = 0;

/// A named pipe that is copied to a log file until it is dropped.
pub(crate) struct LogPipe {
    path: PathBuf,
    reader: Arc<Mutex<Reader>>,
}

struct Reader {
    /// The pipe is also open for writing, so that it outlives its writers and can be filled from
    /// here.
    pipe: File,
    log: File,
    is_blocked: bool,
}

impl LogPipe {
    /// Creates a pipe beside `log`, to which its contents are appended.
    pub(crate) fn new(log: &Path) -> Result<LogPipe> {
        let path = log.with_extension("pipe");
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR)?;
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let reader = Arc::new(Mutex::new(Reader {
            pipe: open(&path, flags, Mode::empty())?.into(),
            log: File::options().create(true).append(true).open(log)?,
            is_blocked: false,
        }));
        let weak = Arc::downgrade(&reader);
        let thread = thread::Builder::new().name("log pipe".into());
        thread.spawn(move || relay(&weak))?;
        Ok(LogPipe { path, reader })
    }

    /// Returns a command that runs `program` with the pipe as its standard error.
    #[must_use]
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", "exec \"$@\" 2>\"$0\""]);
        shell.arg(&self.path).arg(program);
        shell
    }

    /// Stops reading and fills the pipe, so that the next write to it blocks.
    pub(crate) fn block(&self) -> Result<()> {
        let mut reader = self.reader.lock();
        reader.is_blocked = true;
        loop {
            match reader.pipe.write(&[FILLER]) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Resumes reading the pipe.
    pub(crate) fn unblock(&self) {
        self.reader.lock().is_blocked = false;
    }
}

impl Reader {
    fn copy(&mut self) -> io::Result<()> {
        if self.is_blocked {
            return Ok(());
        }
        let mut bytes = Vec::new();
        // The read always ends with `WouldBlock`, but keeps the bytes that it has read.
        let _ = self.pipe.read_to_end(&mut bytes);
        bytes.retain(|byte| *byte != FILLER);
        self.log.write_all(&bytes)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.is_blocked = false;
        // `drop` cannot report an error.
        let _ = self.copy();
    }
}

fn relay(reader: &Weak<Mutex<Reader>>) {
    let copy = || reader.upgrade().map(|reader| reader.lock().copy());
    while let Some(Ok(())) = copy() {
        thread::sleep(POLL);
    }
}
