//! Renders the report as one HTML page without scripts or external resources.

use super::Results;
use super::capacity::Capacity;
use super::disk::Disk;
use super::host::Host;
use super::loads::{Curve, Kind, Load, Throughput};
use crate::stats::{Percentiles, Sample};
use crate::{LoadError, plot};

const STYLE: &str = include_str!("report.css");

pub(super) fn render(results: &Results<'_>) -> Result<String, LoadError> {
    let Results { options, host, disk, .. } = results;
    let subject =
        escape(&format!("{} on {} ({}), {}", host.version, host.directory, host.file_system, host.time));
    let (notices, tiles, throughput) = (notices(results), tiles(disk), throughput(results));
    let (latency, machine, payload) = (latency(results)?, machine(host), options.payload);
    let capacity = capacity_section(results);
    let data = escape(&serde_json::to_string_pretty(results).expect("numbers and strings always serialize"));
    Ok(format!(
        r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Comb benchmark: {subject}</title>
<style>{STYLE}</style>
<h1>Comb benchmark</h1>
{capacity}
<p class="note">{subject}. One node with default settings, payloads of {payload} bytes, and an fsync before every response.</p>
{notices}
<h2>The disk alone</h2>
<div class="tiles">{tiles}</div>
<h2>Peak throughput</h2>
{throughput}
<p class="note">Loads use 16 connections unless stated, and latencies are per batch. Both limits are in messages/s, estimated from
the disk alone. The <b>fsync limit</b> is the rate if every request took one fsync and no other time. The <b>bandwidth limit</b> is the
rate if only the payloads were written; the log adds headers, indexes and padding. Close to a limit, a faster disk helps most;
far below both, more or faster cores do.</p>
{latency}
<h2>Machine</h2>
<dl>{machine}</dl>
<details><summary>All figures as JSON</summary><pre id="data">{data}</pre></details>
</html>
"#
    ))
}

/// The rate to plan for, and what it applies to.
fn describe(Capacity { load, messages_per_s, p99_limit_ms }: &Capacity) -> (String, String) {
    let rate = messages_per_s.map_or("no tested rate".to_owned(), |rate| grouped(rate) + " messages/s");
    (rate, format!("with a p99 of at most {p99_limit_ms} ms: {}", load.title))
}

const NO_CURVE: &str = "The rate to plan for was not measured; add push-1x64 or push-100x16 to --loads";

/// The start of the report in the terminal.
pub(super) fn capacity_lines(Results { capacity, .. }: &Results<'_>) -> Vec<String> {
    if capacity.is_empty() {
        return vec![NO_CURVE.to_owned()];
    }
    capacity.iter().map(describe).map(|(rate, terms)| format!("This host sustains {rate} {terms}")).collect()
}

fn capacity_section(Results { capacity, failures, .. }: &Results<'_>) -> String {
    if !failures.is_empty() {
        return String::new();
    } else if capacity.is_empty() {
        return format!("<p>{NO_CURVE}.</p>");
    }
    let tiles = capacity.iter().map(describe).map(|(rate, terms)| format!("<div><b>{rate}</b>{terms}</div>"));
    let tiles = String::from_iter(tiles);
    format!(
        r#"<h2>This host sustains</h2>
<div class="tiles">{tiles}</div>
<p class="note">Plan for these rates, and not for the peaks below. Each is the highest rate of its latency curve up to which
every point kept up and met that p99. No consumers ran meanwhile.</p>"#
    )
}

/// What a run without failures has shown.
pub(super) fn verified(Results { loads, curves, .. }: &Results<'_>) -> String {
    let counts = loads.iter().map(|load| load.verified).chain(curves.iter().map(|curve| curve.verified));
    let total = grouped(counts.sum::<u64>() as f64);
    format!(
        "all {total} confirmed messages arrived once and in order, with a SIGKILL and a restart after each load"
    )
}

fn notices(results @ Results { warnings, failures, .. }: &Results<'_>) -> String {
    let notice =
        |class, label, text: &str| format!("<p class=\"{class}\"><b>{label}:</b> {}.</p>\n", escape(text));
    let verdict = if failures.is_empty() {
        notice("passed", "Verified", &verified(results))
    } else {
        notice("failed", "Failed, so the figures are not valid", &failures.join("; "))
    };
    warnings.iter().fold(verdict, |all, warning| all + &notice("warning", "Warning", warning))
}

fn tiles(disk: &Disk) -> String {
    let mode = if disk.is_direct { "direct" } else { "buffered" };
    let (fsyncs, megabytes) = (grouped(disk.fsyncs_per_s), grouped(disk.bytes_per_s / 1e6));
    let [p50, p99, _] = milliseconds(&disk.fsync_us);
    format!(
        "<div><b>{fsyncs} fsyncs/s</b>{mode} writes of 4 KiB, one at a time</div>\
         <div><b>{p50} ms</b>median write and fsync; p99 {p99} ms</div>\
         <div><b>{megabytes} MB/s</b>{mode} writes of 8 MiB, each fsynced</div>"
    )
}

/// The messages per second that the disk's fsync rate and its bandwidth allow. Pops and acks write no payloads.
fn limits(load: Load, disk: &Disk, payload: u64) -> (f64, Option<f64>) {
    let requests = if load.kind == Kind::PopThenAck { 2.0 } else { 1.0 };
    let bandwidth = (load.kind == Kind::Push).then(|| disk.bytes_per_s / payload as f64);
    (disk.fsyncs_per_s * (load.connections * load.batch) as f64 / requests, bandwidth)
}

