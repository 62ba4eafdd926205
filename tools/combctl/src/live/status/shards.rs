//! `combctl status` of a sharded deployment: each shard, the totals, and what differs between the shards.

use std::time::Instant;

use comb_cluster::replication::compare_settings;
use comb_storage::shards::ShardMap;
use serde_json::{Value, json};

use super::{Report, Status};
use crate::failure::Failure;
use crate::live::contracts::lost_interval;
use crate::live::deployment::{self, differences};
use crate::live::print::{self, Column, plain, rows, size, text};
use crate::live::status::problems::{self, Found};
use crate::live::{Client, Route, Session};

const SUMMARY: &[Column] = &[
    ("deployment", "/deployment", plain),
    ("state", "/state", plain),
    ("problems", "/problems", problems::codes),
];

const SHARDS: &[Column] = &[
    ("URL", "/url", plain),
    ("STATE", "/state", plain),
    ("VERSION", "/health/version", plain),
    (">MESSAGES", "/overview/messages/total", plain),
    (">PENDING", "/overview/messages/pending", plain),
    (">MEMORY", "/memory/anonymousBytes", |bytes| if bytes.is_null() { plain(bytes) } else { size(bytes) }),
    ("PROBLEMS", "/problems", |list| if list.is_null() { plain(list) } else { problems::codes(list) }),
];

/// The totals of all shards, and the differences between them as problems.
fn whole(session: &Session, reports: &[Value]) -> Result<(Value, Found), Failure> {
    let overviews = reports.iter().map(|report| (deployment::shard_of(report), report["overview"].clone()));
    let sums = deployment::merge(&Vec::from_iter(overviews));
    let queues: Value = session.client.get(&Route::api(&["resources", "queues"]))?;
    let overview = json!({
        "queues": rows(&queues["queues"]).len(),
        "partitions": sums["partitions"],
        "messages": sums["messages"],
        "lag": {"offset": {"max": sums["lag"]["offset"]["max"]}, "time": {"max": sums["lag"]["time"]["max"]}},
        "throughput": sums["throughput"],
        "statsAge": sums["statsAge"],
    });
    let problem = |((kind, ..), cause): (differences::Item, String)| {
        let remedy = match kind {
            "registration" => "repeat an unfinished rename or deletion; otherwise consume from every shard",
            _ => "repeat the last change to it, or run `combctl config apply`",
        };
        json!({
            "code": "shards_differ", "severity": "warning", "cause": cause, "remedy": remedy,
            "runbook": "docs/COMBCTL.md#sharded-deployments",
        })
    };
    let mut found: Vec<Value> = differences::find(&session.client)?.into_iter().map(problem).collect();
    let newest = session.client.map_version();
    let ask = |own: Client| Ok((own.get::<Value>(&Route::api(&["shards"]))?, own));
    let shards =
        session.client.shards(None, None)?.into_iter().map(ask).collect::<Result<Vec<_>, Failure>>()?;
    for (reported, own) in &shards {
        // Admission has compared them, but a shard can restart with others.
        let lacks_tokens = |(other, _): &(Value, Client)| {
            let compared = compare_settings(text(&reported["settings"]), text(&other["settings"]));
            compared.is_some_and(|(weaker, _)| weaker.iter().any(|name| name == "auth.enabled"))
        };
        if shards.iter().any(lacks_tokens) {
            found.push(json!({
                "code": "shards_differ", "severity": "critical", "remedy": "restart it with their auth settings",
                "cause": own.label("it serves requests without a token, unlike the other shards"),
                "runbook": "docs/SCALING.md#set-up-a-deployment",
            }));
        }
        if reported["map"]["version"].as_u64() < newest {
            found.push(json!({
                "code": "shard_map_outdated", "severity": "critical", "remedy": "run `combctl shards sync`",
                "cause": own.label("it lacks the newest map, so it rejects the names of newer rules"),
                "runbook": "docs/SCALING.md#set-up-a-deployment",
            }));
        }
    }
    Ok((overview, Found::of(found)))
}

pub(super) fn run(
    status: &Status,
    session: &Session,
    map: &ShardMap,
    started: Instant,
) -> Result<bool, Failure> {
    let client = &session.client;
    let checked = client.on_each(&deployment::holders(map, None, None), |shard, own| {
        match status.check(own, started) {
            // A new client has the URL that responded.
            Ok(checked) => status.report(&client.shard(shard), checked),
            Err(failure) => Report {
                json: json!({"url": own.url}),
                problems: Found::default(),
                result: Err(failure.reword(|text| own.label(text))),
            },
        }
    });
    let (mut reports, mut found, mut results, mut all) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for (shard, Report { mut json, problems, result }) in checked {
        json["shard"] = shard.into();
        if let Err(Failure::Unavailable { text: cause, .. }) = &result {
            (json["ready"], json["state"], json["error"]) =
                (false.into(), "missing".into(), cause.as_str().into());
        }
        for mut problem in problems.rows.clone() {
            problem["shard"] = shard.into();
            all.push(problem);
        }
        reports.push(json);
        found.push((client.shard(shard), problems));
        results.push((shard, result));
    }
    let is_whole = reports.iter().all(|report| report["overview"].is_object());
    let (totals, failure) = match is_whole.then(|| whole(session, &reports)).transpose() {
        Ok(totals) => (totals, None),
        Err(failure) => (None, Some(failure)),
    };
    let (overview, uneven) = totals.unwrap_or_default();
    all.extend(uneven.rows.clone());
    all.sort_by_key(problems::order);
    let is_ready = reports.iter().all(|report| report["ready"] == true);
    let unwell = reports.iter().filter(|report| report["state"] != "ready");
    let states: Vec<_> =
        unwell.map(|report| format!("shard {} {}", report["shard"], text(&report["state"]))).collect();
    let report = json!({
        "url": client.url,
        "deployment": map.deployment,
        "ready": is_ready,
        "state": if states.is_empty() { "ready".to_owned() } else { states.join(", ") },
        "problems": all,
        "overview": overview,
        "shards": reports,
    });
    let numbers = if overview.is_null() { String::new() } else { super::overview(&overview) };
    let periods = reports.iter().filter(|report| !report["lookupPeriod"].is_null());
    let periods = periods
        .map(|it| format!("shard {}: {}\n", it["shard"], lost_interval::describe(&it["lookupPeriod"])));
    print::result(
        session.output,
        &report,
        &[print::summary(SUMMARY, &report), print::table(SHARDS, &reports), periods.collect(), numbers],
    )?;
    found.iter().for_each(|(client, problems)| problems.print(client));
    uneven.print(client);
    let passes = deployment::complete(results)?.iter().all(|(_, passes)| *passes);
    failure.map_or(Ok(passes && status.threshold().is_none_or(|threshold| !uneven.reaches(threshold))), Err)
}
