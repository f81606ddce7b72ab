//! The harness's check that a process has ended, which tests rely on before they reuse its ports.

use std::{fs, process::Command, time::Duration};

use weir_chaos_tests::{
    Trial,
    harness::{
        process::{Process, is_running},
        tools::require,
        wait::until,
    },
};

/// This state also occurs after a `kill -9`, when threads end one after the other.
#[test]
fn a_process_runs_until_its_last_thread_has_ended() {
    Trial::run("process-threads", Duration::from_secs(60), |trial| {
        // The system call `exit` ends only the calling thread.
        let script = "import ctypes, platform, threading, time\n\
                          threading.Thread(target=time.sleep, args=(600,)).start()\n\
                          number = 60 if platform.machine() == 'x86_64' else 93\n\
                          ctypes.CDLL(None).syscall(number, 0)";
        let mut command = Command::new(require("python3", "python3")?);
        command.args(["-c", script]);
        let log = trial.dir().join("threads.log");
        let mut process = Process::spawn(trial, "python3", command, &log)?;
        let stat = format!("/proc/{}/stat", process.pid());
        until("the first thread to end", Duration::from_secs(30), || {
            Ok(fs::read_to_string(&stat)?.contains(") Z ").then_some(()))
        })?;
        assert!(is_running(process.pid()));
        process.kill();
        Ok(())
    });
}
