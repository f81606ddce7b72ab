//! Checks of the instance names that operators write in rules and settings.

/// Returns advice if `name` is an instance name that no client would send, and that would therefore
/// never match.
#[must_use]
pub fn unlikely_instance(name: &str) -> Option<&'static str> {
    let is_odd = |part: &str| {
        matches!(part, "" | "." | "..") || part.trim() != part || part.contains(char::is_control)
    };
    if name.contains([',', ';', '|']) {
        Some("A rule has one instance: write a rule for each")
    } else if name.contains('\\') || (!name.is_empty() && name.split('/').any(is_odd)) {
        Some("Write it as clients do, such as \"team/project\"")
    } else {
        None
    }
}
