//! Text form of settings, for commands and their output.

use weir_core::types::units::{
    ValueError, duration_text, exact_bytes, parse_bytes, parse_duration_ms, parse_rate,
    parse_seconds,
};

use super::{
    ALL_INSTANCES, MAX_INDEX_PREFIXES, MAX_INITIAL_NODES, MAX_REF_PATIENCE_MS,
    MIN_AUTO_REMOVE_SECONDS, MIN_REPAIR_RATE, MIN_SCRUB_SECONDS, ReadMode, Settings, downloads,
};
use crate::placement::REPLICA_LIMIT;

/// Number of seconds that `1y` is parsed as.
const YEAR_SECONDS: u32 = 365 * 86_400 + 86_400 / 4;

/// Maximum length of an instance name prefix, equal to the maximum length of an instance name.
const MAX_INSTANCE_BYTES: usize = 256;

/// Error for an invalid setting, with a description of what was expected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    #[error("no such setting; expected one of {}", Settings::NAMES.join(", "))]
    Unknown,
    #[error("{value:?}: expected {expected}")]
    Value {
        value: String,
        expected: &'static str,
    },
    /// An invalid `downloads.allow` value. The message never quotes an entry that could contain a
    /// secret.
    #[error("{0}")]
    AllowList(String),
    #[error(transparent)]
    Unit(#[from] ValueError),
}

impl Settings {
    /// The setting names that [`Self::set`] accepts.
    pub const NAMES: [&str; 15] = [
        "replicas",
        "write_quorum",
        "lease",
        "build_reserve",
        "refs.reads",
        "refs.patience",
        "initial_nodes",
        "auto_remove_after",
        "repair.rate",
        "scrub.every",
        "compress_between_zones",
        "downloads.allow",
        "downloads.max_size",
        "downloads.timeout",
        "refs.index_only",
    ];

    /// Adds the entries in `value` to a setting that is a list.
    fn add(&mut self, name: &str, value: &str) -> Result<(), SettingError> {
        let current = self.list().into_iter().find(|(text, _)| *text == name);
        let current = current.map(|(_, list)| list).filter(|text| text != "off");
        let mut entries: Vec<_> = current.iter().flat_map(|text| text.split(',')).collect();
        for entry in value.split(',').map(str::trim) {
            if !entries.contains(&entry) {
                entries.push(entry);
            }
        }
        self.set(name, &entries.join(","))
    }

