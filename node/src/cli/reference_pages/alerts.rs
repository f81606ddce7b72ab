//! The list of alerts, from the comments in the file of alert rules.
//!
//! Below `groups:`, a comment that is not indented is the heading of a group. The comment above an
//! alert is its section of the page, and so its links start from that page.

pub(super) fn render(rules: &str) -> String {
    let (_, groups) = rules.split_once("\ngroups:").expect("the file has groups");
    let mut page = String::new();
    let mut advice = Vec::new();
    let mut alert = "";
    for line in groups.lines() {
        if let Some(heading) = line.strip_prefix("# ") {
            page += &format!("### {heading}\n\n");
        } else if let Some(text) = line.strip_prefix("  # ") {
            advice.push(text);
        } else if let Some(name) = line.strip_prefix("  - alert: ") {
            assert!(!advice.is_empty(), "{name} has no comment");
            alert = name;
        } else if let Some(labels) = line.strip_prefix("    labels: {severity: ") {
            let severity = labels.trim_end_matches('}');
            let text = std::mem::take(&mut advice).join("\n");
            page += &format!("#### {alert}\n\n*Severity: {severity}.*\n{text}\n\n");
        }
    }
    assert!(advice.is_empty(), "{alert} has no severity");
    page
}
