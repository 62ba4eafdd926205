//! `combctl shards`: joins daemons or clusters into a deployment, and changes its map (`docs/adr/0102`).

mod admission;
mod rejoin;
mod status;
mod survey;

use clap::{Args, Subcommand};
use comb_storage::shards::{Rule, Shard, ShardMap, check_new_prefix, parse_numbers};
use serde_json::json;

use self::survey::{Found, Purpose, Survey};
use super::{Confirm, Connection, Plan};
use crate::cluster::trial::ShardTrial;
use crate::failure::{Failure, bail, failure};
use crate::live::client::connection::base_urls;
use crate::output::{Output, warn};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make a running daemon or cluster shard 0 of a new deployment, with its data.
    #[command(after_help = "Example:\n  combctl shards init https://a1:6632,https://a2:6632,https://a3:6632")]
    Init {
        /// The URLs at which clients reach its nodes [default: --url]
        #[arg(value_name = "URL", value_delimiter = ',')]
        urls: Vec<String>,
    },
    /// Add empty daemons or clusters as shards, with the policies of the others. Only later rules use them.
    ///
    /// It rejects a daemon whose authentication, TLS or encryption is weaker than the deployment's. The shard first
    /// gets the policies of the others, and the options, groups, contracts, limits and pauses of its spread queues.
    #[command(after_help = "Example:\n  combctl shards add https://b1:6632,https://b2:6632,https://b3:6632")]
    Add {
        /// The URLs at which clients reach the nodes. Those of one cluster become one shard.
        #[arg(required = true, value_name = "URL", value_delimiter = ',')]
        urls: Vec<String>,
    },
    /// Remove a shard that no rule names. It need not be running.
    ///
    /// A later `add` takes its number.
    Remove {
        /// The number of the shard.
        shard: u8,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Pin a prefix of queue names, key namespaces and lock names to a shard, or spread it. A rule never changes.
    ///
    /// It is rejected while shard 0 holds anything under the prefix, including timers and the evidence of a deleted
    /// queue. `--auto-partitions` gives the queues 16 automatic partitions on each shard by default.
    #[command(after_help = "\
Examples:
  combctl shards rule orders --spread
  combctl shards rule jobs. --spread 1,2,3 --auto-partitions
  combctl shards rule billing. --pin 2")]
    Rule(NewRule),
    /// Show the shards and the rules.
    ///
    /// It exits with 1 if a URL is unreachable or leads to another daemon, or if a shard is inactive, unconfirmed or
    /// lacks the newest map.
    #[command(
        after_help = "Exit status: 0 every shard has the newest map, 1 one does not or is unreachable."
    )]
    Status,
    /// Send the newest map to the shards that missed a change.
    ///
    /// It also sends the certificates of `--ca-cert`, which the shards trust besides the system's.
    Sync,
    /// Change the URLs of a shard, after it has moved to other machines.
    ///
    /// It fails while the old daemon still responds, or if the directory is an outdated copy.
    #[command(
        after_help = "Example:\n  combctl shards urls 1 https://c1:6632,https://c2:6632,https://c3:6632"
    )]
    Urls {
        /// The number of the shard.
        shard: u8,
        /// All of its URLs.
        #[arg(required = true, value_name = "URL", value_delimiter = ',')]
        urls: Vec<String>,
    },
    /// Let restored, salvaged or outdated shards take writes again, or declare an unconfirmed shard current.
    ///
    /// It rejects a daemon whose authentication, TLS or encryption is weaker than the deployment's. The shard first
    /// gets the policies of the others, and the options, groups, contracts, limits and pauses of its spread queues.
    /// It names and keeps the policies, pauses and limits that only the copy has.
    #[command(after_help = "\