fn throughput(Results { options, disk, loads, .. }: &Results<'_>) -> String {
    let highest = loads.iter().map(|load| load.sample.messages_per_s).fold(1.0, f64::max);
    let rows = loads.iter().map(|Throughput { load, sample, .. }| {
        let rate = format!("<b>{}</b>", grouped(sample.messages_per_s));
        let width = 100.0 * sample.messages_per_s / highest;
        let bar = format!(r#"<div class="bar"><div style="width:{width:.1}%"></div></div>"#);
        let (fsync, bandwidth) = limits(*load, disk, options.payload);
        let bandwidth = bandwidth.map_or("–".to_owned(), grouped);
        let ([p50, p99, _], seconds) = (milliseconds(&sample.latency_us), format!("{:.1}", sample.seconds));
        [load.title.to_owned(), rate, bar, grouped(fsync), bandwidth, p50, p99, seconds]
    });
    table(["load", "messages/s", "", "fsync limit", "bandwidth limit", "p50, ms", "p99, ms", "seconds"], rows)
}

fn latency(Results { disk, curves, .. }: &Results<'_>) -> Result<String, LoadError> {
    if curves.is_empty() {
        return Ok(String::new());
    }
    let panels: String = curves.iter().map(|curve| panel(curve, disk)).collect::<Result<_, _>>()?;
    Ok(format!(
        r#"<h2>Latency against offered load</h2>
<p class="note">Requests are due at a fixed rate. Latency counts from when one is due, so it includes the wait for a free connection.</p>
<div class="curves">{panels}</div>"#
    ))
}

fn panel(Curve { load, points, .. }: &Curve, disk: &Disk) -> Result<String, LoadError> {
    let line = |us: &dyn Fn(&Sample) -> u64| {
        points.iter().map(|(offered, sample)| (*offered, us(sample).max(1) as f64 / 1e3)).collect()
    };
    let chart = plot::draw(&[
        ("p50", line(&|sample| sample.latency_us.p50)),
        ("p99", line(&|sample| sample.latency_us.p99)),
        ("disk alone, p50", line(&|_| disk.fsync_us.p50)),
    ]);
    let chart = chart.map_err(|error| LoadError::Plot { text: format!("drawing the latencies: {error}") })?;
    let rows = points.iter().map(|(offered, sample)| {
        let [p50, p99, max] = milliseconds(&sample.latency_us);
        // A run ends with its last response, which can be before the next request would be due.
        [grouped(*offered), grouped(sample.messages_per_s.min(*offered)), p50, p99, max]
    });
    let table = table(["offered/s", "achieved/s", "p50, ms", "p99, ms", "max, ms"], rows);
    Ok(format!("<section><h3>{}</h3>{chart}{table}</section>", load.title))
}

fn machine(host: &Host) -> String {
    let facts = [
        ("processor", format!("{}, {} cores", host.processor, host.cores)),
        ("memory", format!("{:.1} GiB", host.memory_bytes as f64 / f64::from(1 << 30))),
        ("kernel", format!("Linux {}", host.kernel)),
        ("I/O backend", host.backend.clone()),
        ("load generator", format!("on the same cores, with --threads {}", host.generator_threads)),
    ];
    facts.map(|(name, value)| format!("<dt>{name}<dd>{}", escape(&value))).concat()
}

/// The cells are HTML.
fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<String> = rows.map(|cells| format!("<tr><td>{}\n", cells.join("<td>"))).collect();
    let (header, rows) = (header.join("<th>"), rows.concat());
    format!("<div class=\"table\"><table><thead><tr><th>{header}\n<tbody>{rows}</table></div>")
}

/// The median, p99 and maximum.
fn milliseconds(us: &Percentiles) -> [String; 3] {
    [us.p50, us.p99, us.max].map(|us| format!("{:.*}", if us < 100 { 3 } else { 2 }, us as f64 / 1e3))
}

/// A rounded number with thousands separators.
pub(super) fn grouped(number: f64) -> String {
    match number.round() as u64 {
        whole @ ..1000 => whole.to_string(),
        whole => format!("{},{:03}", grouped((whole / 1000) as f64), whole % 1000),
    }
}

/// For the text of an element; not for attributes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::loads::LOADS;
    use crate::stats::Latency;

    #[test]
    fn limits_follow_the_messages_in_flight_and_the_requests_per_batch() {
        let fsync_us = Latency::new().percentiles();
        let disk = Disk { fsyncs_per_s: 1000.0, fsync_us, bytes_per_s: 256e6, is_direct: true };
        let [single, _, _, batches, .., two_requests, one_request] =
            LOADS.map(|load| limits(load, &disk, 256));
        assert_eq!([single, batches], [(1e3, Some(1e6)), (1.6e6, Some(1e6))]);
        assert_eq!([two_requests, one_request], [(8e3, None), (16e3, None)]);
    }

    #[test]
    fn digits_are_grouped() {
        assert_eq!([0.0, 999.6, 1_002_030.0].map(grouped), ["0", "1,000", "1,002,030"]);
    }
}
