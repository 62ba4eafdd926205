//! `combctl contracts`

pub(crate) mod lost_interval;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::client::found;
use super::confirm::{Confirm, Plan};
use super::input::edits::{self, Edits};
use super::input::name;
use super::operations::Operator;
use super::print::{self, Column, count, number, plain, rows, short};
use super::{Client, Route, Session};
use crate::failure::{Failure, failure};

const LIST: &[Column] = &[
    ("QUEUE", "/queue", plain),
    ("GROUP", "/group", plain),
    (">VERSION", "/version", plain),
    (">OPEN OPERATIONS", "/openOperations", plain),
    ("IN DOUBT SINCE", "/lostIntervalSince", plain),
    ("EFFECT", "/contract/requiredEffect", short),
];

const GAPS: &[Column] = &[("GAP", "/name", plain), ("DETAIL", "/detail", plain)];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List contracts.
    #[command(alias = "ls")]
    List {
        /// Only the contracts of this queue.
        #[arg(short, long, value_parser = name)]
        queue: Option<String>,
        /// Only the contracts of this consumer group.
        #[arg(short, long, value_parser = name)]
        group: Option<String>,
    },
    /// Show a contract and the gaps in its guarantee.
    Show(Key),
    /// Create a contract or its next version.
    ///
    /// --file replaces the whole contract, and KEY=VALUE changes one field. Changing an existing contract
    /// needs confirmation.
    #[command(
        alias = "put",
        after_help = "\
Examples:
  combctl contracts set orders billing --file contract.json
  combctl contracts set orders billing attemptMaxSeconds=30s indeterminate.order=park"
    )]
    Set {
        #[command(flatten)]
        key: Key,
        #[command(flatten)]
        edits: Edits,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// End a contract, so that the group's acks no longer need evidence.
    #[command(alias = "rm")]
    Delete {
        #[command(flatten)]
        key: Key,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Allow the work that a restore has held to run.
    ///
    /// First terminate the operations that your application cancelled in the lost interval. If an effect has no lookup,
    /// also reconcile every one that the provider recorded in that interval.
    ///
    /// It is rejected if the contract's key or scope has changed since the restore. A newly contracted group is held
    /// and cannot be released while an older group of its queue has no worker, which is the sign of a lost rename.
    /// After the release, an attempt is an ordinary unknown outcome, and a pending failure step is due again.
    Release {
        #[command(flatten)]
        key: Key,
        /// Why the remaining work is safe to run.
        #[arg(long, value_parser = name)]
        reason: String,
        #[command(flatten)]
        operator: Operator,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Declare that the data has gone back in time without `combctl restore`.
    ///
    /// Use it after a rollback of the machine or volume, or after an import into an empty daemon, before the workers start.
    /// All open and waiting work under contracts is held, and workers look up each new effect before they run it.
    ///
    /// The daemon does this by itself if it starts on a copy that has taken the place of its source, or whose source
    /// was running, had crashed or has run again; if it starts empty on the archive of another log; or if its archive
    /// or a worker has seen commits that it lacks, unless they are of another log and the worker's token is scoped. A
    /// start with contracts waits up to five seconds for the archive. A cluster member counts as a copy only if it
    /// leads before it has followed another leader for five seconds, or if that leader has no majority without
    /// copies.
    DeclareRestore {
        /// What happened.
        #[arg(long, value_parser = name)]
        reason: String,
        #[command(flatten)]
        operator: Operator,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// End the period after a restore in which workers look up each effect before they run it.
    ///
    /// The period lasts seven days plus the lost interval, at most 90 days, without downtime, and costs one lookup
    /// per attempt. Whenever held work continues, or work from before the restore is delivered after its end, at
    /// least six more days follow. If a lookup finds nothing, the worker goes on once `timeout` and `grace` have
    /// passed since the restore.
    EndLookups {
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// Queue name.
    #[arg(value_parser = name)]
    queue: String,
    /// Consumer group.
    #[arg(value_parser = name)]
    group: String,
}

impl std::fmt::Display for Key {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "group {:?} in queue {:?}", self.group, self.queue)
    }
}

impl Key {
    fn route(&self) -> Route {
        Route::api(&["contracts", &self.queue, &self.group])
    }

    fn get(&self, client: &Client) -> Result<Value, Failure> {
        found(client.get(&self.route()))?
            .ok_or_else(|| Failure::NotFound(format!("{self} has no contract; see `combctl contracts list`")))
    }
}

fn heading(contract: &Value) -> String {
    print::table(LIST, std::slice::from_ref(contract))
}

fn gaps(contract: &Value) -> String {
    print::table(GAPS, rows(&contract["gaps"]))
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Session { client, output } = session;
        match self {
            Command::List { queue, group } => print::list(
                *output,
                "contracts",
                LIST,
                &matching(client, queue.as_deref(), group.as_deref())?,
            ),
            Command::Show(key) => {
                let current = key.get(client)?;
                print::result(
                    *output,
                    &current,
                    &[
                        heading(&current),
                        lost_interval::held_work(&current),
                        print::fields(&current["contract"]),
                        gaps(&current),
                    ],
                )
            }
            Command::Set { key, edits, confirm } => set(session, key, edits, *confirm),
            Command::Delete { key, confirm } => {
                let affected = key.get(client)?;
                require_settled(number(&affected["openOperations"]))?;
                let action = format!("end the contract of {key}, so that its acks no longer need evidence");
                let seen = affected["contract"].clone();
                confirm.run(session, Plan { action, details: heading(&affected), affected }, || {
                    confirm.recheck(&seen, || Ok(key.get(client)?["contract"].take()))?;
                    session.report(&client.delete(&key.route())?, format!("Ended the contract of {key}."))
                })
            }
            Command::Release { key, reason, operator, confirm } => {
                let body = json!({"by": operator.name(client)?, "reason": reason});
                lost_interval::release(session, (&key.queue, &key.group), || key.get(client), body, *confirm)
            }
            Command::DeclareRestore { reason, operator, confirm } => {
                lost_interval::declare(session, &operator.name(client)?, reason, *confirm)
            }
            Command::EndLookups { confirm } => lost_interval::end(session, *confirm),
        }
    }
}

fn set(session: &Session, key: &Key, edits: &Edits, confirm: Confirm) -> Result<bool, Failure> {
    let file = edits.file("contract")?;
    let current = found(key.get(&session.client))?.unwrap_or_default();
    let (old, is_new) = (&current["contract"], current.is_null());
    let contract = edits.apply(file.or_else(|| old.as_object().cloned()).unwrap_or_default(), &Value::Null);
    let new = normalised(&session.client, &key.queue, &key.group, &contract)?;
    if is_new {
        edits.check_name("queue", &key.queue, &new)?;
        edits.check_name("group", &key.group, &new)?;
    }
    let changes = edits::differences(old, &new);
    let plan = Plan {
        action: format!("{} the contract of {key}", if is_new { "create" } else { "change" }),
        details: edits::table(&changes),
        affected: json!({"queue": key.queue, "group": key.group, "changes": changes}),
    };
    let confirm = confirm.only_if(!is_new && !changes.is_empty());
    confirm.run(session, plan, || {
        confirm.recheck(old, || Ok(key.get(&session.client)?["contract"].take()))?;
        let response = session.client.put(&key.route(), contract)?;
        let text = format!("The contract of {key} is at version {}.", response["version"]);
        print::result(session.output, &response, &[text, gaps(&response)])
    })
}

/// Validates a contract, and returns it as the daemon would show it.
pub(super) fn normalised(
    client: &Client,
    queue: &str,
    group: &str,
    contract: &Value,
) -> Result<Value, Failure> {
    let mut preview: Value = client.query(&Route::api(&["contracts", queue, group, "preview"]), contract)?;
    Ok(preview["contract"].take())
}

pub(crate) fn matching(
    client: &Client,
    queue: Option<&str>,
    group: Option<&str>,
) -> Result<Vec<Value>, Failure> {
    let response: Value =
        client.get(&Route::api(&["contracts"]).optional("queue", &queue).optional("group", &group))?;
    Ok(rows(&response["contracts"]).to_vec())
}

fn require_settled(open: u64) -> Result<(), Failure> {
    match open {
        0 => Ok(()),
        _ => Err(failure!(
            "{} must be resolved first; see `combctl operations list`",
            count(open, "open operation")
        )),
    }
}

/// The end of a plan's sentence, for deleting a queue or group that has these contracts.
pub(super) fn effect_of_deletion(contracts: &[Value], force: bool) -> Result<String, Failure> {
    let open = contracts.iter().map(|contract| number(&contract["openOperations"])).sum();
    if !force {
        require_settled(open).map_err(|failure| failure.note("--force terminates open operations"))?;
    }
    Ok(match contracts.len() as u64 {
        0 => String::new(),
        ended => {
            format!(", end {} and terminate {}", count(ended, "contract"), count(open, "open operation"))
        }
    })
}
