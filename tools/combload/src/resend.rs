//! `resend`: pushes a sample of confirmed transaction ids again, and expects only duplicates.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::seconds;
use crate::client::Client;
use crate::scratch::failed;
use crate::stats::{Report, Tally};
use crate::wire::{self, Pushed};
use crate::{LoadError, consume, ids};

/// One request in this many is sampled. It is prime, so that the samples reach all partitions and positions in a batch.
pub(crate) const SAMPLE_EVERY: u64 = 101;
const BATCH: usize = 100;

/// Options of `resend`.
#[derive(Debug, Serialize, clap::Args)]
pub(crate) struct Resend {
    /// File written by `push --id-samples` or `pipeline --id-samples`.
    #[arg(long, value_name = "FILE")]
    pub(crate) id_samples: PathBuf,
    /// Skip ids that are older than this many seconds. Choose a little less than the deduplication window.
    #[arg(long, default_value_t = 3590.0, value_parser = seconds)]
    pub(crate) max_age: f64,
}

/// A line of the sample file.
#[derive(Deserialize, Serialize)]
pub(crate) struct IdSample {
    pub(crate) unix_ms: u64,
    pub(crate) queue: String,
    pub(crate) partition: String,
    pub(crate) id: String,
}

impl IdSample {
    /// Appends it in one write, so that the lines of concurrent producers do not mix.
    pub(crate) fn append(&self, path: &Path) -> Result<(), LoadError> {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(format!("{}\n", json!(self)).as_bytes()))
            .map_err(failed("writing id samples to", path))
    }
}

/// The report's messages are the duplicates. Any other result is an error, as is a file without a recent sample.
pub(crate) async fn run(address: &str, options: &Resend) -> Result<Report, LoadError> {
    let unreadable = || failed("reading id samples from", &options.id_samples);
    let mut lines = BufReader::new(File::open(&options.id_samples).map_err(unreadable())?).lines().peekable();
    let mut client = Client::connect(address).await?;
    let (start, mut tally) = (Instant::now(), Tally::new());
    while lines.peek().is_some() {
        let parsed = lines.by_ref().take(BATCH).map(|line| Ok(serde_json::from_str(&line?)?));
        let samples: Vec<IdSample> = parsed.collect::<io::Result<_>>().map_err(unreadable())?;
        let oldest = ids::unix_ms().saturating_sub((options.max_age * 1e3) as u64);
        let item = |IdSample { queue, partition, id, .. }: &IdSample| json!({"queue": queue, "partition": partition, "transactionId": id, "payload": 0});
        let items: Vec<_> = samples.iter().filter(|sample| sample.unix_ms >= oldest).map(item).collect();
        tally.count("too_old", (samples.len() - items.len()) as u64);
        if items.is_empty() {
            continue;
        }
        let sent = Instant::now();
        let response = client.call("a resend", wire::PUSH, Some(json!({"items": items}))).await?;
        tally.latency.record(sent.elapsed());
        let results: Vec<Pushed> = consume::parse(wire::PUSH, &response, &mut tally).unwrap_or_default();
        let duplicates = results.iter().filter(|result| result.status == "duplicate").count();
        tally.requests += 1;
        tally.messages += duplicates as u64;
        tally.errors.add("not_duplicate", items.len().abs_diff(duplicates) as u64);
    }
    if tally.requests == 0 {
        tally.errors.other("nothing_resent", "resend", &"no sample is recent enough; raise --max-age");
    }
    Ok(tally.report(start.elapsed()))
}