    /// Parses the value of a setting and sets it. A `+` after the name of a list adds to the list.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), SettingError> {
        let invalid_value = |expected| SettingError::Value {
            value: value.into(),
            expected,
        };
        let copies = || match value.parse() {
            Ok(number @ 1..=REPLICA_LIMIT) => Ok(number as u32),
            _ => Err(invalid_value("a number from 1 to 7")),
        };
        match name {
            "refs.index_only+" | "downloads.allow+" => {
                self.add(name.trim_end_matches('+'), value)?
            }
            "replicas" => self.replicas = copies()?,
            "write_quorum" => self.write_quorum = copies()?,
            "lease" => match parse_seconds(value)? {
                seconds @ 5..=YEAR_SECONDS => self.lease_seconds = seconds,
                _ => return Err(invalid_value("a duration from 5s to 1y, e.g. 3h")),
            },
            "build_reserve" if value == "off" => self.build_reserve_percent = 0,
            "build_reserve" => match value.strip_suffix('%').map(|rest| rest.trim().parse()) {
                Some(Ok(percent @ 0..=super::MAX_BUILD_RESERVE)) => {
                    self.build_reserve_percent = percent
                }
                _ => return Err(invalid_value("off, or a percentage up to 90%, e.g. 25%")),
            },
            "refs.reads" => {
                self.ref_reads = match value {
                    "confirmed" => ReadMode::Confirmed,
                    "available" => ReadMode::Available,
                    "linearizable" => ReadMode::Linearizable,
                    _ => return Err(invalid_value("confirmed, linearizable or available")),
                }
            }
            "refs.patience" => match u32::try_from(parse_duration_ms(value)?) {
                Ok(ms @ 0..=MAX_REF_PATIENCE_MS) => self.ref_patience_ms = ms,
                _ => return Err(invalid_value("a duration from 0s to 60s, e.g. 5s")),
            },
            "initial_nodes" => match value.parse() {
                Ok(number @ 1..=MAX_INITIAL_NODES) => self.initial_nodes = number,
                _ => return Err(invalid_value("a number from 1 to 50")),
            },
            "auto_remove_after" if value == "off" => self.auto_remove_seconds = 0,
            "auto_remove_after" => match parse_seconds(value)? {
                seconds @ MIN_AUTO_REMOVE_SECONDS..=YEAR_SECONDS => {
                    self.auto_remove_seconds = seconds;
                }
                _ => return Err(invalid_value("off, or a duration from 10m to 1y, e.g. 24h")),
            },
            "repair.rate" if value == "off" => self.repair_bytes_per_second = 0,
            "repair.rate" => match parse_rate(value)? {
                rate @ MIN_REPAIR_RATE.. => self.repair_bytes_per_second = rate,
                _ => {
                    return Err(invalid_value(
                        "off, or bytes per second from 1MiB, e.g. 100MiB",
                    ));
                }
            },
            "scrub.every" => match parse_seconds(value)? {
                seconds @ MIN_SCRUB_SECONDS..=YEAR_SECONDS => self.scrub_seconds = seconds,
                _ => return Err(invalid_value("a duration from 1h to 1y, e.g. 14d")),
            },
            "compress_between_zones" => {
                self.compress_between_zones = match value {
                    "on" => true,
                    "off" => false,
                    _ => return Err(invalid_value("on or off")),
                }
            }
            "downloads.allow" => self.downloads.set_allow(value)?,
            "downloads.max_size" => match parse_bytes(value)? {
                bytes if downloads::MAX_BYTES.contains(&bytes) => self.downloads.max_bytes = bytes,
                _ => return Err(invalid_value("a size from 1B to 8GiB, e.g. 2GiB")),
            },
            "downloads.timeout" => match parse_seconds(value)? {
                seconds if downloads::TIMEOUT_SECONDS.contains(&seconds) => {
                    self.downloads.timeout_seconds = seconds;
                }
                _ => return Err(invalid_value("a duration from 1s to 6h, e.g. 10min")),
            },
            "refs.index_only" => match (value, prefixes(value)) {
                ("off", _) => self.index_only = Vec::new(),
                (_, Some(prefixes)) => self.index_only = prefixes,
                _ => {
                    return Err(invalid_value(
                        "off, * for every instance, or up to 32 instance names with commas \
                         between them, e.g. index,team/a",
                    ));
                }
            },
            _ => return Err(SettingError::Unknown),
        }
        Ok(())
    }

    /// Lists every setting with its value, in the form that [`Self::set`] accepts.
    #[must_use]
    pub fn list(&self) -> Vec<(&'static str, String)> {
        let off = |text: String, is_off: bool| if is_off { "off".into() } else { text };
        let downloads = &self.downloads;
        vec![
            ("replicas", self.replicas.to_string()),
            ("write_quorum", self.write_quorum.to_string()),
            ("lease", duration_text(self.lease_seconds)),
            (
                "build_reserve",
                off(
                    format!("{}%", self.build_reserve_percent),
                    self.build_reserve_percent == 0,
                ),
            ),
            ("refs.reads", self.ref_reads.name().into()),
            ("refs.patience", format!("{}ms", self.ref_patience_ms)),
            ("initial_nodes", self.initial_nodes.to_string()),
            (
                "auto_remove_after",
                off(
                    duration_text(self.auto_remove_seconds),
                    self.auto_remove_seconds == 0,
                ),
            ),
            (
                "repair.rate",
                off(
                    exact_bytes(self.repair_bytes_per_second),
                    self.repair_bytes_per_second == 0,
                ),
            ),
            ("scrub.every", duration_text(self.scrub_seconds)),
            (
                "compress_between_zones",
                off("on".into(), !self.compress_between_zones),
            ),
            (
                "downloads.allow",
                off(downloads.allow.join(","), downloads.allow.is_empty()),
            ),
            ("downloads.max_size", exact_bytes(downloads.max_bytes)),
            (
                "downloads.timeout",
                duration_text(downloads.timeout_seconds),
            ),
            (
                "refs.index_only",
                off(self.index_only.join(","), self.index_only.is_empty()),
            ),
        ]
    }
}

