//! The samples of a sustained run, as a CSV file, a plot and a summary. Both files are current after every sample.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use plotters::prelude::*;

use super::write_new;
use crate::LoadError;
use crate::pipeline::Progress;
use crate::plot::{COLOURS, TEXT};
use crate::scratch::failed;
use crate::stats::Latency;

/// The summary compares the first and last of this many parts, which are ten minutes each in a run of 70.
pub(super) const PARTS: u32 = 7;
/// The growth between the halves of the last part that still counts as level. Constant growth from zero gives 8%.
const LEVEL_GROWTH: f64 = 0.03;
const HEADER: &str = "seconds,messages_per_s,delivery_p99_ms,push_p99_ms,resident_mib,anonymous_mib,disk_mib,\
                      failed_pushes,compressed_segments,problems\n";

/// One sample. Rate and latencies cover the time since the previous one.
#[derive(Default)]
pub(super) struct Point {
    pub(super) seconds: f64,
    pub(super) rate: f64,
    pub(super) delivery_ms: f64,
    pub(super) push_ms: f64,
    pub(super) resident_mib: f64,
    pub(super) anonymous_mib: f64,
    pub(super) disk_mib: f64,
    pub(super) compressed_segments: String,
    pub(super) problems: Vec<String>,
}

type Series = (&'static str, fn(&Point) -> f64);

const RESIDENT: Series = ("resident memory", |point| point.resident_mib);
const ANONYMOUS: Series = ("anonymous memory", |point| point.anonymous_mib);
const DISK: Series = ("disk use", |point| point.disk_mib);
/// The unit of each panel, whether its scale is logarithmic, and its lines.
const PANELS: [(&str, bool, &[Series]); 4] = [
    ("messages/s", false, &[("acknowledged", |point| point.rate)]),
    ("p99, ms", true, &[("push to delivery", |point| point.delivery_ms), ("push", |point| point.push_ms)]),
    ("MiB", false, &[RESIDENT, ANONYMOUS]),
    ("MiB", false, &[DISK]),
];

#[derive(Default)]
pub(super) struct Timeline {
    plot: PathBuf,
    seconds: f64,
    points: Vec<Point>,
    first: Progress,
    last: Progress,
    pub(super) killed_at: Option<f64>,
}

impl Timeline {
    pub(super) fn create(plot: &Path, seconds: f64) -> Result<Timeline, LoadError> {
        write_new(&plot.with_extension("csv"), HEADER)?;
        write_new(plot, "")?;
        Ok(Timeline { plot: plot.to_owned(), seconds, ..Timeline::default() })
    }

    /// The number of samples: at most 420, with a whole number in each half of a part.
    pub(super) fn steps(&self) -> u32 {
        (self.seconds as u32 / (2 * PARTS)).clamp(1, 30) * 2 * PARTS
    }

    /// Completes `point` from `progress`, and updates the files.
    pub(super) fn record(&mut self, mut point: Point, progress: &Progress) -> Result<(), LoadError> {
        let elapsed = point.seconds - self.points.last().map_or(0.0, |previous| previous.seconds);
        point.rate = progress.acknowledged as f64 / elapsed;
        (point.delivery_ms, point.push_ms) = (p99_ms(&progress.delivery), p99_ms(&progress.push));
        let part = self.points.len() as u32 * PARTS / self.steps();
        if part == 0 || part == PARTS - 1 {
            let sum = if part == 0 { &mut self.first } else { &mut self.last };
            sum.delivery.merge(&progress.delivery);
            sum.push.merge(&progress.push);
        }
        let Point { seconds, rate, delivery_ms, push_ms, resident_mib, anonymous_mib, disk_mib, .. } = point;
        let line = format!(
            "{seconds:.1},{rate:.0},{delivery_ms},{push_ms},{resident_mib:.0},{anonymous_mib:.0},{disk_mib},{},{},{}\n",
            progress.failed_pushes.len(),
            point.compressed_segments,
            point.problems.join(" ")
        );
        self.points.push(point);
        let samples = self.plot.with_extension("csv");
        let file = File::options().append(true).open(&samples);
        file.and_then(|mut file| file.write_all(line.as_bytes())).map_err(failed("writing", &samples))?;
        self.draw().map_err(|error| LoadError::Plot { text: format!("{}: {error}", self.plot.display()) })
    }

    pub(super) fn summary(&self) -> String {
        let (part, mut lines) = (self.seconds / f64::from(PARTS), Vec::new());
        for (name, first, last) in [
            ("push to delivery", p99_ms(&self.first.delivery), p99_ms(&self.last.delivery)),
            ("push", p99_ms(&self.first.push), p99_ms(&self.last.push)),
        ] {
            let ratio = last / first;
            lines.push(format!(
                "p99 of {name}: {first:.1} ms in the first {part:.0} s, {last:.1} ms in the last, ratio {ratio:.2}"
            ));
        }
        let half = (self.steps() / PARTS / 2) as usize;
        for (name, value) in [RESIDENT, ANONYMOUS, DISK] {
            let values = || self.points.iter().rev().map(value);
            let [before, after] =
                [half, 0].map(|skip| values().skip(skip).take(half).sum::<f64>() / half as f64);
            let verdict = if after <= before * (1.0 + LEVEL_GROWTH) { "levels off" } else { "still grows" };
            let peak = values().fold(0.0, f64::max);
            lines.push(format!(
                "{name} {verdict}: {before:.0} and {after:.0} MiB in the halves of the last {part:.0} s, peak {peak:.0}"
            ));
        }
        let problems: BTreeSet<_> = self.points.iter().flat_map(|point| &point.problems).collect();
        lines.push(format!("listed problems: {}", serde_json::json!(problems)));
        lines.join("\n")
    }

    fn draw(&self) -> Result<(), Box<dyn std::error::Error>> {
        let area = SVGBackend::new(&self.plot, (900, 800)).into_drawing_area();
        area.fill(&WHITE)?;
        for (panel, (unit, is_log, lines)) in area.split_evenly((PANELS.len(), 1)).iter().zip(PANELS) {
            let scale = |value: f64| if is_log { value.max(0.1).log10() } else { value };
            let label =
                |y: &f64| if is_log { format!("{}", 10f32.powf(*y as f32)) } else { format!("{y:.0}") };
            let values = lines.iter().flat_map(|(_, value)| self.points.iter().map(value));
            let (bottom, peak) = (scale(0.0), scale(values.fold(100.0, f64::max)));
            // The legend needs space above the lines.
            let top = peak + (peak - bottom) * 0.4;
            let mut chart = ChartBuilder::on(panel)
                .margin(8)
                .margin_right(32)
                .x_label_area_size(24)
                .y_label_area_size(88)
                .build_cartesian_2d(0.0..self.seconds / 60.0, bottom..top)?;
            chart
                .configure_mesh()
                .max_light_lines(0)
                .label_style(TEXT)
                .axis_desc_style(TEXT)
                .x_labels(8)
                .y_labels(6)
                .x_label_formatter(&|minutes| format!("{} min", *minutes as f32))
                .y_label_formatter(&label)
                .y_desc(unit)
                .draw()?;
            if let Some(at) = self.killed_at.map(|seconds| seconds / 60.0) {
                chart.draw_series(LineSeries::new([(at, bottom), (at, top)], BLACK))?;
                chart.draw_series([EmptyElement::at((at, top)) + Text::new("SIGKILL", (4, 2), TEXT)])?;
            }
            for ((name, value), colour) in lines.iter().zip(COLOURS) {
                let points = self.points.iter().map(|point| (point.seconds / 60.0, scale(value(point))));
                chart
                    .draw_series(LineSeries::new(points, colour.stroke_width(2)))?
                    .label(*name)
                    .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], colour.stroke_width(2)));
            }
            chart
                .configure_series_labels()
                .label_font(TEXT)
                .margin(2)
                .position(SeriesLabelPosition::UpperLeft)
                .draw()?;
        }
        Ok(area.present()?)
    }
}

fn p99_ms(latency: &Latency) -> f64 {
    latency.percentiles().p99 as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_that_ends_with_the_window_is_told_from_constant_growth() {
        let point = |step: f64| Point { resident_mib: step.min(360.0), disk_mib: step, ..Point::default() };
        let points = (1..=420).map(f64::from).map(point).collect();
        let summary = Timeline { seconds: 4200.0, points, ..Timeline::default() }.summary();
        assert!(summary.contains("resident memory levels off: 360 and 360 MiB"), "{summary}");
        assert!(summary.contains("disk use still grows"), "{summary}");
    }
}
