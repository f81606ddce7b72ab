//! The timeline of a rehearsal, as a self-contained SVG: one line per client, below the faults.

use std::collections::BTreeSet;

use super::{
    outcome::{Period, Rehearsal},
    probe::{Kind, Samples},
    read_back::Checked,
};

const WIDTH: u64 = 960;

/// Horizontal extent of the plot.
const LEFT: u64 = 100;
const RIGHT: u64 = WIDTH - 24;

const PLOT_TOP: u64 = 76;
const CLIENT_HEIGHT: u64 = 11;
const LANE_GAP: u64 = 16;
const ROW_HEIGHT: u64 = 22;

/// Shorter operations are not drawn as outages.
const OUTAGE_MS: u64 = 1000;

/// Number of characters that fit into the first column of the table.
const NAME_CHARACTERS: usize = 42;

const FAULT: &str = "#d9dcf2";
const RECOVERY: &str = "#f0f1f8";
const SERVED: &str = "#2a9d78";
const OUTAGE: &str = "#f0a830";
const FAILED: &str = "#b3261e";
const LOST: &str = "#6a1b9a";
const MUTED: &str = "#5f6368";

pub(super) fn draw(rehearsal: &Rehearsal, samples: &Samples, checked: &Checked) -> String {
    let start_ms = rehearsal.baseline.start_ms;
    let end_ms = rehearsal.periods().map(|period| period.end_ms).max();
    let mut picture = Picture {
        body: String::new(),
        start_ms,
        span_ms: (end_ms.unwrap_or(start_ms) - start_ms).max(1000),
    };
    let lane = samples.clients as u64 * CLIENT_HEIGHT + LANE_GAP;
    let lanes_top = PLOT_TOP + 28;
    let lost_y = lanes_top + 2 * lane + 4;
    let axis_y = lost_y + 18;

    picture.text(
        16,
        28,
        r#"font-size="17" font-weight="600""#,
        "Failover rehearsal",
    );
    let route = rehearsal.route.as_deref().unwrap_or("the nodes directly");
    picture.text(
        RIGHT,
        28,
        &format!(r#"text-anchor="end" fill="{MUTED}""#),
        route,
    );
    picture.legend(54);
    picture.faults(&rehearsal.faults, axis_y);
    picture.lane("Writers", Kind::Write, lanes_top, samples);
    picture.lane("Readers", Kind::Read, lanes_top + lane, samples);
    picture.lost_writes(lost_y, checked);
    picture.axis(axis_y);
    let height = picture.table(axis_y + 52, rehearsal) + 4;
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img" font-family="sans-serif" font-size="13" fill="#202124">
<title>Timeline of a failover rehearsal</title>
<rect width="100%" height="100%" fill="#fff"/>
{}</svg>
"##,
        picture.body
    )
}

struct Picture {
    body: String,
    start_ms: u64,
    span_ms: u64,
}

