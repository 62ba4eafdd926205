//! Reads the first-generation broker's tables through `psql`.
//!
//! Each query is one short read-only transaction, so it locks no row and does not delay vacuuming.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use clap::Args;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::report::Kind;
use crate::arguments;
use crate::failure::{Failure, bail, failure};
use crate::live::client::connection::variable;
use crate::live::input::name;

/// Partitions or dead letters per query. The ranges of this many partitions fit in one command-line argument.
pub(super) const PAGE_ROWS: usize = 500;

const SEGMENTS_PER_QUERY: usize = 10_000;

/// The name and text of a query.
macro_rules! sql {
    ($name:literal) => {
        ($name, include_str!(concat!("sql/", $name, ".sql")))
    };
}

#[derive(Debug, Args)]
pub(super) struct Source {
    /// The broker's PostgreSQL database: a postgresql:// URL or another libpq connection string.
    #[arg(long, value_name = "DATABASE", value_parser = name)]
    from: String,
    /// The tenant to copy, if the broker has several.
    #[arg(long, value_name = "UUID", default_value = "00000000-0000-0000-0000-000000000001")]
    tenant: Uuid,
    /// The PostgreSQL client program.
    #[arg(long, value_name = "PROGRAM", default_value = "psql", value_parser = arguments::path())]
    psql: PathBuf,
}

#[derive(Deserialize)]
pub(super) struct Queue {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) options: Map<String, Value>,
}

#[derive(Deserialize)]
pub(super) struct Group {
    pub(super) name: String,
    pub(super) conflation: bool,
}

/// A partition that retains the offsets `start..end`.
#[derive(Deserialize)]
pub(super) struct Partition {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) start: u64,
    pub(super) end: u64,
    /// By consumer group.
    pub(super) cursors: BTreeMap<String, Cursor>,
}

#[derive(Clone, Copy, Default, Deserialize)]
pub(super) struct Cursor {
    pub(super) next: u64,
    pub(super) leased: bool,
    pub(super) retrying: bool,
}

/// The compressed messages with the offsets `base..end`.
#[derive(Deserialize)]
pub(super) struct Segment {
    pub(super) partition: String,
    pub(super) base: u64,
    pub(super) end: u64,
    pub(super) blob: String,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DeadLetter {
    pub(super) id: String,
    #[serde(default)]
    pub(super) queue: String,
    partition: String,
    offset: i64,
    group: String,
    transaction_id: Option<String>,
    error: Option<String>,
    failed_at: String,
    pub(super) payload: Box<RawValue>,
}

impl Source {
    pub(super) fn queues(&self) -> Result<Vec<Queue>, Failure> {
        if self.from.trim().to_lowercase().split_once("://").is_some_and(|url| url.0.starts_with("http")) {
            bail!(
                "the broker's HTTP API does not expose all options and messages; set --from to its database, \
                 postgresql://PG_USER@PG_HOST:PG_PORT/PG_DATABASE, with the values from the broker's environment"
            );
        }
        self.query(sql!("queues"), &[format!("tenant={}", self.tenant)])
    }

    pub(super) fn omissions(&self) -> Result<Vec<(Kind, Option<String>, u64)>, Failure> {
        self.query(sql!("omissions"), &[format!("tenant={}", self.tenant)])
    }

    pub(super) fn groups(&self, queue: &Queue) -> Result<Vec<Group>, Failure> {
        self.query(sql!("groups"), &[format!("queue={}", queue.id)])
    }

    pub(super) fn partitions(&self, queue: &Queue, after: Option<&str>) -> Result<Vec<Partition>, Failure> {
        let variables = [
            format!("queue={}", queue.id),
            format!("first={}", after.is_none()),
            format!("after={}", after.unwrap_or_default()),
            format!("rows={PAGE_ROWS}"),
        ];
        self.query(sql!("partitions"), &variables)
    }

    /// Some of the next segments of these partitions, each from the given offset.
    pub(super) fn segments(&self, from: &[(&Partition, u64)]) -> Result<Vec<Segment>, Failure> {
        let ranges: Value = from
            .iter()
            .map(|(partition, start)| json!({"id": partition.id, "start": start, "end": partition.end}))
            .collect();
        let rows = SEGMENTS_PER_QUERY / from.len().max(1);
        self.query(sql!("segments"), &[format!("ranges={ranges}"), format!("rows={rows}")])
    }

    pub(super) fn dead_letters(
        &self,
        queue: &Queue,
        after: Option<&DeadLetter>,
    ) -> Result<Vec<DeadLetter>, Failure> {
        let variables = [
            format!("queue={}", queue.id),
            format!("partition={}", after.map_or("", |letter| &letter.partition)),
            format!("offset={}", after.map_or(-1, |letter| letter.offset)),
            format!("id={}", after.map_or(Uuid::nil().to_string(), |letter| letter.id.clone())),
            format!("rows={PAGE_ROWS}"),
        ];
        self.query(sql!("dead_letters"), &variables)
    }

    /// Runs a query that returns one JSON value per row. `psql` quotes the variables.
    fn query<T: DeserializeOwned>(
        &self,
        (name, text): (&str, &str),
        variables: &[String],
    ) -> Result<Vec<T>, Failure> {
        let mut child = Command::new(&self.psql)
            .args(["--no-psqlrc", "--no-password", "--quiet", "--no-align", "--tuples-only"])
            .args(["--set=ON_ERROR_STOP=1", "--set=VERBOSITY=terse", "--dbname", self.from.trim()])
            .args(variables.iter().map(|variable| format!("--set={variable}")))
            .env("PGAPPNAME", format!("combctl migrate: {name}"))
            .env("PGCLIENTENCODING", "UTF8")
            .env("PGCONNECT_TIMEOUT", variable("PGCONNECT_TIMEOUT").unwrap_or_else(|| "30".into()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| {
                failure!(
                    "cannot run {}: {error}; install the PostgreSQL client (postgresql-client), or set --psql",
                    self.psql.display()
                )
            })?;
        let script = format!("BEGIN READ ONLY;\nSET LOCAL jit = off;\n{text}COMMIT;\n");
        let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(script.as_bytes()));
        let output = child.wait_with_output()?;
        let mut cause = String::from_utf8_lossy(&output.stderr);
        // The errors of libpq's URL parser quote the URL, which can contain a password.
        if cause.contains("URI") || cause.contains("percent-encoded") {
            cause = "the URL is invalid".into();
        }
        let cause =
            format!("cannot read the source: {}", cause.split_whitespace().collect::<Vec<_>>().join(" "));
        match output.status.code() {
            Some(0) if written.is_ok() => {
                let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
                rows.collect::<Result<_, _>>().map_err(|error| {
                    failure!("unexpected {name} in the source: {error}; it must be Queen MQ 1.3")
                })
            }
            // The statement failed.
            Some(3) => Err(Failure::Plain(cause).note(
                "--from must name the database of a Queen MQ 1.3 broker, and a user who may read its tables",
            )),
            _ => {
                Err(Failure::unavailable(cause)
                    .note("check --from, and set PGPASSWORD if it needs a password"))
            }
        }
    }
}
