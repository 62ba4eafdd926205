//! `combctl shards`: joins daemons or clusters into a deployment, and changes its map (`docs/adr/0102`).

mod rejoin;
mod status;
mod survey;

use clap::{Args, Subcommand};
use comb::unstable::shards::{Rule, Shard, ShardMap};
use serde_json::json;

use self::survey::{Found, Survey};
use super::{Confirm, Connection, Plan};
use crate::cluster::trial::ShardTrial;
use crate::failure::Failure;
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
    /// Add empty daemons or clusters as shards. Only later rules use them.
    #[command(after_help = "Example:\n  combctl shards add https://b1:6632,https://b2:6632,https://b3:6632")]
    Add {
        /// The URLs at which clients reach the nodes. Those of one cluster become one shard.
        #[arg(required = true, value_name = "URL", value_delimiter = ',')]
        urls: Vec<String>,
    },
    /// Pin a prefix of queue names, key namespaces and lock names to a shard, or spread it. A rule never changes.
    #[command(after_help = "\
Examples:
  combctl shards rule orders --spread
  combctl shards rule jobs. --spread 1,2,3 --auto-partitions
  combctl shards rule billing. --pin 2")]
    Rule(NewRule),
    /// Show the shards and the rules.
    #[command(
        after_help = "Exit status: 0 every shard has the newest map, 1 one does not or is unreachable."
    )]
    Status,
    /// Send the newest map to the shards that missed a change.
    Sync,
    /// Change the URLs of a shard, after it has moved to other machines.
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
    /// Give restored or salvaged shards the newest map, so that they take writes again.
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
    /// Spread the partitions over these shards [default: all]
    #[arg(long, group = "placement", value_name = "SHARDS", num_args = 0.., value_delimiter = ',')]
    spread: Option<Vec<u8>>,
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
            Command::Init { urls } if urls.is_empty() => init(&[connection.live_url()], connection)?,
            Command::Init { urls } => init(urls, connection)?,
            Command::Add { urls } => add(Survey::from(seed()?, connection)?, urls, connection)?,
            Command::Sync => Survey::from(seed()?, connection)?.commit(|_| ())?,
            Command::Urls { shard, urls } => {
                let found = Found::one(urls, connection)?;
                let (url, needs_tls) = (&found.client.url, found.client.url.starts_with("https:"));
                let survey = found
                    .map
                    .clone()
                    .map(|map| Survey::from_outdated(map, needs_tls, connection))
                    .transpose()?;
                let is_named = |survey: &Survey<'_>| {
                    survey.map.shards.get(usize::from(*shard)).is_some_and(|it| it.id == found.id)
                };
                let mut survey = survey.filter(is_named).ok_or_else(|| {
                    Failure::Plain(format!(
                        "{url} is not shard {shard}; if it was restored, run `combctl shards rejoin {url}`"
                    ))
                })?;
                let (number, entry) = (usize::from(*shard), found.entry());
                survey.shards[number].iter().try_for_each(|old| old.check_same(&found))?;
                survey.shards[number] = Ok(found);
                survey.commit(|map| map.shards[number] = entry)?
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
    match found.shard {
        None => {
            let deployment = uuid::Uuid::new_v4().to_string();
            found.assign(
                0,
                &ShardMap { deployment, version: 1, shards: vec![found.entry()], rules: Vec::new() },
            )?;
        }
        Some(0) => {}
        Some(shard) => return Err(Failure::Plain(format!("{} is already shard {shard}", found.client.url))),
    }
    Survey::from(found, connection)?.commit(|_| ())
}

fn add<'a>(mut survey: Survey<'a>, urls: &[String], connection: &Connection) -> Result<Survey<'a>, Failure> {
    for mut found in Found::all(urls, connection)? {
        if survey.map.shards.iter().any(|known| known.id == found.id) {
            continue;
        }
        survey.require(&[0])?;
        let (number, entry) = (survey.map.shards.len(), found.entry());
        // The new shard goes first, because it checks that it is empty. It owns nothing yet, and its map keeps the current
        // version, so any change supersedes it if the command ends here.
        let is_resumed = found.shard == Some(number as u8)
            && found.map.as_ref().is_some_and(|map| map.deployment == survey.map.deployment);
        if !(is_resumed && found.active) {
            let mut map = survey.map.clone();
            map.shards.push(entry.clone());
            found.assign(number, &map)?;
        }
        survey.shards.push(Ok(found));
        survey = survey.commit(|map| map.shards.push(entry))?;
    }
    let hosts = survey.map.shards.iter().flat_map(|Shard { urls, .. }| urls);
    let (local, remote): (Vec<_>, Vec<_>) =
        hosts.partition(|url| ["//127.", "//localhost", "//[::1]"].iter().any(|it| url.contains(it)));
    if let (Some(url), false) = (local.first(), remote.is_empty()) {
        warn(&format!("clients on other machines cannot reach {url}; change it with `combctl shards urls`"));
    }
    survey.commit(|_| ())
}

impl NewRule {
    fn run(&self, survey: Survey<'_>, output: Output) -> Result<bool, Failure> {
        let prefix = self.prefix.strip_suffix('*').unwrap_or(&self.prefix).to_owned();
        if prefix.contains('*') {
            return Err(Failure::Plain("a rule has a prefix and not a pattern; remove the `*`".into()));
        }
        let stored = survey.map.rules.iter().find(|rule| rule.prefix == prefix);
        let mut shards = match (self.pin, self.spread.as_deref().unwrap_or_default(), stored) {
            (Some(shard), ..) => vec![shard],
            // Shards may have been added since the command first ran.
            (None, [], Some(stored)) if stored.is_spread() => stored.shards.clone(),
            (None, [], _) => (0..survey.map.shards.len() as u8).collect(),
            (None, listed, _) => listed.to_vec(),
        };
        shards.sort_unstable();
        if self.pin.is_none() && shards.len() < 2 {
            return Err(Failure::Plain(
                "a rule never changes, so this one would stay on one shard; add shards first, or use --pin"
                    .into(),
            ));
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
        self.confirm
            .only_if(is_new)
            .run_on(&url, output, plan, || status::changed(&survey.commit(|map| *map = planned)?, output))
    }
}