Examples:
  combctl shards rejoin https://b1:6632
  combctl shards rejoin --new-deployment https://staging-0:6632 https://staging-1:6632")]
    Rejoin(rejoin::Rejoin),
    /// Run a deployment of single nodes on this machine until Ctrl-C.
    ///
    /// The shards listen on 127.0.0.1. Run the command again to continue with the same data. A shard that you
    /// stop or kill is started again after ten seconds.
    #[command(after_help = "Example:\n  combctl shards trial comb-shards")]
    Trial(ShardTrial),
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("placement").required(true))]
pub(crate) struct NewRule {
    /// The start of the names. A final `*` is ignored.
    prefix: String,
    /// Keep the names on this shard, with every feature.
    #[arg(long, group = "placement", value_name = "SHARD")]
    pin: Option<u8>,
    /// Spread the partitions over these shards, such as 1,2 or 0-3 [default: all]
    #[arg(long, group = "placement", value_name = "SHARDS", num_args = 0..)]
    spread: Option<Vec<String>>,
    /// Spread messages that name no partition too, by their transaction ids. They then have no order.
    #[arg(long, conflicts_with = "pin")]
    auto_partitions: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Command {
    pub(crate) fn run(&self, connection: &Connection, output: Output) -> Result<bool, Failure> {
        let seed = || Found::at(&[connection.live_url()], connection);
        let survey = match self {
            Command::Trial(trial) => return trial.run(output),
            Command::Rejoin(command) => return command.run(connection, output),
            Command::Status => return status::run(seed()?, connection, output),
            Command::Rule(command) => return command.run(Survey::from(seed()?, connection)?, output),
            Command::Init { urls } if urls.is_empty() => {
                init(&base_urls(&connection.live_url())?, connection)?
            }
            Command::Init { urls } => init(urls, connection)?,
            Command::Add { urls } => add(Survey::from(seed()?, connection)?, urls, connection)?,
            Command::Sync => Survey::from(seed()?, connection)?.commit(|_| ())?,
            Command::Remove { shard, confirm } => {
                return remove(Survey::from(seed()?, connection)?, *shard, *confirm, output);
            }
            Command::Urls { shard, urls } => {
                let survey = relocate(*shard, Found::one(urls, connection)?, connection)?;
                crate::output::warn(
                    "if you have copied the shard's directory, delete the old one or disable its service; old shards that start \
                     together confirm each other and repeat their work",
                );
                survey
            }
        };
        status::changed(&survey, output)
    }
}

/// Joins the daemons of a trial, which may be joined already.
pub(crate) fn join(urls: &[String], connection: &Connection) -> Result<(), Failure> {
    let (first, others) = urls.split_at(1);
    add(init(first, connection)?, others, connection).map(drop)
}

fn init<'a>(urls: &[String], connection: &'a Connection) -> Result<Survey<'a>, Failure> {
    let mut found = Found::one(urls, connection)?;
    match found.reported.shard {
        None => {
            let deployment = uuid::Uuid::new_v4().to_string();
            found
                .reported
                .cause
                .iter()
                .for_each(|cause| warn(&format!("this begins a new deployment, although {cause}")));
            let map = ShardMap { deployment, version: 1, shards: vec![found.entry()], rules: Vec::new() };
            found.assign(0, &map, Purpose::Use)?;
        }
        Some(0) => {}
        Some(shard) => bail!("{} is already shard {shard}", found.client.url),
    }
    Survey::from(found, connection)?.commit(|_| ())
}

fn add<'a>(mut survey: Survey<'a>, urls: &[String], connection: &Connection) -> Result<Survey<'a>, Failure> {
    for mut found in Found::all(urls, connection)? {
        if let Some(number) = survey.map.shards.iter().position(|known| known.id == found.reported.id) {
            check_not_cloned(&survey, number, &found)?;
            continue;
        }
        survey.require(&[0])?;
        survey.shards[0].iter().try_for_each(|first| admission::check_settings(&found, first))?;
        let mut map = survey.map.clone();
        let number = map.shards.iter().position(Shard::is_removed).unwrap_or(map.shards.len());
        map.shards.splice(number..map.shards.len().min(number + 1), [found.entry()]);
        // The new shard goes first, because it checks that it is empty. It owns nothing yet, and its map keeps the current
        // version, so any change supersedes it if the command ends here.
        let is_resumed =
            found.reported.shard == Some(number as u8) && found.map_of(&map.deployment).is_some();
        if !(is_resumed && found.reported.active) {
            found.assign(number, &map, Purpose::Join)?;
        }
        let donors = Vec::from_iter(survey.established().into_iter().map(|(number, _)| number));
        survey.shards.splice(number..survey.shards.len().min(number + 1), [Ok(found)]);
        admission::configure(&survey.client(&map)?, &map, number as u8, &donors)?;
        survey = survey.commit(|old| *old = map)?;
        admission::check_contact(&survey, number)?;
    }
    let hosts = survey.map.shards.iter().filter(|shard| !shard.is_removed()).flat_map(|shard| &shard.urls);
    let (local, remote): (Vec<_>, Vec<_>) =
        hosts.partition(|url| ["//127.", "//localhost", "//[::1]"].iter().any(|it| url.contains(it)));
    if let (Some(url), false) = (local.first(), remote.is_empty()) {
        warn(&format!("clients on other machines cannot reach {url}; change it with `combctl shards urls`"));
    }
    survey.commit(|_| ())
}