impl Picture {
    fn legend(&mut self, y: u64) {
        let mut x = LEFT;
        for (label, color, width, height) in [
            ("fault", FAULT, 18, 14),
            ("recovery", RECOVERY, 18, 14),
            ("served", SERVED, 18, 2),
            ("outage over 1 s", OUTAGE, 18, 7),
            ("failed request", FAILED, 2, 9),
            ("lost write, when written", LOST, 2, 14),
        ] {
            self.rect(x, y - 4 - height / 2, width, height, color);
            self.text(x + width + 6, y, &format!(r#"fill="{MUTED}""#), label);
            x += width + 30 + 7 * label.len() as u64;
        }
    }

    fn faults(&mut self, faults: &[Period], bottom: u64) {
        self.text(16, PLOT_TOP + 16, "", "Fault");
        let mut free_from = 0;
        for (fault, number) in faults.iter().zip(1..) {
            let healed = fault.healed_ms.unwrap_or(fault.end_ms);
            let healthy = fault.healthy_ms.unwrap_or(fault.end_ms);
            let height = bottom - PLOT_TOP;
            self.bar(healed, healthy, PLOT_TOP, height, RECOVERY);
            self.bar(fault.start_ms, healed, PLOT_TOP, height, FAULT);
            let x = self.x(fault.start_ms) + 4;
            if x >= free_from {
                self.text(
                    x,
                    PLOT_TOP + 16,
                    r#"font-weight="600""#,
                    &number.to_string(),
                );
                free_from = x + 30;
            }
        }
    }

    fn lane(&mut self, label: &str, kind: Kind, top: u64, samples: &Samples) {
        self.text(
            16,
            top + samples.clients as u64 * CLIENT_HEIGHT / 2 + 4,
            "",
            label,
        );
        for client in 0..samples.clients {
            let y = top + client as u64 * CLIENT_HEIGHT;
            let operations = samples.operations.iter();
            let own: Vec<_> = operations
                .filter(|operation| (operation.kind, operation.client) == (kind, client))
                .collect();
            if let (Some(first), Some(last)) = (own.first(), own.last()) {
                self.bar(first.start_ms, last.end_ms, y + 4, 2, SERVED);
            }
            for slow in own
                .iter()
                .filter(|operation| operation.end_ms - operation.start_ms > OUTAGE_MS)
            {
                // The gap keeps successive operations from looking like one outage.
                let gap_ms = 2 * self.span_ms / (RIGHT - LEFT);
                self.bar(
                    slow.start_ms,
                    slow.end_ms.saturating_sub(gap_ms),
                    y + 1,
                    8,
                    OUTAGE,
                );
            }
            let attempts = samples.attempts.iter();
            let failed = attempts.filter(|attempt| {
                (attempt.kind, attempt.client) == (kind, client) && attempt.failure.is_some()
            });
            self.marks(failed.map(|attempt| attempt.end_ms), y, 10, FAILED);
        }
    }

    fn lost_writes(&mut self, y: u64, checked: &Checked) {
        self.text(16, y + 4, "", "Lost writes");
        let times = checked.lost.values().map(|lost| lost.written_ms);
        self.marks(times, y - 7, 14, LOST);
    }

    /// Draws the time axis. Labels are seconds since the start of the run, as in the progress
    /// messages.
    fn axis(&mut self, y: u64) {
        self.rect(LEFT, y, RIGHT - LEFT, 1, MUTED);
        let steps = (3..12).flat_map(|power| [1, 2, 5].map(|number| number * 10_u64.pow(power)));
        let step = steps.into_iter().find(|step| self.span_ms / step <= 12);
        let step = step.unwrap_or(self.span_ms);
        let style = format!(r#"text-anchor="middle" fill="{MUTED}""#);
        for tick in self.start_ms.div_ceil(step)..=(self.start_ms + self.span_ms) / step {
            let x = self.x(tick * step);
            self.rect(x, y, 1, 5, MUTED);
            self.text(x, y + 19, &style, &format!("{} s", tick * step / 1000));
        }
    }

    /// Draws the table, and returns the position below its last row.
    fn table(&mut self, mut y: u64, rehearsal: &Rehearsal) -> u64 {
        let column = |index: usize| RIGHT - 96 * (Period::COLUMNS.len() - 1 - index) as u64;
        let style = format!(r#"text-anchor="end" fill="{MUTED}""#);
        for (index, title) in Period::COLUMNS.iter().enumerate() {
            self.text(column(index), y, &style, title);
        }
        for (number, period) in rehearsal.periods().enumerate() {
            self.rect(16, y + 7, RIGHT - 16, 1, RECOVERY);
            y += ROW_HEIGHT;
            if number > 0 {
                self.text(16, y, r#"font-weight="600""#, &number.to_string());
            }
            let mut name: String = period.name.chars().take(NAME_CHARACTERS).collect();
            if name.len() < period.name.len() {
                name.push('…');
            }
            self.text(48, y, "", &name);
            for (index, cell) in period.cells().iter().enumerate() {
                self.text(column(index), y, r#"text-anchor="end""#, cell);
            }
        }
        y + ROW_HEIGHT / 2
    }

    fn x(&self, ms: u64) -> u64 {
        let offset = ms.saturating_sub(self.start_ms).min(self.span_ms);
        LEFT + offset * (RIGHT - LEFT) / self.span_ms
    }

    /// Draws a mark for each time, but at most one per pixel, which bounds the size of the file.
    fn marks(&mut self, times: impl Iterator<Item = u64>, y: u64, height: u64, color: &str) {
        let positions: BTreeSet<_> = times.map(|ms| self.x(ms)).collect();
        for x in positions {
            self.rect(x, y, 2, height, color);
        }
    }

    fn bar(&mut self, from_ms: u64, to_ms: u64, y: u64, height: u64, color: &str) {
        let x = self.x(from_ms);
        let width = self.x(to_ms).saturating_sub(x).max(1);
        self.rect(x, y, width, height, color);
    }

    fn rect(&mut self, x: u64, y: u64, width: u64, height: u64, color: &str) {
        self.body += &format!(
            "<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"{color}\"/>\n"
        );
    }

    fn text(&mut self, x: u64, y: u64, style: &str, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        let text = text.replace('>', "&gt;");
        self.body += &format!("<text x=\"{x}\" y=\"{y}\" {style}>{text}</text>\n");
    }
}
