//! Protects: a panic of a running process is noticed.

use std::{
    fs::{self, File},
    process::Command,
    time::Duration,
};

use weir_chaos_tests::{Trial, harness::process::Process};

/// The panic text may arrive in two parts. A panic of an earlier process in the same log is
/// ignored.
#[test]
fn a_panic_is_noticed_while_the_process_runs() {
    Trial::run("process-panics", Duration::from_secs(60), |trial| {
        let log = trial.dir().join("some.log");
        fs::write(&log, "thread 'old' panicked at old.rs\n")?;
        let mut command = Command::new("sh");
        command.args(["-c", ":"]);
        let mut process = Process::spawn(trial, "sh", command, &log)?;
        for (text, is_healthy) in [("", true), ("thread 'x' panick", true), ("ed at x", false)] {
            let mut file = File::options().append(true).open(&log)?;
            std::io::Write::write_all(&mut file, text.as_bytes())?;
            assert_eq!(process.has_panicked()?, !is_healthy, "{text:?}");
        }
        assert!(process.has_panicked()?, "the panic must be remembered");
        Ok(())
    });
}
