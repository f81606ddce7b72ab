//! Protects: a rehearsal on an operator's own cluster rejects an invalid file, and heals every fault.

use std::{fs, time::Duration};

use anyhow::Result;
use weir_chaos_tests::{
    chaos::run::target::{Target, commands::Shell, interrupt::Interrupt},
    harness::wait::until,
};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn a_failed_command_is_quoted_and_a_hung_one_is_killed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let shell = Shell::new(dir.path(), LIMIT, Interrupt::default())?;
    let failed = shell.run(r"printf 'no\033route' >&2; exit 3").unwrap_err();
    assert!(failed.to_string().ends_with("3): no route"), "{failed}");
    let hung = shell
        .run_at_most("sleep 600", Duration::from_millis(20))
        .unwrap_err();
    assert!(hung.to_string().contains("was killed"), "{hung}");
    Ok(())
}

#[test]
fn a_fault_is_healed_once_even_if_its_healer_is_lost() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let shell = Shell::new(dir.path(), LIMIT, Interrupt::default())?;
    let file = dir.path().join("healed");
    let command = format!("echo x >> '{}'", file.display());
    shell.healer(&command)?.heal()?;
    assert_eq!(fs::read_to_string(&file)?, "x\n");
    drop(shell.healer(&command)?);
    until("the watchdog", LIMIT, || {
        Ok((fs::read_to_string(&file)? == "x\nx\n").then_some(()))
    })
}

const NODE: &str = "[[node]]\nclient = 'http://a:1'\n";

fn fault(name: &str) -> String {
    format!("[[fault]]\nname = '{name}'\ninject = 'false'\nheal = 'true'\n")
}

#[test]
fn an_invalid_file_is_rejected_with_its_cause() {
    let fault = fault("a");
    for (text, cause) in [
        (String::new(), "neither a route nor"),
        (format!("{NODE}port = 3"), "unknown field `port`"),
        (format!("route = 'a'\n{fault}"), "`healthy` command"),
        (format!("healthy = ' '\n{NODE}"), "is empty"),
        (format!("instance = ''\n{NODE}"), "instance is"),
        (format!("write_limit_mib = 0\n{NODE}"), "1 to 2048"),
        (format!("settle_seconds = nan\n{NODE}"), "settle_seconds"),
        (format!("{NODE}{fault}hold_seconds = -1"), "hold_seconds"),
    ] {
        let error = format!("{:#}", Target::parse(&text).unwrap_err());
        assert!(error.contains(cause), "{error}");
    }
}
