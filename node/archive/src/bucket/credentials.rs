//! Reads access keys from a file or from the environment. Error messages never quote their
//! contents.

use std::{
    fs::{self, File},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use async_trait::async_trait;
use object_store::{CredentialProvider, aws::AwsCredential};
use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::{task::spawn_blocking, text_file};
use weir_metadata::archive::CredentialSource;

const KEY_ID: &str = "aws_access_key_id";
const SECRET_KEY: &str = "aws_secret_access_key";
const TOKEN: &str = "aws_session_token";

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Age at which keys are read again, so that rotating them needs no restart.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Provider of the current access keys from a file or the environment.
pub(super) struct Credentials {
    source: CredentialSource,
    /// The keys, and the time at which they were read. This blocking mutex is never held across an
    /// await: a request that its caller has paused would otherwise block all other requests.
    cached: Mutex<(Instant, Arc<AwsCredential>)>,
}

impl Credentials {
    /// Reads the keys from the source's file, or from the environment if it names none. Blocks the
    /// thread.
    pub(super) fn load(source: &CredentialSource) -> anyhow::Result<Self> {
        Ok(Self {
            cached: Mutex::new((Instant::now(), Arc::new(read(source)?))),
            source: source.clone(),
        })
    }

    async fn current(&self) -> anyhow::Result<Arc<AwsCredential>> {
        let (read_at, keys) = self.cached.lock().clone();
        if read_at.elapsed() < MAX_AGE {
            return Ok(keys);
        }
        let source = self.source.clone();
        let read_at = Instant::now();
        let keys = Arc::new(spawn_blocking(move || read(&source)).await??);
        *self.cached.lock() = (read_at, Arc::clone(&keys));
        Ok(keys)
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.source.fmt(f)
    }
}

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let failed = |error: anyhow::Error| object_store::Error::Generic {
            store: "S3",
            source: format!("{error:#}").into(),
        };
        self.current().await.map_err(failed)
    }
}

fn read(source: &CredentialSource) -> anyhow::Result<AwsCredential> {
    let CredentialSource::File { path, profile } = source else {
        let variable = |name: &str| std::env::var(name.to_ascii_uppercase()).ok();
        return keys(variable).map_err(|error| {
            anyhow!(
                "no usable credentials in the environment ({error}): set AWS_ACCESS_KEY_ID and \
                 AWS_SECRET_ACCESS_KEY, or name another source with --credentials"
            )
        });
    };
    let from_file = || {
        // Opening a pipe would block forever.
        ensure!(fs::metadata(path)?.is_file(), "it is not a regular file");
        let text = text_file::read_from(File::open(path)?, MAX_FILE_BYTES)?;
        parse(&text, profile)
    };
    from_file().with_context(|| format!("cannot use the credentials file {path}"))
}

/// Reads a profile in AWS's INI format, or shell assignments. Lines before the first section are
/// the default profile, and the last value of a key wins.
fn parse(text: &str, profile: &str) -> anyhow::Result<AwsCredential> {
    const DEFAULT: &str = "default";
    let profile = if profile.is_empty() { DEFAULT } else { profile };
    let mut section = DEFAULT;
    let mut entries = Vec::new();
    for line in text.lines().map(str::trim) {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|text| text.split_once(']')) {
            let name = name.trim();
            section = unquoted(name.strip_prefix("profile ").unwrap_or(name));
        } else if section == profile
            && let Some((key, value)) = line.split_once(['=', ':'])
        {
            // The key of a comment starts with `#` or `;`, so it matches nothing.
            let key = key.strip_prefix("export ").unwrap_or(key);
            entries.push((key.trim(), unquoted(value)));
        }
    }
    let value = |name: &str| {
        let found = entries
            .iter()
            .rfind(|entry| entry.0.eq_ignore_ascii_case(name));
        found.map(|(_, value)| (*value).to_owned())
    };
    keys(value).with_context(|| format!("profile {profile}"))
}

