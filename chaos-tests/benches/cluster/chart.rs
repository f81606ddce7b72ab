//! The chart at the top of docs/performance.md: Weir's speed relative to its peers.

use anyhow::{Context, Result};

use crate::common::table::Table;

/// The label of each pair of bars, and the start of its row's name in the table of peers.
const ROWS: [(&str, &str); 9] = [
    ("Download 1 MiB blobs", "Read 1 MiB"),
    ("Download 4 KiB blobs", "BatchRead"),
    ("Find missing blobs", "FindMissing of 200"),
    ("Action cache hits", "GetActionResult"),
    ("Upload 4 KiB blobs", "BatchUpdate"),
    ("Upload 1 MiB blobs", "Write 1 MiB"),
    ("Upload 64 MiB blobs", "Write 64 MiB, concurrency 4"),
    ("Action cache updates", "UpdateActionResult"),
    ("Ref pushes", "PushBlob"),
];

/// The column, the legend and the colour of each series.
const SERIES: [(&str, &str, &str); 2] = [
    (
        "Weir ÷ best peer",
        "One node ÷ the faster of Buildbarn and bazel-remote",
        "#e08e2b",
    ),
    (
        "Weir ÷ pair",
        "Three nodes ÷ Buildbarn's mirrored pair",
        "#00796b",
    ),
];

const TOP: usize = 84;
const ROW_HEIGHT: usize = 34;

/// The horizontal position of a ratio of one, and the distance that doubles it.
const EQUAL_X: f64 = 340.0;
const DOUBLING_WIDTH: f64 = 44.0;

/// Draws the ratios of the table of peers as an SVG bar chart with a logarithmic scale.
pub(super) fn svg(table: &Table) -> Result<String> {
    let height = TOP + ROWS.len() * ROW_HEIGHT + 4;
    let text = |x: f64, y: usize, anchor: &str, text: &str| {
        format!(r#"<text x="{x:.0}" y="{y}" text-anchor="{anchor}">{text}</text>"#)
    };
    let bar = |x: f64, y: usize, width: f64, colour: &str| {
        format!(r#"<rect x="{x:.1}" y="{y}" width="{width:.1}" height="12" fill="{colour}"/>"#)
    };
    let mut parts = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="610" viewBox="0 0 610 {height}" font-family="sans-serif" font-size="13">"#
        ),
        r#"<rect width="100%" height="100%" fill="white"/>"#.into(),
        format!(
            r#"<path d="M{EQUAL_X} {}V{height}" stroke="gray"/>"#,
            TOP - 24
        ),
        text(EQUAL_X - 8.0, TOP - 12, "end", "← Weir is slower"),
        text(EQUAL_X + 8.0, TOP - 12, "start", "Weir is faster →"),
    ];
    for (row, (label, _)) in ROWS.iter().enumerate() {
        parts.push(text(10.0, TOP + row * ROW_HEIGHT + 17, "start", label));
    }
    for (series, (column, legend, colour)) in SERIES.into_iter().enumerate() {
        parts.push(bar(10.0, 10 + series * 20, 12.0, colour));
        parts.push(text(28.0, 21 + series * 20, "start", legend));
        for (row, (_, name)) in ROWS.iter().enumerate() {
            let cell = cell(table, name, column);
            let (cell, ratio) = cell.with_context(|| format!("no figure for {name}: {column}"))?;
            let end = EQUAL_X + ratio.log2() * DOUBLING_WIDTH;
            let y = TOP + row * ROW_HEIGHT + series * 14;
            parts.push(bar(end.min(EQUAL_X), y, (end - EQUAL_X).abs(), colour));
            parts.push(if ratio < 1.0 {
                text(end - 4.0, y + 11, "end", cell)
            } else {
                text(end + 4.0, y + 11, "start", cell)
            });
        }
    }
    Ok(parts.join("\n") + "\n</svg>\n")
}

/// Returns a cell as text and as a number.
fn cell<'a>(table: &'a Table, row: &str, column: &str) -> Option<(&'a str, f64)> {
    let column = table.columns.iter().position(|text| *text == column)?;
    let (_, cells) = table.rows.iter().find(|(name, _)| name.starts_with(row))?;
    Some((&cells[column], cells[column].parse().ok()?))
}
