//! `plot`: latency over offered load, as a picture, from the lines of paced runs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;

use plotters::prelude::*;
use serde_json::Value;

use crate::LoadError;
use crate::args::Plot;

const SIZE: (u32, u32) = (760, 380);

pub(crate) const TEXT: (&str, u32) = ("sans-serif", 19);

pub(crate) const COLOURS: [RGBColor; 3] =
    [RGBColor(31, 119, 180), RGBColor(214, 39, 40), RGBColor(140, 140, 140)];

/// A label, and points of messages per second and milliseconds.
type Line = (&'static str, Vec<(f64, f64)>);

/// Runs `plot`. A load that was run several times is drawn with its median.
///
/// # Errors
/// `LoadError::Plot`: the lines cannot be read or have no paced run, or the picture cannot be written.
pub(crate) fn run(options: &Plot) -> Result<(), LoadError> {
    let failed =
        |path: &Path, text: &dyn Display| LoadError::Plot { text: format!("{}: {text}", path.display()) };
    let lines = std::fs::read_to_string(&options.lines).map_err(|error| failed(&options.lines, &error))?;
    let mut loads: BTreeMap<u64, Vec<Value>> = BTreeMap::new();
    for line in lines.lines() {
        let run: Value = serde_json::from_str(line).map_err(|error| failed(&options.lines, &error))?;
        let of = |name: &str| run.get("params").and_then(|params| params.get(name)).and_then(Value::as_f64);
        if let (Some(rate), Some(batch)) = (of("rate"), of("batch")) {
            loads.entry((rate * batch) as u64).or_default().push(run);
        }
    }
    if loads.len() < 2 {
        return Err(failed(&options.lines, &"two loads and more are needed, from runs with --rate"));
    }
    let line = |name| (name, loads.iter().map(|(load, runs)| (*load as f64, median(runs, name))).collect());
    let picture = draw(&["p50", "p99"].map(line)).map_err(|error| failed(&options.out, &error))?;
    std::fs::write(&options.out, picture).map_err(|error| failed(&options.out, &error))
}

/// The median of what the runs of one load have for a percentile, in milliseconds.
fn median(runs: &[Value], percentile: &str) -> f64 {
    let of = |run: &Value| {
        run.get("latency_us").and_then(|latency| latency.get(percentile)).and_then(Value::as_f64)
    };
    let mut all: Vec<f64> = runs.iter().filter_map(of).collect();
    all.sort_by(f64::total_cmp);
    all.get(all.len() / 2).map_or(0.0, |us| us / 1e3)
}

/// Draws up to three lines as SVG.
pub(crate) fn draw(lines: &[Line]) -> Result<String, Box<dyn std::error::Error>> {
    let all = || lines.iter().flat_map(|(_, points)| points);
    let most = all().fold((0.0, 0.0), |most: (f64, f64), at| (most.0.max(at.0), most.1.max(at.1)));
    let least = all().fold(f64::MAX, |least, at| least.min(at.1)).max(1e-3);
    // Labels start at a power of ten, and the legend needs room above the lines.
    let bottom = 10f64.powf(least.log10().floor());
    let top = bottom * (most.1 / bottom).max(10.0).powf(1.4);
    let mut picture = String::new();
    {
        let area = SVGBackend::with_string(&mut picture, SIZE).into_drawing_area();
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&area)
            .margin(12)
            .x_label_area_size(44)
            .y_label_area_size(64)
            .build_cartesian_2d(0.0..most.0 * 1.03, (bottom..top).log_scale())?;
        chart
            .configure_mesh()
            .light_line_style(WHITE)
            .label_style(TEXT)
            .axis_desc_style(TEXT)
            .x_labels(8)
            .x_desc("offered load, messages/s")
            .y_desc("latency, ms")
            .x_label_formatter(&|load| format!("{load:.0}"))
            .draw()?;
        for ((label, points), colour) in lines.iter().zip(COLOURS) {
            chart
                .draw_series(LineSeries::new(points.clone(), colour.stroke_width(2)).point_size(3))?
                .label(*label)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], colour.stroke_width(2)));
        }
        let place = SeriesLabelPosition::UpperLeft;
        chart
            .configure_series_labels()
            .label_font(TEXT)
            .position(place)
            .border_style(BLACK)
            .background_style(WHITE)
            .draw()?;
        area.present()?;
    }
    Ok(picture)
}
