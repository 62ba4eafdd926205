//! `combctl shards status`, which the other commands also print.

use std::time::Duration;

use comb_storage::shards::Rule;
use serde_json::{Value, json};

use super::survey::{Found, Survey};
use crate::failure::Failure;
use crate::live::{Connection, print};
use crate::output::Output;
use crate::output::table::Table;

/// The default timeout. A shard that has just started holds its response for up to two seconds.
const STATUS_WAIT: Duration = Duration::from_secs(3);

pub(super) fn run(seed: Found, connection: &Connection, output: Output) -> Result<bool, Failure> {
    print(&Survey::from(seed, &connection.waiting(STATUS_WAIT))?, output)
}

pub(super) fn placement(rule: &Rule) -> String {
    let shards = rule.shards.iter().map(u8::to_string).collect::<Vec<_>>().join(", ");
    match (rule.is_spread(), rule.auto_partitions) {
        (false, _) => format!("on shard {shards}"),
        (true, false) => format!("on the shards {shards} by partition"),
        (true, true) => format!("on the shards {shards} by partition, or else by transaction id"),
    }
}

/// What is wrong with a shard. Clients may use any of its URLs, so each must lead to it.
fn problem(survey: &Survey<'_>, number: usize) -> Option<String> {
    let (shard, found) = (&survey.map.shards[number], survey.shards[number].as_ref().ok());
    let stray = || {
        let others = shard.urls.iter().filter(|url| found.is_some_and(|found| found.client.url != **url));
        others.into_iter().find_map(|url| match Found::at(std::slice::from_ref(url), survey.connection) {
            Ok(other) if other.reported.id == shard.id => {
                found?.check_same(&other).err().map(|error| error.to_string())
            }
            Ok(_) => Some(format!("{url} is another daemon; check its data directory")),
            Err(error) => Some(error.to_string()),
        })
    };
    let is_behind = found.is_some_and(|found| found.reported.map.as_ref() != Some(&survey.map));
    let behind = || is_behind.then(|| "it lacks the newest map; run `combctl shards sync`".to_owned());
    let unconfirmed = || found.filter(|found| found.is("unconfirmed"))?.unconfirmed_because();
    let inactive = || found?.reported.cause.clone();
    survey.fault(number).or_else(inactive).or_else(behind).or_else(unconfirmed).or_else(stray)
}

/// Prints the result of a change, which has succeeded even if a node is down.
pub(super) fn changed(survey: &Survey<'_>, output: Output) -> Result<bool, Failure> {
    print(survey, output).map(|_| true)
}

fn print(survey: &Survey<'_>, output: Output) -> Result<bool, Failure> {
    let map = &survey.map;
    let row = |number: usize| {
        let shard = &map.shards[number];
        json!({"shard": number, "id": shard.id, "urls": shard.urls, "problem": problem(survey, number)})
    };
    let rows: Vec<Value> = map.numbers().into_iter().map(usize::from).map(row).collect();
    let (mut shards, mut rules) =
        (Table::new(&["shard", "urls", "state"]), Table::new(&["prefix", "placed"]));
    for (row, shard) in rows.iter().zip(map.shards.iter().filter(|shard| !shard.is_removed())) {
        shards.row([
            row["shard"].to_string(),
            shard.urls.join(","),
            row["problem"].as_str().unwrap_or("ok").to_owned(),
        ]);
    }
    map.rules.iter().for_each(|rule| rules.row([rule.prefix.clone(), placement(rule)]));
    rules.row(["(any other)".to_owned(), "on shard 0".to_owned()]);
    let report =
        json!({"deployment": map.deployment, "version": map.version, "shards": rows, "rules": map.rules});
    let title = format!("Deployment {}, version {} of the map", map.deployment, map.version);
    print::result(output, &report, &[title, shards.text(), rules.text()])?;
    Ok(rows.iter().all(|row| row["problem"].is_null()))
}
