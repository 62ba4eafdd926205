//! What a daemon must pass and receive before it acts as a shard, whether it is added or rejoins.

use std::time::{Duration, Instant};

use comb_cluster::replication::compare_settings;
use comb_storage::shards::{Rule, ShardMap};
use hyper::Method;
use serde_json::{Value, json};

use super::survey::{Found, Survey};
use crate::failure::{Failure, bail};
use crate::live::deployment::differences::{self, Item};
use crate::live::deployment::{limits, merge, spread};
use crate::live::input::edits;
use crate::live::{Client, Connection, Route, policies, queues};
use crate::output::warn;

/// How long a shard that has joined or moved gets to be confirmed by another.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(5);

/// Rejects a daemon that would expose what an established shard protects, and warns of other differences.
pub(super) fn check_settings(found: &Found, established: &Found) -> Result<(), Failure> {
    let (url, other) = (&found.client.url, &established.client.url);
    let settings = found.reported.settings.as_ref().zip(established.reported.settings.as_ref());
    let compared = settings.and_then(|(own, established)| compare_settings(own, established));
    let (mut weaker, different) = compared.ok_or_else(|| {
        Failure::Denied(format!(
            "cannot compare the settings of {url} and {other}; use a token with the role admin"
        ))
    })?;
    if other.starts_with("https:") && found.entry().urls.iter().any(|url| !url.starts_with("https:")) {
        weaker.push("tls.cert_file".to_owned());
    }
    if !weaker.is_empty() {
        bail!(
            "{url} is less protected than {other} in {}; nothing was changed: give it the same settings, and restart it",
            weaker.join(", ")
        );
    }
    if !different.is_empty() {
        warn(&format!(
            "{url} differs from {other} in {}, so behaviour depends on the shard",
            different.join(", ")
        ));
    }
    Ok(())
}

/// Gives a shard the policies of the `donors`, and what they have of the spread queues that it shares with them. `client`
/// has a map that names the shard. Nothing is deleted from it, because it may have been set for that shard alone.
pub(super) fn configure(client: &Client, map: &ShardMap, shard: u8, donors: &[u8]) -> Result<(), Failure> {
    let mut wanted = Vec::from_iter(differences::versions(client, map, donors)?);
    wanted.retain(|((kind, name, _), _)| *kind == "policy" || map.shards_of(name).contains(&shard));
    // A queue is created under its policies, and a group is registered before it gets a contract.
    wanted.sort_by_key(|((kind, ..), _)| {
        ["policy", "queue", "registration"].iter().position(|it| it == kind).unwrap_or(3)
    });
    let (own, present) = (client.shard(shard), differences::items(&client.shard(shard), map)?);
    for item @ (kind, name, _) in present.keys().filter(|item| wanted.iter().all(|(other, _)| other != *item))
    {
        let is_known = |donor: &u8| *kind == "policy" || map.shards_of(name).contains(donor);
        if ["policy", "pause", "limits"].contains(kind) && donors.iter().any(is_known) {
            warn(&format!(
                "only shard {shard} has {}, and it stays in force there; if it was removed after the backup, remove it again now",
                differences::name_of(item)
            ));
        }
    }
    for (item @ (kind, name, _), versions) in &wanted {
        let queue = (*kind != "policy").then_some(name.as_str());
        let version = match *kind {
            "contract" => versions[0].1.clone(),
            _ => limits::like(map, queue, versions, (shard, present.get(item))),
        };
        if present.get(item).is_some_and(|present| edits::differences(present, &version).is_empty()) {
            continue;
        }
        match put(&own, &client.shard(versions[0].0), item, version) {
            // Open operations can prevent a change, and only the operator can settle them.
            Err(failure @ Failure::Rejected { .. }) if *kind == "contract" && present.contains_key(item) => {
                warn(&format!(
                    "{} differs from that of the other shards: {failure}",
                    differences::name_of(item)
                ));
            }
            result => result.map_err(|failure| {
                failure.note(format!(
                    "could not copy {}; fix this and repeat the command",
                    differences::name_of(item)
                ))
            })?,
        }
    }
    Ok(())
}

