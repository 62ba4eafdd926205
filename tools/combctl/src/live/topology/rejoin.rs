//! `combctl shards rejoin`: puts restored copies in the places of their shards.

use std::collections::BTreeMap;

use clap::Args;
use comb::unstable::shards::ShardMap;
use serde_json::json;

use super::status;
use super::survey::{Found, Survey, is_silent};
use crate::failure::Failure;
use crate::live::client::if_supported;
use crate::live::lost_interval::send_declaration;
use crate::live::{Confirm, Connection, Plan};
use crate::output::Output;

/// Clients may know versions that only the lost shard 0 had, and they adopt only a higher one.
const LOST_VERSIONS: u64 = 1000;

#[derive(Debug, Args)]
pub(crate) struct Rejoin {
    /// The URLs of the restored nodes. Those of one cluster become one shard.
    #[arg(required = true, value_name = "URL", value_delimiter = ',')]
    urls: Vec<String>,
    /// The shard that a daemon without a map replaces: an empty one, or a copy from before it was a shard.
    ///
    /// If no other daemon is named, --url must be a shard of the deployment.
    #[arg(long, value_name = "SHARD")]
    replaces: Option<u8>,
    /// Make copies of all shards a separate deployment, for example for staging. The original is not contacted.
    #[arg(long)]
    new_deployment: bool,
    /// Confirm that an original which does not respond is powered off, and not merely hanging or cut off.
    #[arg(long)]
    powered_off: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Rejoin {
    pub(super) fn run(&self, connection: &Connection, output: Output) -> Result<bool, Failure> {
        let mut copies = BTreeMap::new();
        for found in Found::all(&self.urls, connection)? {
            let url = found.client.url.clone();
            let number = found.shard.or(self.replaces).ok_or_else(|| {
                Failure::Plain(format!(
                    "{url} has no map; check its data directory, or name its shard with --replaces"
                ))
            })?;
            if copies.insert(usize::from(number), found).is_some() {
                return Err(Failure::Plain(format!(
                    "{url} is a second copy of shard {number}; name only one"
                )));
            }
        }
        let newest =
            copies.values().filter_map(|found| found.map.as_ref()).max_by_key(|map| map.version).cloned();
        let (mut survey, deployment) = match (self.new_deployment, newest) {
            (true, Some(map)) => fork(map, &copies, connection)?,
            (true, None) => {
                return Err(Failure::Plain(
                    "none of the daemons has a map; use `combctl shards init`".into(),
                ));
            }
            (false, map) => {
                let needs_tls = copies.values().any(|found| found.client.url.starts_with("https:"));
                let survey = match map {
                    Some(map) => Survey::from_outdated(map, needs_tls, connection)?,
                    None => Survey::from(Found::at(&[connection.live_url()], connection)?, connection)?,
                };
                check_replacement(&survey, &copies, self.powered_off)?;
                let deployment = survey.map.deployment.clone();
                (survey, deployment)
            }
        };
        let (mut map, mut details) = (ShardMap { deployment, ..survey.map.clone() }, String::new());
        let mut unrestored = Vec::new();
        for (number, found) in copies {
            if map.shards[number].id != found.id {
                let what = if found.map.is_some() { "a restored copy" } else { "a daemon without a map" };
                details += &format!("shard {number}: {} is {what}\n", found.client.url);
                unrestored.extend(found.map.is_none().then(|| found.client.clone()));
                map.version += if number == 0 { LOST_VERSIONS } else { 0 };
            }
            (map.shards[number], survey.shards[number]) = (found.entry(), Ok(found));
        }
        map.version += u64::from(map != survey.map);
        let action = match self.new_deployment {
            true => "make these copies a separate deployment",
            false => {
                "replace these shards; what the copies lack is lost, and the old daemons must never start again"
            }
        };
        let (confirm, url) = (self.confirm.only_if(!details.is_empty()), map.shards[0].urls[0].clone());
        let plan = Plan { action: action.to_owned(), details, affected: json!(map.shards) };
        confirm.run_on(&url, output, plan, || {
            // An unrelated daemon must be rejected before the others send clients to it.
            for (number, found) in survey.shards.iter_mut().enumerate().skip(1) {
                if let Some(found) =
                    found.as_mut().ok().filter(|it| it.map.is_none() && it.id == map.shards[number].id)
                {
                    found.assign(number, &map)?;
                }
            }
            let committed = survey.commit(|old| *old = map)?;
            // An empty daemon lacks the evidence of the shard that it replaces, and nothing else tells it so.
            for client in &unrestored {
                if_supported(send_declaration(client, "combctl", "this daemon replaces a lost shard"))
                    .map_err(|error| {
                        error.note("the shard is replaced; run `combctl contracts declare-restore` on it")
                    })?;
            }
            status::changed(&committed, output)
        })
    }
}

/// The copies of all shards, and the id of their new deployment.
fn fork<'a>(
    map: ShardMap,
    copies: &BTreeMap<usize, Found>,
    connection: &'a Connection,
) -> Result<(Survey<'a>, String), Failure> {
    if !copies.keys().copied().eq(0..map.shards.len()) {
        let count = map.shards.len();
        return Err(Failure::Plain(format!(
            "the deployment has {count} shards; name a restored copy of each"
        )));
    }
    // An interrupted run has left a map that names every copy.
    let is_resumed = copies.values().zip(&map.shards).all(|(found, shard)| found.id == shard.id);
    if let Some(found) = copies.values().find(|found| !is_resumed && found.active && found.map.is_some()) {
        let url = &found.client.url;
        return Err(Failure::Plain(format!(
            "{url} is an active shard; make a copy of it with `combctl restore`"
        )));
    }
    let deployment = if is_resumed { map.deployment.clone() } else { uuid::Uuid::new_v4().to_string() };
    let shards = copies.values().map(|found| found.reopen(connection)).collect();
    Ok((Survey { connection, map, shards }, deployment))
}

/// Rejects a replacement while the original runs, or while a missing shard could have a newer map.
fn check_replacement(
    survey: &Survey<'_>,
    copies: &BTreeMap<usize, Found>,
    is_off: bool,
) -> Result<(), Failure> {
    for (number, found) in copies {
        let url = &found.client.url;
        let is_foreign = found.map.is_some() && found.map_of(&survey.map.deployment).is_none();
        let Some(shard) = survey.map.shards.get(*number).filter(|_| !is_foreign) else {
            return Err(Failure::Plain(format!("{url} is not a copy of a shard of this deployment")));
        };
        if shard.id != found.id && survey.fault(*number).is_none() {
            return Err(Failure::Plain(format!(
                "shard {number} still runs at {}; stop it for good first, or add --new-deployment if {url} is for staging",
                shard.urls.join(",")
            )));
        }
        if shard.id != found.id && !is_off && survey.shards[*number].as_ref().is_err_and(is_silent) {
            return Err(Failure::Plain(format!(
                "shard {number} does not respond, but may only hang, and would then confirm writes that the copy lacks; \
                 kill it, or power its machines off and add --powered-off"
            )));
        }
        if shard.id != found.id && found.active && found.map.is_some() {
            return Err(Failure::Plain(format!(
                "{url} is a former shard {number}, which has been replaced; stop it, and to use its data, rejoin a \
                 copy from `combctl restore`"
            )));
        }
    }
    // Shard 0 has every change. Without it, any other shard may be the only one with the last.
    let count = if copies.contains_key(&0) { survey.shards.len() } else { 1 };
    survey.require(
        &(0..count as u8).filter(|number| !copies.contains_key(&usize::from(*number))).collect::<Vec<_>>(),
    )
}