/// Fails unless a daemon with the id of a shard is that shard. Machines that are cloned after their first start share it.
fn check_not_cloned(survey: &Survey<'_>, number: usize, found: &Found) -> Result<(), Failure> {
    let (url, urls) = (&found.client.url, &survey.map.shards[number].urls);
    if found.reported.map.is_none()
        || survey.shards[number].as_ref().is_ok_and(|known| known.check_same(found).is_err())
    {
        bail!(
            "{url} runs on a copy of the data directory of shard {number}, as a cloned machine does; to add it, stop it, \
             delete its data directory and start it again"
        );
    }
    if !urls.contains(url) {
        warn(&format!(
            "{url} is already shard {number} at {}; change that with `combctl shards urls`",
            urls.join(",")
        ));
    }
    Ok(())
}

fn remove(survey: Survey<'_>, shard: u8, confirm: Confirm, output: Output) -> Result<bool, Failure> {
    let Some(entry) = survey.map.shards.get(usize::from(shard)).cloned() else {
        bail!("there is no shard {shard}; see `combctl shards status`");
    };
    if let Some(rule) = survey.map.rules.iter().find(|rule| rule.shards.contains(&shard)) {
        bail!(
            "the rule for {:?} names shard {shard}, and rules never change; to give it other machines, use `combctl shards \
             urls` or `rejoin`",
            rule.prefix
        );
    }
    let mut planned = survey.map.clone();
    planned.remove(shard);
    planned.validate().map_err(Failure::Plain)?;
    let action = format!(
        "remove shard {shard} at {}, with any keys that start with comb-shard-{shard}:",
        entry.urls.join(",")
    );
    let (plan, url) =
        (Plan { action, details: String::new(), affected: json!(entry) }, planned.shards[0].urls[0].clone());
    confirm
        .only_if(!entry.is_removed())
        .run_on(&url, output, plan, || status::changed(&survey.commit(|map| *map = planned)?, output))
}

/// Gives a shard the URLs of `found`.
fn relocate(shard: u8, found: Found, connection: &Connection) -> Result<Survey<'_>, Failure> {
    let (url, number) = (found.client.url.clone(), usize::from(shard));
    let is_rejected =
        |found: &Found| found.reported.shard == Some(shard) && !found.reported.active && !found.is("copy");
    let rejection = |found: &Found| Some(failure!("{url}: {}", found.reported.cause.as_ref()?));
    if let Some(failure) = rejection(&found).filter(|_| is_rejected(&found)) {
        return Err(failure);
    }
    let survey = found
        .reported
        .map
        .clone()
        .map(|map| Survey::from_outdated(map, url.starts_with("https:"), connection))
        .transpose()?;
    let is_named =
        |survey: &Survey<'_>| survey.map.shards.get(number).is_some_and(|it| it.id == found.reported.id);
    let mut survey = survey.filter(is_named).ok_or_else(|| {
        failure!("{url} is not shard {shard}; if it was restored, run `combctl shards rejoin {url}`")
    })?;
    survey.shards[number].iter().try_for_each(|old| old.check_same(&found))?;
    let entry = found.entry();
    survey.shards[number] = Ok(found);
    let mut survey = survey.commit(|map| map.shards[number] = entry)?;
    let Some(found) = survey.shards[number].as_ref().ok().filter(|found| found.awaits_confirmation()) else {
        return Ok(survey);
    };
    let mut found = admission::await_confirmation(found, connection)?;
    // Where shards have never reached each other, this command is the only evidence of a move.
    if found.is("copy") && !found.reported.checked {
        found.assign(number, &survey.map, Purpose::Decide)?;
    }
    if let Some(cause) = found.unconfirmed_because().filter(|_| found.awaits_confirmation()) {
        return Err(Failure::unavailable(format!(
            "the map has the new URLs, but {cause}; if you are sure that its data is current, run `combctl shards rejoin {url}`"
        )));
    }
    if let Some(failure) = rejection(&found) {
        return Err(failure.note("the map has the new URLs"));
    }
    survey.shards[number] = Ok(found);
    Ok(survey)
}

