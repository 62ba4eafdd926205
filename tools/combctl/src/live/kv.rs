//! `combctl kv`

use std::time::Duration;

use clap::{Args, Subcommand};
use comb_broker::config::parse;
use hyper::Method;
use serde_json::{Value, json};

use super::confirm::{Confirm, PREVIEW_ROWS, Plan, preview};
use super::deployment::shard_of;
use super::input::document::Document;
use super::input::name;
use super::print::record::{self, Page, Record};
use super::print::{self, Column, Listing, PAGE_ROWS, Paging, count, number, plain, short, size, text};
use super::{Client, Route, Session};
use crate::export::with_raw;
use crate::failure::{Failure, failure};

const OPERATIONS_PER_REQUEST: usize = 256;

const NAMESPACES: &[Column] =
    &[("NAMESPACE", "/namespace", plain), (">KEYS", "/keys", plain), (">MEMORY", "/bytes", size)];

const LIST: &[Column] = &[
    ("KEY", "/key", plain),
    (">VERSION", "/version", plain),
    ("EXPIRES", "/expiresAt", plain),
    ("VALUE", "/value", short),
];

const KEYS: &[Column] = LIST.split_at(3).0;

const SUMMARY: &[Column] = &[
    ("key", "/key", plain),
    ("version", "/version", plain),
    ("updated", "/updatedAt", plain),
    ("expires", "/expiresAt", plain),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the keys of a namespace, or the namespaces.
    #[command(alias = "ls")]
    List {
        /// Namespace. Without it, lists the namespaces.
        #[arg(value_parser = name)]
        namespace: Option<String>,
        /// Only keys that start with this text.
        #[arg(long, requires = "namespace", value_parser = name)]
        prefix: Option<String>,
        /// Omit the values.
        #[arg(long, requires = "namespace")]
        keys_only: bool,
        #[command(flatten)]
        paging: Paging,
    },
    /// Show a key's value, version and expiry.
    #[command(alias = "show")]
    Get {
        #[command(flatten)]
        key: Key,
        /// Print only the value.
        #[arg(long)]
        raw: bool,
    },
    /// Write a key. Replacing a value needs confirmation.
    ///
    /// Without --expect, it changes only the version that it previewed.
    #[command(
        alias = "set",
        after_help = "Example:\n  combctl kv put orders order-4711 '{\"paid\": true}' --ttl 24h"
    )]
    Put {
        #[command(flatten)]
        key: Key,
        #[command(flatten)]
        value: Document,
        #[command(flatten)]
        expiry: Expiry,
        /// Write only if the key has this version, or with 0, if it does not exist.
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Add to a counter. The expiry applies only if this creates it.
    #[command(allow_negative_numbers = true)]
    Incr {
        #[command(flatten)]
        key: Key,
        /// The number to add; can be negative.
        #[arg(default_value = "1", value_parser = json_number)]
        delta: String,
        /// Fail if the result would be less than this.
        #[arg(long, value_parser = json_number)]
        min: Option<String>,
        /// Fail if the result would be greater than this.
        #[arg(long, value_parser = json_number)]
        max: Option<String>,
        #[command(flatten)]
        expiry: Expiry,
    },
    /// Delete a key.
    ///
    /// Without --expect, it changes only the version that it previewed.
    #[command(alias = "rm")]
    Delete {
        #[command(flatten)]
        key: Key,
        /// Delete it only if it has this version.
        #[arg(long, value_name = "VERSION")]
        expect: Option<u64>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete the keys of a namespace, except those written after the preview.
    ///
    /// It holds the keys in memory and deletes them in batches of 256, so it is not atomic.
    Purge {
        /// Namespace.
        #[arg(value_parser = name)]
        namespace: String,
        /// Only keys that start with this text.
        #[arg(long, value_parser = name)]
        prefix: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// Namespace.
    #[arg(value_parser = name)]
    namespace: String,
    /// Key.
    #[arg(value_parser = name)]
    key: String,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Expiry {
    /// Lifetime of the key, such as 90s or 24h.
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| parse::duration_in(text, Duration::from_secs(1)))]
    ttl: Option<u64>,
    /// Keep the key until it is deleted.
    #[arg(long)]
    forever: bool,
}

impl Expiry {
    fn fields(&self) -> Value {
        self.ttl.map_or_else(|| json!({"forever": self.forever}), |seconds| json!({"ttlSeconds": seconds}))
    }
}

/// Keeps the number as text, so that it is not rounded.
fn json_number(text: &str) -> Result<String, &'static str> {
    let text = text.trim().trim_start_matches('+');
    text.parse::<serde_json::Number>()
        .map(|_| text.to_owned())
        .map_err(|_| "expected a number such as 5, -1 or 0.25")
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Session { client, output } = session;
        match self {
            Command::List { namespace: None, paging, .. } => record::list(
                session,
                Route::api(&["resources", "kv", "namespaces"]),
                "namespaces",
                NAMESPACES,
                paging,
            ),
            Command::List { namespace: Some(namespace), prefix, keys_only, paging } => {
                let listing =
                    Listing::new(*output, "keys", if *keys_only { KEYS } else { LIST }, paging.limit());
                record::print(keys(client, namespace, prefix.as_deref(), *keys_only, paging.page()), listing)
            }
            Command::Get { key, raw } => {
                let found = key.require(client)?;
                let summary = if *raw { String::new() } else { print::summary(SUMMARY, &found.fields) };
                found.print(*output, &print::sections(&[summary, text(&found.fields["value"]).to_owned()]))
            }
            Command::Put { key, value, expiry, expect, confirm } => {
                let (value, current) = (value.read()?, key.get(client)?);
                let exists = current.fields["found"] == true;
                let mut fields = expiry.fields();
                fields["expect"] = expect.unwrap_or(number(&current.fields["version"])).into();
                let plan = key.plan(if exists { "replace" } else { "create" }, current);
                confirm.only_if(exists && expect.is_none()).run(session, plan, || {
                    key.write(session, &with_raw(&key.operation("put", fields), "value", &value))
                })
            }
            Command::Incr { key, delta, min, max, expiry } => {
                let mut operation = with_raw(&key.operation("incr", expiry.fields()), "delta", delta);
                for (field, bound) in [("min", min), ("max", max)] {
                    if let Some(bound) = bound {
                        operation.insert_str(1, &format!("\"{field}\":{bound},"));
                    }
                }
                key.write(session, &operation)
            }
            Command::Delete { key, expect, confirm } => {
                let current = key.require(client)?;
                let fields = json!({"expect": expect.unwrap_or(number(&current.fields["version"]))});
                let operation = key.operation("delete", fields).to_string();
                confirm.run(session, key.plan("delete", current), || key.write(session, &operation))
            }
            Command::Purge { namespace, prefix, confirm } => {
                purge(session, namespace, prefix.as_deref(), *confirm)
            }
        }
    }
}

