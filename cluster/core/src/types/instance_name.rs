//! Instance names as operators type them into rules and settings.

/// Advice about a name that no client would send, so that it matches nothing.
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
