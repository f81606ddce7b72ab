//! Parses the log filter of `log.filter` and `WEIR_LOG`.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

/// Parses a log filter. Rejects a misspelt level such as `warning`, which the library would take for
/// the name of a module, and would then log nothing else.
pub(crate) fn parse_log_filter(text: &str) -> Result<EnvFilter, String> {
    if !text.contains('=') && !shows_weir(text) {
        return Err(format!(
            "{text:?}: expected error, warn, info, debug or trace"
        ));
    }
    // The library misreads a directive that follows a space.
    let directives: Vec<_> = text.split(',').map(str::trim).collect();
    EnvFilter::try_new(directives.join(",")).map_err(|error| format!("{text:?}: {error}"))
}

/// Returns `true` if a filter has a default level, or names one of Weir's modules.
pub(super) fn shows_weir(text: &str) -> bool {
    let mut directives = text.split(',').map(str::trim);
    directives
        .any(|directive| directive.parse::<LevelFilter>().is_ok() || directive.starts_with("weir"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_and_spaces_between_directives_do_not_matter() {
        let parse = |text| parse_log_filter(text).unwrap().to_string();
        assert_eq!(parse("INFO, h2=warn"), parse("info,h2=warn"));
    }
}
