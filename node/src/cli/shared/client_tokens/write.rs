//! `weir client-token write`: writes a client's token to a file, and renews it while a command
//! runs.

use std::{
    convert::Infallible,
    env,
    ffi::OsString,
    fs,
    io::{self, Write},
    os::unix::process::ExitStatusExt,
    path::Path,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::NamedTempFile;
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use super::github::{Github, GithubArgs};
use crate::cli::{
    CredentialArgs,
    shared::{
        runner::Exit,
        terminal::{note, warn_once},
    },
};

/// Maximum pause before a failed renewal is retried.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Writes the given token, or else one from GitHub. Then runs `command`, if any, and exits with its
/// exit code.
pub(crate) async fn run(
    file: &Path,
    credentials: &CredentialArgs,
    github: &GithubArgs,
    command: &[OsString],
) -> anyhow::Result<()> {
    // WEIR_TOKEN_FILE may name this very file, for other commands of the job.
    let is_own = env::var_os("WEIR_TOKEN_FILE").is_some_and(|named| file == named);
    let has_variable = env::var("WEIR_TOKEN").is_ok_and(|token| !token.trim().is_empty());
    let token = if is_own && !has_variable && github.audience().is_some() {
        None
    } else {
        credentials.token()?
    };
    if let Some(source) = credentials
        .inherited_token_file()
        .filter(|_| token.is_some() && !is_own)
    {
        warn_once(&format!(
            "WEIR_TOKEN is not set, so the token in {} (WEIR_TOKEN_FILE) is copied. If that is an \
             admin token, set WEIR_TOKEN to a token for builds and run this again",
            source.display()
        ));
    }
    let renewal = match (token, github.audience()) {
        (Some(token), _) => write(file, &token).map(|()| None)?,
        (None, Some(audience)) => {
            let github = Github::of_job(audience)?.context(Github::UNAVAILABLE)?;
            let pause = renew(file, &github).await?;
            Some((github, pause))
        }
        (None, None) => bail!(
            "there is no token to write: set WEIR_TOKEN, or in GitHub Actions WEIR_GITHUB_AUDIENCE"
        ),
    };
    let Some((program, arguments)) = command.split_first() else {
        if renewal.is_some() {
            note(
                "this token expires within minutes; to renew it during a build, append: -- COMMAND",
            );
        }
        return Ok(());
    };
    let renewing = async {
        match renewal {
            Some((github, pause)) => keep_fresh(file, &github, pause).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        result = supervise(program, arguments) => result,
        never = renewing => match never {},
    }
}

/// Replaces the file atomically, so that a reader never sees a partial token. The temporary file
/// has a unique name, because several jobs of one machine may write at once.
pub(crate) fn write(file: &Path, token: &str) -> anyhow::Result<()> {
    let directory = file.parent().unwrap_or(file);
    let created = fs::create_dir_all(directory);
    created.with_context(|| format!("cannot create {}", directory.display()))?;
    let replace = || -> io::Result<()> {
        // Only its owner can read this file.
        let mut new = NamedTempFile::new_in(directory)?;
        new.write_all(token.as_bytes())?;
        new.as_file().sync_all()?;
        new.persist(file)?;
        Ok(())
    };
    replace().with_context(|| format!("cannot write {}", file.display()))
}

/// Writes a new token; returns the time until the next one is due.
async fn renew(file: &Path, github: &Github) -> anyhow::Result<Duration> {
    let token = github.token().await?;
    write(file, &token.text)?;
    Ok(token.renew_after)
}

/// Renews the token forever. A failure does not end the command, because the token in the file
/// stays valid for a while.
async fn keep_fresh(file: &Path, github: &Github, mut pause: Duration) -> Infallible {
    loop {
        sleep(pause).await;
        pause = renew(file, github).await.unwrap_or_else(|error| {
            note(&format!("weir: warning: {error:#}; trying again"));
            pause.min(MAX_RETRY_PAUSE)
        });
    }
}

/// Runs a program, and forwards the signals with which a CI runner cancels a job.
async fn supervise(program: &OsString, arguments: &[OsString]) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let child = Command::new(program).args(arguments).spawn();
    let mut child = child.with_context(|| format!("cannot run {}", program.display()))?;
    let status = loop {
        let received = tokio::select! {
            status = child.wait() => break status?,
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        };
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // The program may have just exited.
            let _ = kill_process(pid, received);
        }
    };
    // Death by a signal gives 128 plus the signal's number, as in a shell.
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    let code = code.and_then(|code| u8::try_from(code).ok());
    ensure!(code == Some(0), code.map_or(Exit::FAILURE, Exit));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt, thread};

    use super::*;

    #[test]
    fn several_jobs_can_write_the_file_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = &dir.path().join("token");
        let tokens = ["first", "second", "third"];
        thread::scope(|scope| {
            for token in tokens {
                scope.spawn(move || (0..10).for_each(|_| write(file, token).unwrap()));
            }
        });
        assert!(tokens.contains(&&*fs::read_to_string(file).unwrap()));
        assert_eq!(
            fs::metadata(file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