/// Rejects the wildcards of NATS, AMQP and MQTT, and the anchor of a regular expression. Other characters of patterns and
/// lists also occur in real names, so they only cause a warning.
fn check_notation(prefix: &str) -> Result<(), Failure> {
    const REMEDY: &str = "give only the text that the names start with, and add one rule for each prefix";
    if prefix.starts_with('^') || [".>", ".#", "/#", "/+"].iter().any(|end| prefix.ends_with(*end)) {
        bail!("{prefix:?} is a pattern, but a rule has a prefix; {REMEDY}");
    }
    if let Some(character) = prefix.chars().find(|character| "|;%#>+?$[(\\".contains(*character)) {
        warn(&format!(
            "{character:?} is not a wildcard or a separator here, so the rule matches only names that contain it; if \
             you did not mean that, {REMEDY}"
        ));
    }
    Ok(())
}

impl NewRule {
    fn run(&self, survey: Survey<'_>, output: Output) -> Result<bool, Failure> {
        let prefix = self.prefix.strip_suffix('*').unwrap_or(&self.prefix).to_owned();
        if prefix.contains('*') {
            bail!("a rule has a prefix and not a pattern; remove the `*`");
        }
        let stored = survey.map.rules.iter().find(|rule| rule.prefix == prefix);
        if stored.is_none() {
            check_new_prefix(&prefix).map_err(Failure::Plain)?;
            check_notation(&prefix)?;
        }
        let listed = match self.spread.as_deref().unwrap_or_default() {
            [] => Vec::new(),
            words => parse_numbers(&words.join(" ")).map_err(|error| failure!("--spread: {error}"))?,
        };
        let mut shards = match (self.pin, listed.as_slice(), stored) {
            (Some(shard), ..) => vec![shard],
            // Shards may have been added since the command first ran.
            (None, [], Some(stored)) if stored.is_spread() => stored.shards.clone(),
            (None, [], _) => survey.map.numbers(),
            (None, listed, _) => listed.to_vec(),
        };
        shards.sort_unstable();
        if self.pin.is_none() && shards.len() < 2 {
            bail!(
                "a rule never changes, so this one would stay on one shard; add shards first, or use --pin"
            );
        }
        let rule = Rule { prefix, shards, auto_partitions: self.auto_partitions };
        let is_new = stored != Some(&rule);
        let mut planned = survey.map.clone();
        planned.rules.extend(is_new.then(|| rule.clone()));
        planned.validate().map_err(Failure::Plain)?;
        // Names would have no owner until the missing shard has the rule.
        survey.require(&[&[0], rule.shards.as_slice()].concat())?;
        let action = format!(
            "place all names that start with {:?} {} for good",
            rule.prefix,
            status::placement(&rule)
        );
        let (plan, url) = (
            Plan { action, details: String::new(), affected: json!(rule) },
            survey.map.shards[0].urls[0].clone(),
        );
        self.confirm.only_if(is_new).run_on(&url, output, plan, || {
            admission::complete_policies(&survey, &rule)?;
            let committed = survey.commit(|map| *map = planned)?;
            admission::divide_policies(&committed, &rule)?;
            status::changed(&committed, output)
        })
    }
}
