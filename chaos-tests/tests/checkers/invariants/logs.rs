//! Protects: the checker detects panics and unexplained errors in logs.

use std::fs;

use weir_chaos_tests::checkers::invariants::logs::{check, ensure_logged, faults};

const LOG: &str = "\
2026-01-01T00:00:00Z  INFO weir: listening
2026-01-01T00:00:01Z ERROR weir_store: a file of this node failed error=no space
{\"timestamp\":\"2026\",\"level\":\"ERROR\",\"fields\":{\"message\":\"odd\"}}
thread 'main' panicked at node/src/main.rs:1:1:
2026-01-01T00:00:02Z  WARN weir: ERROR is only a word here
";

#[test]
fn panics_and_errors_are_found() {
    assert_eq!(faults(LOG, &[]).len(), 3);
    assert_eq!(faults(LOG, &["no space", "odd"]).len(), 1);
    // A panic is never explained.
    assert_eq!(faults(LOG, &["no space", "odd", "main.rs"]).len(), 1);
}

#[test]
fn logs_are_found_in_subdirectories() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("n1")).unwrap();
    fs::write(dir.path().join("n1/weir.log"), "fine\n").unwrap();
    fs::write(dir.path().join("n1/other"), LOG).unwrap();
    assert_eq!(check(dir.path(), &[]).unwrap(), 1);
    assert!(ensure_logged(dir.path(), &["fine"]).is_ok());
    assert!(ensure_logged(dir.path(), &["fine", "only a word"]).is_err());
    fs::write(dir.path().join("n1/weir.log"), LOG).unwrap();
    let error = check(dir.path(), &[]).unwrap_err().to_string();
    assert!(
        error.contains("3 lines") && error.contains("weir.log"),
        "{error}"
    );
}
