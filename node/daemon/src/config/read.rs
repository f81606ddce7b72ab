//! A parser for `weir.toml` that collects all errors instead of stopping at the first.

use std::{ffi::OsString, fmt, io, path::Path};

use super::Config;

/// All errors found in a configuration.
#[derive(Debug)]
pub struct ConfigError {
    pub faults: Vec<Fault>,
}

/// One error or warning about a configuration value, with its location and what was expected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The source of the value: `file:line`, an option or an environment variable.
    pub place: String,
    /// The affected key as `section.key`, or as much of it as is known.
    pub key: String,
    pub message: String,
}

impl Fault {
    pub fn new(place: &str, key: &str, message: String) -> Self {
        Self {
            place: place.into(),
            key: key.into(),
            message,
        }
    }
}

/// Parses a configuration file, and returns its errors in line order. After each error the
/// offending line is blanked out and the file is parsed again.
pub(super) fn parse(place: &str, text: &str) -> (Config, Vec<Fault>) {
    let mut text = text.to_owned();
    let mut faults = Vec::new();
    let config = loop {
        let error = match toml::from_str::<Config>(&text) {
            Ok(config) => break config,
            Err(error) => error,
        };
        let span = error.span().unwrap_or(0..0);
        let start = text[..span.start].rfind('\n').map_or(0, |at| at + 1);
        let first = text[span.start..].chars().next().map_or(0, char::len_utf8);
        let stop = span.end.max(span.start + first);
        let end = text[stop..].find('\n').map_or(text.len(), |at| stop + at);
        let line = text[..span.start].matches('\n').count() + 1;
        let faulty = text[start..end].to_owned();
        let key = match (section_above(&text[..start]), faulty.split_once('=')) {
            (Some(section), Some((key, _))) => format!("{section}.{}", key.trim()),
            (None, Some((key, _))) if !key.trim().is_empty() => key.trim().to_owned(),
            _ => faulty.trim().trim_matches(['[', ']']).to_owned(),
        };
        let fault = Fault {
            place: format!("{place}:{line}"),
            key,
            message: one_line(&error),
        };
        faults.push((line, fault));
        if faulty.trim().is_empty() {
            // Nothing left to blank out; the rest cannot be read.
            break Config::default();
        }
        let blank: String = faulty
            .bytes()
            .map(|byte| if byte == b'\n' { '\n' } else { ' ' })
            .collect();
        text.replace_range(start..end, &blank);
    };
    faults.sort_by_key(|(line, _)| *line);
    (config, faults.into_iter().map(|(_, fault)| fault).collect())
}

/// A value for one key that takes precedence over the file.
pub(super) struct Override {
    /// The option or environment variable that supplied the value, for error messages.
    place: String,
    /// The assignment, in the form `section.key=value`.
    text: String,
}

impl Override {
    /// Creates an override from an argument of `--set`.
    pub(super) fn argument(text: &String) -> Self {
        Self {
            place: format!("--set {text}"),
            text: text.clone(),
        }
    }

    /// Creates an override from an environment variable of the form `WEIR_SECTION__KEY`. Empty
    /// values are ignored, so that templates of environment files can leave them blank. The
    /// variables that Kubernetes sets for services, such as `WEIR_PORT`, never contain a double
    /// underscore.
    pub(super) fn variable((name, value): (OsString, OsString)) -> Option<Self> {
        let name = name.into_string().ok()?;
        let value = value.into_string().ok()?;
        let (section, key) = name.strip_prefix("WEIR_")?.split_once("__")?;
        let text = format!("{}.{}={value}", section.to_lowercase(), key.to_lowercase());
        (!section.is_empty() && !value.is_empty()).then_some(Self { place: name, text })
    }
}

/// Returns `true` if the file or an override sets the key `path`, written as `section.key`.
pub(super) fn is_given(path: &str, text: &str, overrides: &[Override]) -> bool {
    let (section, key) = path.split_once('.').unwrap_or_default();
    let file = text.parse::<toml::Table>().unwrap_or_default();
    file.get(section)
        .is_some_and(|keys| keys.get(key).is_some())
        || overrides
            .iter()
            .any(|setting| setting.text.split('=').next() == Some(path))
}

/// Applies overrides to a configuration. Invalid ones are skipped and returned as errors.
pub(super) fn apply_overrides(
    mut config: Config,
    overrides: impl Iterator<Item = Override>,
) -> (Config, Vec<Fault>) {
    let mut faults = Vec::new();
    for Override { place, text } in overrides {
        match override_key(&config, &text) {
            Ok(next) => config = next,
            Err(message) => faults.push(Fault {
                place,
                key: text.split('=').next().unwrap_or_default().into(),
                message,
            }),
        }
    }
    (config, faults)
}

/// Applies one override. Its value is parsed as TOML, or else as a plain string or a
/// comma-separated list of strings.
fn override_key(config: &Config, text: &str) -> Result<Config, String> {
    let form = "expected section.key=value";
    let (path, value) = text.split_once('=').ok_or(form)?;
    let (section, key) = path.split_once('.').ok_or(form)?;
    let table = toml::Table::try_from(config).map_err(|error| error.to_string())?;
    let with = |value: toml::Value| {
        let mut table = table.clone();
        table
            .entry(section)
            .or_insert_with(|| toml::Table::new().into())
            .as_table_mut()
            .ok_or(form)?
            .insert(key.into(), value);
        table.try_into().map_err(|error| one_line(&error))
    };
    let parsed = format!("value = {value}").parse::<toml::Table>();
    let parsed = parsed.ok().and_then(|mut parsed| parsed.remove("value"));
    let plain = || with(value.into());
    let list = || with(value.split(',').map(str::trim).collect::<Vec<_>>().into());
    let current = table.get(section).and_then(|keys| keys.get(key));
    // The first attempt is the one whose error is reported.
    let first = match parsed {
        Some(parsed) => with(parsed),
        None if current.is_some_and(toml::Value::is_array) => list(),
        None => plain(),
    };
    first.or_else(|first_error| plain().or_else(|_| list()).map_err(|_| first_error))
}

fn section_above(text: &str) -> Option<&str> {
    text.lines().rev().map(str::trim).find_map(|line| {
        line.strip_prefix('[')
            .and_then(|line| line.strip_suffix(']'))
    })
}

fn one_line(error: &toml::de::Error) -> String {
    error.message().lines().collect::<Vec<_>>().join("; ")
}

impl ConfigError {
    /// Formats the number of errors, followed by one line for each.
    pub fn summary(faults: &[impl fmt::Display]) -> String {
        let count = faults.len();
        let s = if count == 1 { "" } else { "s" };
        let lines: String = faults.iter().map(|fault| format!("\n  {fault}")).collect();
        format!("{count} error{s} in the configuration{lines}")
    }

    pub(super) fn unreadable(path: &Path, error: &io::Error) -> Self {
        let advice = match error.kind() {
            io::ErrorKind::NotFound => "; name the file with --config",
            _ => "",
        };
        let message = format!("cannot be read: {error}{advice}");
        let fault = Fault::new(&path.display().to_string(), "", message);
        Self {
            faults: vec![fault],
        }
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Self::summary(&self.faults))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.place)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.message)
    }
}