/// Returns a value without its quotes or, if it is unquoted, without a trailing comment.
fn unquoted(text: &str) -> &str {
    let text = text.trim();
    for quote in ['"', '\''] {
        if let Some((inside, _)) = text
            .strip_prefix(quote)
            .and_then(|rest| rest.split_once(quote))
        {
            return inside;
        }
    }
    let mut marks = text.match_indices(['#', ';']).map(|(at, _)| &text[..at]);
    let before = marks.find(|before| before.ends_with(char::is_whitespace));
    before.map_or(text, str::trim_end)
}

fn keys(lookup: impl Fn(&str) -> Option<String>) -> anyhow::Result<AwsCredential> {
    let optional = |name: &str| match lookup(name).as_deref().map(str::trim) {
        None | Some("") => Ok(None),
        // The library panics on a value that is not valid in a header.
        Some(value) if !value.bytes().all(|byte| byte.is_ascii_graphic()) => {
            bail!("{name} contains a space or a character that is not ASCII")
        }
        Some(value) => Ok(Some(value.to_owned())),
    };
    let required = |name: &str| optional(name)?.with_context(|| format!("{name} is missing"));
    Ok(AwsCredential {
        key_id: required(KEY_ID)?,
        secret_key: required(SECRET_KEY)?,
        token: optional(TOKEN)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "[default]\naws_access_key_id = ID\naws_secret_access_key = s/e+c#t=\n";

    fn source(file: &tempfile::NamedTempFile, text: &str, profile: &str) -> CredentialSource {
        fs::write(file, text).unwrap();
        CredentialSource::File {
            path: file.path().display().to_string(),
            profile: profile.into(),
        }
    }

    #[test]
    fn files_as_people_save_them_read_like_a_clean_one() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let other = "[other]\naws_access_key_id = X\naws_session_token = X\n";
        let shell = "export AWS_ACCESS_KEY_ID=\"ID\"\nexport AWS_SECRET_ACCESS_KEY='s/e+c#t=' # ci";
        for (text, profile) in [
            (CLEAN.to_owned(), "default"),
            (format!("\u{feff}{}", CLEAN.replace('\n', "\r\n")), ""),
            (CLEAN.replace('\n', "\t; note\n\n  "), "default"),
            (CLEAN.replace(" = ", ":\u{a0}"), "default"),
            (CLEAN.replace("[default]", "# keys"), "default"),
            (CLEAN.replace("default", " profile ci "), "ci"),
            (
                format!("{other}{CLEAN}# aws_access_key_id = X\n{other}"),
                "",
            ),
            (format!("{CLEAN}aws_session_token =\n"), "default"),
            (shell.to_owned(), "default"),
        ] {
            let keys = read(&source(&file, &text, profile)).unwrap();
            let keys = (&*keys.key_id, &*keys.secret_key, keys.token);
            assert_eq!(keys, ("ID", "s/e+c#t=", None), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause_and_quote_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, profile, cause) in [
            ("hunter2", "default", "aws_access_key_id is missing"),
            (CLEAN, "ci", "profile ci: aws_access_key_id is missing"),
            (
                "aws_access_key_id=hunter2",
                "",
                "secret_access_key is missing",
            ),
            ("aws_access_key_id=hunter2\u{7}", "", "not ASCII"),
            (&"hunter2 ".repeat(1 << 18), "", "larger than 1 MiB"),
        ] {
            let error = format!("{:#}", read(&source(&file, text, profile)).unwrap_err());
            assert!(error.contains(cause), "{cause} in {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_request_does_not_keep_the_keys_from_others() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let credentials = Credentials::load(&source(&file, CLEAN, "")).unwrap();
        tokio::time::advance(MAX_AGE).await;
        let mut paused = std::pin::pin!(credentials.current());
        let _ = futures::FutureExt::now_or_never(&mut paused);
        let other = tokio::time::timeout(60 * MAX_AGE, credentials.current()).await;
        assert_eq!(other.unwrap().unwrap().key_id, "ID");
    }

    #[tokio::test(start_paused = true)]
    async fn rotated_keys_are_used_without_a_restart() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let credentials = Credentials::load(&source(&file, CLEAN, ""));
        let credentials = credentials.unwrap();
        fs::write(&file, CLEAN.replace("ID", "NEW")).unwrap();
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(credentials.current().await.unwrap().key_id, "NEW");
    }
}
