//! Bar charts of the traffic history, as inline SVG.

use maud::{Html, html};
use weir_core::{
    report::Traffic,
    types::units::display::{bytes_text, duration_text, time_text},
};
use weir_monitor::history::{History, Period};

use super::figure;

/// Definition of the chart for one traffic statistic.
struct Chart {
    title: &'static str,
    /// Function that extracts the statistic. It returns `None` where the statistic is undefined.
    value: fn(&Traffic) -> Option<f64>,
    text: fn(f64) -> String,
    /// Value of a full-height bar, unless the data has a higher value.
    scale: f64,
    is_bad: bool,
}

const REQUESTS: Chart = Chart {
    title: "Requests",
    value: |traffic| Some(traffic.requests() as f64),
    text: |count| format!("{count:.0}"),
    scale: 1.0,
    is_bad: false,
};

const CHARTS: [Chart; 6] = [
    Chart {
        title: "Hit rate",
        value: Traffic::hit_percent,
        text: |percent| format!("{percent:.0} %"),
        scale: 100.0,
        ..REQUESTS
    },
    Chart {
        title: "Errors",
        value: |traffic| Some(traffic.errors as f64),
        is_bad: true,
        ..REQUESTS
    },
    Chart {
        title: "99th percentile latency",
        value: |traffic| Some(traffic.percentile(99)?.as_secs_f64() * 1e3),
        text: |milliseconds| format!("{:.0} ms", milliseconds.ceil()),
        ..REQUESTS
    },
    REQUESTS,
    Chart {
        title: "Read",
        value: |traffic| Some(traffic.read_bytes as f64),
        text: |bytes| bytes_text(bytes as u64),
        ..REQUESTS
    },
    Chart {
        title: "Written",
        value: |traffic| Some(traffic.written_bytes as f64),
        text: |bytes| bytes_text(bytes as u64),
        ..REQUESTS
    },
];

/// Renders all charts of a period, and links to the other periods.
pub(super) fn charts(history: &History, shown: Period, now: u64) -> Html {
    let series = history.series(shown, now);
    let total = history.total(shown, now);
    html! {
        p.tabs {
            @for period in Period::ALL {
                a href={ "?last=" (period.name()) }
                    aria-current=[(period == shown).then_some("page")] { "Last " (period.name()) }
            }
        }
        .cards {
            @for chart in CHARTS {
                @let total = (chart.value)(&total).map_or("–".into(), chart.text);
                (figure(chart.title, &total, &chart.bars(&series, shown)))
            }
        }
    }
}

impl Chart {
    fn bars(&self, series: &[(u64, Traffic)], period: Period) -> Html {
        let values = series
            .iter()
            .map(|(at, traffic)| (*at, (self.value)(traffic).unwrap_or(0.0)));
        let peak = values.clone().map(|(_, value)| value).fold(0.0, f64::max);
        let step = duration_text(period.step_seconds());
        let top = peak.max(self.scale);
        let ticks = [0, series.len() / 2, series.len().saturating_sub(1)];
        html! {
            .chart {
                .axis.y { span { ((self.text)(top)) } span { "0" } }
                svg.bad[self.is_bad] role="img" aria-label=(self.title)
                    viewBox={ "0 0 " (series.len()) " 100" } preserveAspectRatio="none" {
                    @for (x, (at, value)) in values.enumerate().filter(|(_, bar)| bar.1 > 0.0) {
                        @let height = (100.0 * value / top).round().max(2.0);
                        rect x=(x) y=(100.0 - height) width="0.8" height=(height) {
                            title { (time_text(at)) ": " ((self.text)(value)) }
                        }
                    }
                }
                .axis.x {
                    @for (at, _) in ticks.iter().filter_map(|index| series.get(*index)) {
                        span { (tick_text(*at, period)) }
                    }
                }
            }
            p.note { "each bar is " (step) ", times are UTC" }
        }
    }
}

/// Formats an axis label: `14:05` in the chart of an hour, and `12-28` in the chart of a week.
fn tick_text(at: u64, period: Period) -> String {
    let part = match period {
        Period::Hour => 11..16,
        Period::Week => 5..10,
    };
    time_text(at).get(part).unwrap_or_default().to_owned()
}