impl Key {
    fn describe(&self) -> String {
        format!("key {:?} in namespace {:?}", self.key, self.namespace)
    }

    fn get(&self, client: &Client) -> Result<Record, Failure> {
        client.get(&Route::api(&["kv", &self.namespace, &self.key]))
    }

    fn require(&self, client: &Client) -> Result<Record, Failure> {
        let found = Some(self.get(client)?).filter(|record| record.fields["found"] == true);
        found.ok_or_else(|| {
            Failure::NotFound(format!("there is no {}; see `combctl kv list`", self.describe()))
        })
    }

    fn plan(&self, verb: &str, Record { fields, .. }: Record) -> Plan {
        Plan {
            action: format!("{verb} {}", self.describe()),
            affected: json!({"namespace": self.namespace, "key": self.key, "version": fields["version"]}),
            details: print::table(LIST, (fields["found"] == true).then_some(fields).as_slice()),
        }
    }

    fn operation(&self, op: &str, mut fields: Value) -> Value {
        fields["op"] = op.into();
        fields["ns"] = self.namespace.as_str().into();
        fields["key"] = self.key.as_str().into();
        fields
    }

    /// Sends one write, and returns whether its condition held.
    fn write(&self, session: &Session, operation: &str) -> Result<bool, Failure> {
        let result = apply(&session.client, &format!("[{operation}]"))?.pop();
        let result = result.ok_or_else(|| failure!("the daemon returned no result"))?;
        let (fields, key) = (&result.fields, self.describe());
        let (value, version) = (short(&fields["value"]), &fields["version"]);
        let description = match (text(&fields["op"]), text(&fields["reason"])) {
            ("delete", "") => format!("Deleted {key}."),
            ("incr", "") => value,
            (_, "") => format!("Stored {key} as version {version}."),
            (_, "limit") => format!("Not changed: {key} is {value}, and the result would be out of range."),
            (_, "type") => format!("Not changed: {key} is not a number."),
            (_, "absent") => format!("Not changed: there is no {key}."),
            _ => format!("Not changed: {key} now has version {version}."),
        };
        result.print(session.output, &description).map(|_| fields["applied"] == true)
    }
}

fn apply(client: &Client, operations: &str) -> Result<Vec<Record>, Failure> {
    client.change_as(Method::POST, &Route::api(&["kv"]), operations).map(|page: Page| page.rows)
}

fn keys(
    client: &Client,
    namespace: &str,
    prefix: Option<&str>,
    keys_only: bool,
    rows: usize,
) -> impl Iterator<Item = Result<Record, Failure>> {
    record::paged(move |after| {
        let body = json!({"namespace": namespace, "prefix": prefix, "after": after, "keysOnly": keys_only, "limit": rows});
        client.query(&Route::api(&["resources", "kv", "list"]), &body)
    })
}

fn purge(
    session: &Session,
    namespace: &str,
    prefix: Option<&str>,
    confirm: Confirm,
) -> Result<bool, Failure> {
    let (mut versions, mut sample) = (Vec::new(), Vec::new());
    for key in keys(&session.client, namespace, prefix, true, PAGE_ROWS) {
        let fields = key?.fields;
        versions.push((shard_of(&fields), (text(&fields["key"]).to_owned(), number(&fields["version"]))));
        sample.extend((sample.len() < PREVIEW_ROWS).then_some(fields));
    }
    let total = versions.len() as u64;
    let plan = Plan {
        action: format!("delete {} from namespace {namespace:?}", count(total, "key")),
        details: preview(KEYS, &sample, versions.len()),
        affected: json!({"keys": total, "sample": sample}),
    };
    confirm.only_if(total > 0).run(session, plan, || {
        let mut deleted = 0;
        for (client, batch) in session.client.batches(versions, OPERATIONS_PER_REQUEST) {
            let delete = |(key, version): &(String, u64)| json!({"op": "delete", "ns": namespace, "key": key, "expect": version});
            let results = apply(&client, &batch.iter().map(delete).collect::<Value>().to_string())
                .map_err(|failure| failure.note(format!("{deleted} of {total} keys are deleted")))?;
            deleted += results.iter().filter(|result| result.fields["applied"] == true).count() as u64;
        }
        let description = match total - deleted {
            0 => format!("Deleted {}.", count(deleted, "key")),
            changed => format!("Deleted {}; {changed} changed or expired after the preview.", count(deleted, "key")),
        };
        session.report(&json!({"deleted": deleted, "skipped": total - deleted}), description)
    })
}
