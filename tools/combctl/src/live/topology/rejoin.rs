//! `combctl shards rejoin`: puts restored copies in the places of their shards.

use std::collections::BTreeMap;

use clap::Args;
use comb_storage::shards::ShardMap;
use serde_json::json;

use super::survey::{Found, Purpose, Survey};
use super::{admission, status};
use crate::failure::{Code, Failure, bail, failure};
use crate::live::contracts::lost_interval::send_declaration;
use crate::live::{Confirm, Connection, Plan};
use crate::output::{Output, warn};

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
            let number = found.reported.shard.or(self.replaces).ok_or_else(|| {
                failure!("{url} has no map; check its data directory, or name its shard with --replaces")
            })?;
            if copies.insert(usize::from(number), found).is_some() {
                bail!("{url} is a second copy of shard {number}; name only one");
            }
        }
        let newest = copies
            .values()
            .filter_map(|found| found.reported.map.as_ref())
            .max_by_key(|map| map.version)
            .cloned();
        let (mut survey, deployment) = match (self.new_deployment, newest) {
            (true, Some(map)) => fork(map, &copies, connection)?,
            (true, None) => {
                bail!("none of the daemons has a map; use `combctl shards init`");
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
        let established =
            Vec::from_iter(survey.established().into_iter().filter(|it| !copies.contains_key(&it.0.into())));
        let (mut joining, mut undecided) = (Vec::new(), Vec::new());
        for (&number, found) in &copies {
            let url = &found.client.url;
            if map.shards[number].id != found.reported.id || found.is("joining") {
                let what =
                    if found.reported.map.is_some() { "a restored copy" } else { "a daemon without a map" };
                details += &format!("shard {number}: {url} is {what}\n");
                established
                    .iter()
                    .take(1)
                    .try_for_each(|(_, first)| admission::check_settings(found, first))?;
                // After an interruption, it is unknown whether the daemon was empty.
                joining.push((number, found.reported.map.is_none() || found.is("joining")));
            } else if found.awaits_confirmation() {
                details += &format!("shard {number}: {url} is not confirmed by another shard\n");
                undecided.push(number);
            }
            map.shards[number] = found.entry();
        }
        let uninformed = map.numbers().len().saturating_sub(copies.len() + established.len());
        if !self.new_deployment && !joining.is_empty() && (uninformed > 0 || copies.len() > 1) {
            warn(
                "an original learns of its replacement only from a shard that has the new map. If it starts together with a shard \
                 that is also replaced or is down now, it can repeat work; disable its service or move its data directory away",
            );
        }
        let donors = Vec::from_iter(established.into_iter().map(|(number, _)| number));
        let first_version = survey.map.version;
        map.version = match joining.first() {
            Some((0, _)) => first_version + LOST_VERSIONS + 1,
            first => first_version + u64::from(first.is_some() || map != survey.map),
        };
        copies.into_iter().for_each(|(number, found)| survey.shards[number] = Ok(found));
        let action = match (self.new_deployment, joining.is_empty()) {
            (true, _) => "make these copies a separate deployment",
            (false, false) => {
                "replace these shards; what the copies lack is lost, and the old daemons become inactive"
            }
            (false, true) => {
                "declare these shards current; if one has been replaced or is an old copy, its work is repeated or lost"
            }
        };
        let (confirm, url) = (self.confirm.only_if(!details.is_empty()), map.shards[0].urls[0].clone());
        let plan = Plan { action: action.to_owned(), details, affected: json!(map.shards) };
        confirm.run_on(&url, output, plan, || {
            if self.new_deployment {
                return status::changed(&survey.commit(|old| *old = map)?, output);
            }
            for &number in &undecided {
                if let Ok(found) = &mut survey.shards[number] {
                    found.assign(
                        number,
                        &found.reported.map.clone().unwrap_or_else(|| map.clone()),
                        Purpose::Decide,
                    )?;
                }
            }
            if !undecided.is_empty() && map == survey.map {
                return status::changed(&survey, output);
            }
            status::changed(&admit(survey, map, &joining, &donors)?, output)
        })
    }
}