fn put(client: &Client, donor: &Client, (kind, name, group): &Item, version: Value) -> Result<(), Failure> {
    let group = group.as_deref().unwrap_or_default();
    let of_group = |action| Route::api(&["consumer-groups", group, "queues", name, action]);
    let (method, route, body) = match *kind {
        "policy" => (Method::PUT, policies::route(name), version),
        "queue" => {
            let preview: Value = client.query(&queues::preview_route(), &json!({"queue": name}))?;
            let options = spread::options_like(&version["options"], &preview["own"]);
            (Method::POST, Route::api(&["configure"]), json!({"queue": name, "options": options}))
        }
        "registration" => {
            (Method::POST, of_group("register"), donor.query(&of_group("register"), &json!({}))?)
        }
        "contract" => (Method::PUT, Route::api(&["contracts", name, group]), version),
        "pause" => (Method::POST, of_group("pause"), version),
        _ => (Method::PUT, of_group("limits"), version),
    };
    client.change(method, &route, body).map(drop)
}

/// Gives the shards of a planned rule the policies that they lack, as those do that an earlier release has added.
pub(super) fn complete_policies(survey: &Survey<'_>, rule: &Rule) -> Result<(), Failure> {
    let client = survey.client(&survey.map)?;
    let all = policies::all(&client.shard(0))?;
    for &shard in rule.shards.iter().filter(|shard| **shard != 0 && !all.is_empty()) {
        let present = policies::all(&client.shard(shard))?;
        for policy in all.iter().filter(|policy| present.iter().all(|it| it["name"] != policy["name"])) {
            let version =
                limits::like(&survey.map, None, &[(0, policies::document(policy).into())], (shard, None));
            let route = policies::route(policy["name"].as_str().unwrap_or_default());
            client.shard(shard).put(&route, version)?;
        }
    }
    Ok(())
}

/// Divides the limits of the policies whose queues a rule has placed on other shards. Their totals stay.
pub(super) fn divide_policies(survey: &Survey<'_>, rule: &Rule) -> Result<(), Failure> {
    let (client, mut before) = (survey.client(&survey.map)?, survey.map.clone());
    before.rules.retain(|other| other != rule);
    for (item @ (_, name, _), versions) in
        &differences::versions(&client, &survey.map, &survey.map.numbers())?
    {
        let total = merge(versions);
        let is_moved =
            || limits::sharers(&before, None, &total) != limits::sharers(&survey.map, None, &total);
        let is_uneven = |(shard, version): &(u8, Value)| {
            !limits::share(&survey.map, None, &total, *shard)
                .is_ok_and(|it| edits::differences(version, &it).is_empty())
        };
        if item.0 == "policy"
            && is_moved()
            && versions.iter().any(is_uneven)
            && let Err(failure) = client.put(&policies::route(name), &total)
        {
            warn(&format!("the limits of policy {name:?} do not apply on every shard: {failure}"));
        }
    }
    Ok(())
}

/// Waits until another shard has confirmed this one, or it has found itself outdated. Returns its last report.
pub(super) fn await_confirmation(found: &Found, connection: &Connection) -> Result<Found, Failure> {
    let started = Instant::now();
    loop {
        let now = found.reopen(connection)?;
        let is_waiting = now.awaits_confirmation() || (now.is("active") && !now.reported.checked);
        if !is_waiting || started.elapsed() >= CONFIRMATION_WAIT {
            return Ok(now);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Warns if a shard that has joined and the others cannot reach each other.
pub(super) fn check_contact(survey: &Survey<'_>, number: usize) -> Result<(), Failure> {
    let Ok(found) = &survey.shards[number] else { return Ok(()) };
    if survey.shards.iter().flatten().count() > 1
        && let Some(cause) = await_confirmation(found, survey.connection)?.unconfirmed_because()
    {
        warn(&format!("shard {number} would not notice that it has been replaced, because {cause}"));
    }
    Ok(())
}
