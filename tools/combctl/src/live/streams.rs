//! `combctl streams`

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::client::found;
use super::confirm::{Confirm, Plan};
use super::input::name;
use super::print::record::{self, Page, Record};
use super::print::{self, Column, Listing, Paging, count, number, plain, short, size};
use super::{Route, Session};
use crate::failure::Failure;

const LIST: &[Column] = &[
    ("STREAM", "/name", plain),
    ("SOURCE", "/sourceQueue", plain),
    ("SINK", "/sinkQueue", plain),
    ("UPDATED", "/updatedAt", plain),
];

const SUMMARY: &[Column] = &[
    ("stream", "/name", plain),
    ("query id", "/queryId", plain),
    ("source", "/sourceQueue", plain),
    ("sink", "/sinkQueue", plain),
    ("config hash", "/configHash", plain),
    ("state partitions", "/statePartitions", plain),
    ("state rows", "/stateRows", plain),
    ("state memory", "/stateBytes", size),
];

const STATE: &[Column] = &[
    ("PARTITION", "/partition", plain),
    ("KEY", "/key", plain),
    ("UPDATED", "/updated_at", plain),
    ("VALUE", "/value", short),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the registered stream queries.
    #[command(alias = "ls")]
    List(Paging),
    /// Show a stream's queues and the size of its state.
    Show(Stream),
    /// List a stream's state, such as its open windows.
    State {
        #[command(flatten)]
        stream: Stream,
        /// Only this partition of the source queue.
        #[arg(short, long, value_parser = name)]
        partition: Option<String>,
        /// Only keys that start with this text.
        #[arg(long, value_parser = name)]
        prefix: Option<String>,
        #[command(flatten)]
        paging: Paging,
    },
    /// Delete a stream's state. Its consumer group keeps its position.
    ///
    /// Stop the runners first. To recompute the windows, also move the group back with `groups seek`.
    Reset {
        #[command(flatten)]
        stream: Stream,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete a stream and its state. Its consumer group stays.
    ///
    /// Stop the runners first. To recompute the windows, also move the group back with `groups seek`.
    #[command(alias = "rm")]
    Delete {
        #[command(flatten)]
        stream: Stream,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Stream {
    /// The name under which the query is registered.
    #[arg(value_name = "STREAM", value_parser = name)]
    name: String,
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let client = &session.client;
        match self {
            Command::List(paging) => record::list(session, Route::api(&["streams"]), "streams", LIST, paging),
            Command::Show(stream) => {
                let stream = stream.get(session)?;
                session.report(&stream, print::summary(SUMMARY, &stream))
            }
            Command::State { stream, partition, prefix, paging } => {
                state(session, &stream.get(session)?, partition.as_deref(), prefix.as_deref(), paging)
            }
            Command::Reset { stream, confirm } => {
                confirm.run(session, stream.plan(session, "reset")?, || {
                    // A reset is a registration, so it must repeat the latest definition.
                    let current = stream.get(session)?;
                    let body = json!({
                        "name": stream.name,
                        "source_queue": current["sourceQueue"],
                        "sink_queue": current["sinkQueue"],
                        "config_hash": current["configHash"],
                        "reset": true,
                    });
                    let response = client.of(&current).post(&Route::root("/streams/v1/queries"), body)?;
                    session.report(&response, format!("Reset stream {:?}.", stream.name))
                })
            }
            Command::Delete { stream, confirm } => {
                confirm.watch(client, || stream.get(session));
                let plan = stream.plan(session, "delete")?;
                let client = client.of(&plan.affected);
                confirm.run(session, plan, || {
                    let response = client.delete(&Route::api(&["streams", &stream.name]))?;
                    session.report(&response, format!("Deleted stream {:?}.", stream.name))
                })
            }
        }
    }
}

impl Stream {
    fn get(&self, session: &Session) -> Result<Value, Failure> {
        found(session.client.get(&Route::api(&["streams", &self.name])))?.ok_or_else(|| {
            Failure::NotFound(format!("there is no stream {:?}; see `combctl streams list`", self.name))
        })
    }

    fn plan(&self, session: &Session, verb: &str) -> Result<Plan, Failure> {
        let stream = self.get(session)?;
        let rows = count(number(&stream["stateRows"]), "state row");
        Ok(Plan {
            action: format!("{verb} stream {:?} and discard its {rows}", self.name),
            details: print::summary(SUMMARY, &stream),
            affected: stream,
        })
    }
}

fn state(
    session: &Session,
    stream: &Value,
    only: Option<&str>,
    prefix: Option<&str>,
    paging: &Paging,
) -> Result<bool, Failure> {
    let (client, query) = (session.client.of(stream), &stream["queryId"]);
    let read = |path, body: Value| client.query::<Page>(&Route::root(path), &body);
    let mut listing = Listing::new(session.output, "state rows", STATE, paging.limit());
    let partitions = |after: &Option<String>| {
        read("/streams/v1/state/partitions", json!({"query_id": query, "after": after}))
    };
    for partition in record::paged(partitions) {
        let partition = partition?.fields;
        let (id, name) = (&partition["partition_id"], &partition["partition"]);
        if only.is_some_and(|only| name != only) {
            continue;
        }
        let rows = |after: &Option<String>| {
            let body = json!({"query_id": query, "partition_id": id, "key_prefix": prefix, "after": after, "limit": paging.page()});
            read("/streams/v1/state/get", body)
        };
        for row in record::paged(rows) {
            let Record { mut fields, mut json } = row?;
            fields["partition"] = name.clone();
            json.insert_str(1, &format!(r#""partition":{name},"partition_id":{id},"#));
            if !listing.add(fields, json)? {
                return listing.finish();
            }
        }
    }
    listing.finish()
}