/// Commits a map with new daemons. Each of `joining` is a shard's number, and whether its daemon was empty.
fn admit<'a>(
    mut survey: Survey<'a>,
    map: ShardMap,
    joining: &[(usize, bool)],
    donors: &[u8],
) -> Result<Survey<'a>, Failure> {
    // Like that of an addition, this map keeps the current version until the daemons are ready.
    let provisional = ShardMap { version: survey.map.version, ..map.clone() };
    for &(number, was_empty) in joining {
        let Ok(found) = &mut survey.shards[number] else { continue };
        found.assign(number, &provisional, Purpose::Join)?;
        let client = survey.client(&provisional)?;
        // An empty daemon lacks the evidence of the shard that it replaces, and nothing else tells it so.
        if was_empty {
            send_declaration(&client.shard(number as u8), "combctl", "this daemon replaces a lost shard")?;
        }
        admission::configure(&client, &provisional, number as u8, donors)?;
    }
    let committed = survey.commit(|old| *old = map)?;
    joining.iter().try_for_each(|(number, _)| admission::check_contact(&committed, *number))?;
    Ok(committed)
}

/// The copies of all shards, and the id of their new deployment.
fn fork<'a>(
    map: ShardMap,
    copies: &BTreeMap<usize, Found>,
    connection: &'a Connection,
) -> Result<(Survey<'a>, String), Failure> {
    if !copies.keys().copied().eq(map.numbers().into_iter().map(usize::from)) {
        let count = map.numbers().len();
        bail!("the deployment has {count} shards; name a restored copy of each");
    }
    // An interrupted run has left a map that names every copy.
    let is_resumed =
        copies.iter().all(|(number, found)| found.reported.id == map.shards[*number].id && !found.is("copy"));
    let is_active =
        |found: &&Found| (found.reported.active || found.is("copy")) && found.reported.map.is_some();
    if let Some(found) = copies.values().filter(|_| !is_resumed).find(is_active) {
        let url = &found.client.url;
        bail!("{url} is an active shard; make a copy of it with `combctl restore`");
    }
    let deployment = if is_resumed { map.deployment.clone() } else { uuid::Uuid::new_v4().to_string() };
    let reopen =
        |number| copies.get(&number).map_or(Err(failure!("it has been removed")), |it| it.reopen(connection));
    let shards = (0..map.shards.len()).map(reopen).collect();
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
        let is_foreign = found.reported.map.is_some() && found.map_of(&survey.map.deployment).is_none();
        let Some(shard) = survey.map.shards.get(*number).filter(|shard| !is_foreign && !shard.is_removed())
        else {
            bail!("{url} is not a copy of a shard of this deployment");
        };
        let is_former = found.is("replaced")
            || (shard.id != found.reported.id && found.reported.active && found.reported.map.is_some());
        if is_former {
            bail!(
                "{url} is a former shard {number}, which has been replaced; stop it, and to use its data, rejoin a \
                 copy from `combctl restore`"
            );
        }
        if found.is("superseded") {
            return Err(Failure::unavailable(format!(
                "{url} has just found that it is not current; repeat the command"
            )));
        }
        survey.shards[*number].iter().try_for_each(|known| known.check_same(found))?;
        if shard.id != found.reported.id && survey.fault(*number).is_none() {
            bail!(
                "shard {number} still runs at {}; stop it for good first, or add --new-deployment if {url} is for staging",
                shard.urls.join(",")
            );
        }
        if shard.id != found.reported.id
            && !is_off
            && survey.shards[*number].as_ref().is_err_and(|it| it.code() == Code::NoResponse)
        {
            bail!(
                "shard {number} does not respond, but may only hang, and would then confirm writes that the copy lacks; \
                 kill it, or power its machines off and add --powered-off"
            );
        }
    }
    // The decision for an unconfirmed shard is needed exactly when the others are missing.
    if copies
        .iter()
        .all(|(number, found)| found.awaits_confirmation() && survey.map.shards[*number] == found.entry())
    {
        return Ok(());
    }
    // Shard 0 has every change. Without it, any other shard may be the only one with the last.
    let mut needed = if copies.contains_key(&0) { survey.map.numbers() } else { vec![0] };
    needed.retain(|number| !copies.contains_key(&usize::from(*number)));
    survey.require(&needed)
}
