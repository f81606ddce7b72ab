//! Markdown that GitHub and MkDocs render alike.

/// Renders a table followed by an empty line, or nothing if there are no rows.
pub(super) fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut lines = vec![head.join(" | "), vec!["---"; head.len()].join("|")];
    lines.extend(rows.iter().map(|row| row.join(" | ").trim_end().to_owned()));
    lines.join("\n") + "\n\n"
}

/// Renders inline code that is safe in a table cell.
pub(super) fn code(text: &str) -> String {
    // The two renderers disagree about an escaped bar between backticks.
    if text.contains('|') {
        format!("<code>{}</code>", escape(text))
    } else {
        format!("`{text}`")
    }
}

/// Renders plain text on one line, treating only backticks as markup.
pub(super) fn prose(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let parts = line.split('`').enumerate();
    let parts = parts.map(|(index, part)| match index % 2 {
        0 => escape(part),
        _ => code(part),
    });
    parts.collect()
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('|', "&#124;")
        .replace('*', "\\*")
}

#[test]
fn help_text_cannot_break_a_table_or_become_markup() {
    assert_eq!(
        prose("a|b *c*\n  <d> `e*` `<F|G>`"),
        "a&#124;b \\*c\\* &lt;d> `e*` <code>&lt;F&#124;G></code>"
    );
}
