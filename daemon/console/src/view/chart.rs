//! Line charts. Only the plot is an image; it stretches to any width, and its labels are ordinary text.

use maud::{Markup, PreEscaped, html};
use plotters::prelude::{AreaSeries, ChartBuilder, IntoDrawingArea, LineSeries, RGBColor, SVGBackend};
use std::ops::Range;

/// The coordinates of the plot.
const SIZE: (u32, u32) = (1000, 300);
/// Placeholders, which become classes so that the style sheet chooses the colours: of the area, and of the line.
const COLOURS: [(&str, RGBColor, RGBColor); 2] =
    [("read", RGBColor(0, 0, 1), RGBColor(0, 0, 2)), ("write", RGBColor(0, 0, 3), RGBColor(0, 0, 4))];

/// A quantity over time, for reads and for writes.
pub(crate) struct Chart<'a> {
    pub title: &'a str,
    pub format: fn(u64) -> String,
    /// The top of the axis is a round number in this base: 1000 or 1024.
    pub base: u64,
    /// The time axis, in milliseconds.
    pub span: Range<u64>,
    /// Samples that are further apart are not connected.
    pub step_millis: u64,
    /// The time of each sample, and its values for reads and writes.
    pub samples: Vec<(u64, [Option<u64>; 2])>,
}

impl Chart<'_> {
    pub(crate) fn render(&self) -> Markup {
        let peak = self.samples.iter().flat_map(|(_, values)| values.iter().flatten().copied()).max().unwrap_or(0);
        let (top, format) = (round_up(peak, self.base), self.format);
        let current = self.samples.last().filter(|(at, _)| self.span.end.saturating_sub(*at) <= 3 * self.step_millis);
        html! {
            figure.chart {
                figcaption {
                    h3 { (self.title) }
                    @for (index, (class, ..)) in COLOURS.iter().enumerate() {
                        span.series {
                            svg.key.(class) aria-hidden="true" { line x2="100%" y1="50%" y2="50%" {} }
                            span.muted { (super::words::capitalized(class)) }
                            strong { (current.and_then(|(_, values)| values[index]).map_or_else(|| "–".to_owned(), format)) }
                        }
                    }
                }
                div.plot role="img" aria-label={ (self.title) " over time; the peak is " (format(peak)) } {
                    @if peak == 0 {
                        span.quiet { @if self.samples.is_empty() { "No samples yet" } @else if self.title == "IOPS" { "Less than 1 per second" } @else { "No I/O" } }
                    } @else {
                        span.top { (format(top)) }
                        span.middle { (format(top / 2)) }
                    }
                    // The plot contains only numbers and fixed text.
                    (PreEscaped(self.plot(top).unwrap_or_default()))
                }
                div.axis { span { (xsan_api::text::in_words((self.span.end - self.span.start) / 1000)) " ago" } span { "now" } }
            }
        }
    }

    /// The runs of consecutive samples of one series, in seconds since the start of the span.
    fn runs(&self, series: usize) -> Vec<Vec<(f64, f64)>> {
        let (mut runs, mut previous): (Vec<Vec<_>>, Option<u64>) = (Vec::new(), None);
        for (at, values) in self.samples.iter().filter(|(at, _)| *at >= self.span.start) {
            let Some(value) = values[series] else { continue };
            let point = |at: u64| (at.saturating_sub(self.span.start) as f64 / 1000.0, value as f64);
            match runs.last_mut().filter(|_| previous.is_some_and(|last| at.abs_diff(last) * 2 <= self.step_millis * 3))
            {
                Some(run) => run.push(point(*at)),
                // A sample covers the step before it, which also makes a single sample visible.
                None => runs.push(vec![point(at.saturating_sub(self.step_millis)), point(*at)]),
            }
            previous = Some(*at);
        }
        runs
    }

    fn plot(&self, top: u64) -> Option<String> {
        let mut svg = String::new();
        {
            let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
            let seconds = (self.span.end - self.span.start) as f64 / 1000.0;
            let mut chart = ChartBuilder::on(&area).build_cartesian_2d(0.0..seconds, 0.0..top as f64).ok()?;
            for (series, (_, fill, line)) in COLOURS.into_iter().enumerate() {
                for run in self.runs(series) {
                    chart.draw_series(AreaSeries::new(run.clone(), 0.0, fill)).ok()?;
                    chart.draw_series(LineSeries::new(run, line)).ok()?;
                }
            }
            area.present().ok()?;
        }
        for (class, fill, line) in COLOURS {
            svg = svg.replace(&format!("fill=\"#00000{}\"", fill.2), &format!("class=\"area {class}\""));
            svg = svg.replace(&format!("stroke=\"#00000{}\"", line.2), &format!("class=\"line {class}\""));
        }
        Some(svg.replacen("<svg ", "<svg preserveAspectRatio=\"none\" aria-hidden=\"true\" ", 1))
    }
}

/// The first round number that is at least `value`, and whose half is also round.
fn round_up(value: u64, base: u64) -> u64 {
    let powers = std::iter::successors(Some(1u64), |power| power.checked_mul(base));
    let steps = [2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, base];
    powers.flat_map(|power| steps.map(|step| power.saturating_mul(step))).find(|top| *top >= value).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_in_the_samples_is_a_gap_in_the_line() {
        let samples = [10, 20, 60, 70].map(|seconds| (seconds * 1000, [Some(seconds), None])).into();
        let format = super::super::words::count;
        let chart = Chart { title: "IOPS", format, base: 1000, span: 0..200_000, step_millis: 10_000, samples };
        let html = chart.render().into_string();
        assert_eq!((html.matches("class=\"line read\"").count(), html.matches("line write").count()), (2, 0));
        assert!(!html.contains("style"), "the content security policy forbids inline styles");
        assert!(!html.contains("<strong>70"), "an old sample is not the current value");
    }
}
