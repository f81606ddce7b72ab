//! Locates the system tools that trials need, and reports missing ones.

use std::{
    env,
    error::Error,
    fmt::{self, Display},
    path::PathBuf,
};

/// A tool or privilege that a trial needs and this machine does not have. If a trial fails with
/// this error, even with added context, the test is skipped.
#[derive(Clone, Debug)]
pub struct Missing(pub String);

impl Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Missing {}

/// Returns the path of a program. If it is missing, the error names its Debian package.
pub fn require(program: &str, package: &str) -> Result<PathBuf, Missing> {
    let missing = || Missing(format!("{program} is missing: apt-get install {package}"));
    find(program).ok_or_else(missing)
}

/// Returns the path of a program, if it is installed. Also searches the system directories that an
/// unprivileged user's `PATH` may omit.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin", "/usr/bin", "/bin"].map(PathBuf::from))
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}