/// Parses a comma-separated list of instance name prefixes.
fn prefixes(text: &str) -> Option<Vec<String>> {
    let is_name = |name: &str| {
        let printable = name.bytes().all(|byte| byte.is_ascii_graphic());
        let segments = name.split('/').all(|segment| !segment.is_empty());
        name == ALL_INSTANCES
            || (printable && segments && !name.contains('*') && name.len() <= MAX_INSTANCE_BYTES)
    };
    let names: Vec<_> = text.split(',').map(str::to_owned).collect();
    let fits = names.len() <= MAX_INDEX_PREFIXES && names.iter().all(|name| is_name(name));
    fits.then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_from_text_or_refused_with_what_was_expected() {
        let mut settings = Settings::default();
        for (name, value) in [
            ("replicas", "5"),
            ("write_quorum", "3"),
            ("lease", "90m"),
            ("build_reserve", "25 %"),
            ("refs.reads", "linearizable"),
            ("refs.patience", "750ms"),
            ("initial_nodes", "3"),
            ("auto_remove_after", "36h"),
            ("repair.rate", "100MiB"),
            ("scrub.every", "7d"),
            ("compress_between_zones", "on"),
            ("downloads.allow", "https://github.com, 10.0.0.0/8,\r\n"),
            ("downloads.max_size", "1GiB"),
            ("downloads.timeout", "2min"),
            ("refs.index_only", "index,team/a"),
        ] {
            settings.set(name, value).unwrap();
        }
        let expected = Settings {
            replicas: 5,
            write_quorum: 3,
            lease_seconds: 5_400,
            build_reserve_percent: 25,
            ref_reads: ReadMode::Linearizable,
            ref_patience_ms: 750,
            initial_nodes: 3,
            auto_remove_seconds: 129_600,
            repair_bytes_per_second: 100 << 20,
            scrub_seconds: 604_800,
            compress_between_zones: true,
            index_only: vec!["index".into(), "team/a".into()],
            downloads: downloads::Downloads {
                allow: vec!["https://github.com".into(), "10.0.0.0/8".into()],
                max_bytes: 1 << 30,
                timeout_seconds: 120,
            },
        };
        assert_eq!(settings, expected);
        for (name, value) in [
            ("replicas", "0"),
            ("replicas", "ten"),
            ("lease", "3"),
            ("lease", "4s"),
            ("lease", "99999999999999999999d"),
            ("refs.reads", "maybe"),
            ("refs.patience", "1y"),
            ("refs.patience", "61s"),
            ("initial_nodes", "0"),
            ("auto_remove_after", "5s"),
            ("repair.rate", "12"),
            ("repair.rate", "1KiB"),
            ("scrub.every", "5m"),
            ("compress_between_zones", "zstd"),
            ("build_reserve", "91%"),
            ("build_reserve", "20GiB"),
            ("downloads.allow", ""),
            ("downloads.allow", "on"),
            ("downloads.allow", "10.0.0.0/8"),
            ("downloads.allow", "https://a.org,b.org"),
            ("downloads.allow", "https://me:secret@a.org"),
            ("downloads.allow", &["https://a.org"; 129].join(",")),
            ("downloads.max_size", "0"),
            ("downloads.max_size", "9GiB"),
            ("downloads.timeout", "500ms"),
            ("downloads.timeout", "7h"),
            ("refs.index_only", ""),
            ("refs.index_only", "a,,b"),
            ("refs.index_only", "a/"),
            ("refs.index_only", "a*"),
            ("refs.index_only", "a b"),
            ("refs.index_only", &["a"; 33].join(",")),
            ("zonk", "1"),
        ] {
            let error = settings.set(name, value).unwrap_err().to_string();
            assert!(error.contains("expected"), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
        assert_eq!(settings, expected);
    }

    #[test]
    fn an_index_is_named_by_whole_segments_of_instance_names() {
        for (value, instance, expected) in [
            ("off", "", false),
            ("*", "", true),
            ("*", "any/thing", true),
            ("team", "team", true),
            ("team", "team/a", true),
            ("team", "teams", false),
            ("team", "", false),
            ("x,team/a", "team/a", true),
            ("x,team/a", "team", false),
        ] {
            let mut settings = Settings::default();
            settings.set("refs.index_only", value).unwrap();
            let is = settings.is_index_only(instance);
            assert_eq!(is, expected, "{instance:?} with {value}");
        }
    }

    #[test]
    fn what_is_listed_can_be_set() {
        let mut settings = Settings::default();
        settings.set("refs.index_only", "b,a/c").unwrap();
        settings.set("repair.rate", "3MiB").unwrap();
        settings
            .set("downloads.allow", "https://*.a.org/b fd00::/8")
            .unwrap();
        settings.set("auto_remove_after", "90m").unwrap();
        let mut copy = Settings::default();
        for (name, value) in settings.list() {
            copy.set(name, &value).unwrap();
        }
        assert_eq!(copy, settings);
        let names: Vec<_> = settings.list().into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, Settings::NAMES);
    }
}
