//! `combctl dlq`

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::confirm::{Confirm, PREVIEW_ROWS, Plan, preview};
use super::input::{name, time};
use super::print::record::Record;
use super::print::{self, Column, Listing, PAGE_ROWS, Paging, count, number, plain, short, text};
use super::{Client, Route, Session, deployment, groups, queues};
use crate::export::with_raw;
use crate::failure::{Failure, bail};
use crate::output::progress::Progress;
use crate::output::warn;

const LIST: &[Column] = &[
    ("ID", "/id", plain),
    ("FAILED", "/failedAt", plain),
    ("QUEUE", "/queue", plain),
    ("GROUP", "/consumerGroup", plain),
    ("TRANSACTION ID", "", pushed_id),
    ("ERROR", "/errorMessage", short),
];

/// The transaction id that the message had before any replay.
fn pushed_id(letter: &Value) -> String {
    plain(letter.get("originalTransactionId").unwrap_or(&letter["transactionId"]))
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List dead letters, newest first.
    #[command(alias = "ls")]
    List {
        /// Only the dead letters of this queue.
        #[arg(value_parser = name)]
        queue: Option<String>,
        #[command(flatten)]
        filter: Filter,
        #[command(flatten)]
        paging: Paging,
    },
    /// Show a dead letter with its error and payload.
    Show {
        /// Dead letter id, or the transaction id of its message.
        #[arg(value_parser = name)]
        id: String,
        /// Search only this queue, which is faster.
        #[arg(short, long, value_parser = name)]
        queue: Option<String>,
    },
    /// Move dead letters back to a queue, oldest first.
    ///
    /// Dead letters that are newer than the preview are left. --id also takes a transaction id.
    #[command(
        after_help = "Example:\n  combctl dlq replay orders --error timeout --since 2h --group billing"
    )]
    Replay(Replay),
    /// Delete dead letters.
    ///
    /// Dead letters that are newer than the preview are left.
    #[command(after_help = "Example:\n  combctl dlq purge orders --before 30d --dry-run")]
    Purge {
        /// Queue name.
        #[arg(value_parser = name)]
        queue: String,
        #[command(flatten)]
        filter: Filter,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Filter {
    /// Only failures in this consumer group.
    #[arg(short, long, value_parser = name)]
    group: Option<String>,
    /// Only this partition.
    #[arg(short, long, value_parser = name)]
    partition: Option<String>,
    /// Only this transaction id.
    #[arg(long, value_name = "ID", value_parser = name)]
    transaction_id: Option<String>,
    /// Only errors that contain this text (case-sensitive).
    #[arg(long, value_name = "TEXT", value_parser = name)]
    error: Option<String>,
    /// Only failures at or after a time, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    since: Option<Timestamp>,
    /// Only failures before a time, or an age such as 30d.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    before: Option<Timestamp>,
}

#[derive(Debug, Args)]
pub(crate) struct Replay {
    /// Queue name.
    #[arg(value_parser = name)]
    queue: String,
    /// Replay only the dead letter with this id.
    #[arg(long, conflicts_with_all = ["Filter", "limit"], value_parser = name)]
    id: Option<String>,
    #[command(flatten)]
    filter: Filter,
    /// Replay at most N dead letters.
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroU64>,
    /// Deliver to every group of the queue, or only to the group that failed [default: group, unless --into names
    /// another queue]
    #[arg(long, value_parser = ["queue", "group"])]
    scope: Option<String>,
    /// Destination queue, instead of the original one.
    #[arg(long, value_name = "QUEUE", value_parser = name)]
    into: Option<String>,
    /// Destination partition, instead of the original one.
    #[arg(long, value_name = "PARTITION", value_parser = name)]
    into_partition: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

/// A dead letter. The payload stays text, because parsing could round its numbers.
#[derive(Deserialize)]
struct Letter {
    data: Box<RawValue>,
    #[serde(flatten)]
    fields: BTreeMap<String, Value>,
}

impl Letter {
    fn fields(&self) -> Value {
        json!(self.fields)
    }

    fn failed_at(&self) -> Option<Timestamp> {
        self.fields.get("failedAt")?.as_str()?.parse().ok()
    }

    fn json(&self) -> String {
        with_raw(&self.fields(), "data", self.data.get())
    }
}

#[derive(Deserialize)]
struct Page {
    messages: Vec<Letter>,
    total: u64,
}

/// The dead letters of one daemon or shard that matched a filter when the first page was read.
struct Search<'a> {
    client: Client,
    queue: Option<&'a str>,
    filter: Filter,
}

impl<'a> Search<'a> {
    /// A search for each shard that can have such dead letters.
    fn all(client: &Client, queue: Option<&'a str>, filter: &Filter) -> Result<Vec<Search<'a>>, Failure> {
        if let Some(queue) = queue {
            queues::require(client, queue)?;
        }
        let shards = client.shards(queue, filter.partition.as_deref())?;
        Ok(shards.into_iter().map(|client| Search { client, queue, filter: filter.clone() }).collect())
    }

    /// The same, with failed replays in place of a transaction id that nothing matches.
    fn with_replays(
        client: &Client,
        queue: Option<&'a str>,
        filter: &Filter,
    ) -> Result<Vec<Search<'a>>, Failure> {
        Search::all(client, queue, filter)?.into_iter().map(Search::or_replay).collect()
    }

    /// If nothing matches the transaction id, selects the failed replay of that message instead. The daemon indexes
    /// only a replay's own id, so this reads the dead letters that match the other filters.
    fn or_replay(mut self) -> Result<Search<'a>, Failure> {
        let Some(id) = self.filter.transaction_id.clone() else { return Ok(self) };
        let page: Page = self.client.get(&self.route(&["dlq"]).with("limit", 1))?;
        if page.total > 0 {
            return Ok(self);
        }
        let filter = Filter { transaction_id: None, ..self.filter.clone() };
        let mut replays = BTreeSet::new();
        scan(&mut [Search { filter, client: self.client.clone(), ..self }], PAGE_ROWS, |letter| {
            let fields = letter.fields();
            if fields["originalTransactionId"] == id {
                replays.insert(text(&fields["transactionId"]).to_owned());
            }
            Ok(replays.len() < PREVIEW_ROWS)
        })?;
        if replays.len() > 1 {
            bail!(
                "several replays of {id:?} have failed; use one of their transaction ids, such as {replays:?}"
            );
        }
        self.filter.transaction_id = replays.pop_first().or(Some(id));
        Ok(self)
    }

    fn route(&self, path: &[&str]) -> Route {
        Route::api(path)
            .optional("queue", &self.queue)
            .optional("consumerGroup", &self.filter.group)
            .optional("partition", &self.filter.partition)
            .optional("transactionId", &self.filter.transaction_id)
            .optional("error", &self.filter.error)
            .optional("from", &self.filter.since)
            .optional("to", &self.filter.before)
    }

    fn page(&mut self, offset: u64, limit: usize) -> Result<Page, Failure> {
        let mut page: Page =
            self.client.get(&self.route(&["dlq"]).with("offset", offset).with("limit", limit))?;
        if let Some(shard) = self.client.number() {
            page.messages
                .iter_mut()
                .for_each(|letter| _ = letter.fields.insert("shard".into(), shard.into()));
        }
        if offset == 0 {
            // Later failures must not shift pages, be purged unseen or be replayed in a loop. The cutoff comes from
            // the daemon, whose clock may differ; `failedAt` is truncated to milliseconds.
            let newest = page.messages.first().and_then(Letter::failed_at);
            let cutoff = newest
                .and_then(|time| time.checked_add(Duration::from_millis(1)).ok())
                .unwrap_or(Timestamp::UNIX_EPOCH);
            self.filter.before = Some(self.filter.before.map_or(cutoff, |before| before.min(cutoff)));
        }
        Ok(page)
    }
}

/// Visits dead letters, newest first, until `proceed` returns false, and returns the one at which it did.
fn scan(
    searches: &mut [Search<'_>],
    rows: usize,
    mut proceed: impl FnMut(&Letter) -> Result<bool, Failure>,
) -> Result<Option<Letter>, Failure> {
    // For each search: the letters that are not visited yet, and the offset of its next page.
    let mut pages: Vec<_> = searches.iter().map(|_| (VecDeque::new(), Some(0))).collect();
    loop {
        for (search, (letters, next)) in searches.iter_mut().zip(&mut pages) {
            if let Some(offset) = next.filter(|_| letters.is_empty()) {
                let page = search.page(offset, rows)?;
                *next = Some(offset + page.messages.len() as u64)
                    .filter(|next| (offset + 1..page.total).contains(next));
                letters.extend(page.messages);
            }
        }
        let newest = pages
            .iter_mut()
            .map(|(letters, _)| letters)
            .max_by_key(|letters| letters.front().map(Letter::failed_at));
        let Some(letter) = newest.and_then(VecDeque::pop_front) else { return Ok(None) };
        if !proceed(&letter)? {
            return Ok(Some(letter));
        }
    }
}

/// The first page of each search, as one page.
fn first_pages(searches: &mut [Search<'_>], limit: usize) -> Result<Page, Failure> {
    let mut all = Page { messages: Vec::new(), total: 0 };
    for search in searches {
        let page = search.page(0, limit)?;
        all.total += page.total;
        all.messages.extend(page.messages);
    }
    all.messages.sort_by_key(|letter| std::cmp::Reverse(letter.failed_at()));
    all.messages.truncate(limit);
    Ok(all)
}

/// Call it if a filter has matched nothing, because it is then often misspelled.
fn warn_of_unmatched(client: &Client, queue: &str) -> Result<(), Failure> {
    if let total @ 1.. = first_pages(&mut Search::all(client, Some(queue), &Filter::default())?, 1)?.total {
        warn(&format!(
            "the filter matches none of the {} of queue {queue:?}; compare it with `combctl dlq list`",
            count(total, "dead letter")
        ));
    }
    Ok(())
}

/// Finds one dead letter by its transaction id or its own id.
fn find(client: &Client, queue: Option<&str>, id: &str) -> Result<Letter, Failure> {
    let by_transaction = Filter { transaction_id: Some(id.to_owned()), ..Filter::default() };
    let mut page = first_pages(&mut Search::all(client, queue, &by_transaction)?, 1)?;
    if page.total == 0 {
        if let Ok(id) = uuid::Uuid::try_parse(id.trim()).map(|id| id.to_string())
            && let Some(letter) =
                scan(&mut Search::all(client, queue, &Filter::default())?, PAGE_ROWS, |letter| {
                    Ok(letter.fields()["id"] != id)
                })?
        {
            return Ok(letter);
        }
        page = first_pages(&mut Search::with_replays(client, queue, &by_transaction)?, 1)?;
    }
    if page.total > 1 {
        bail!(
            "{} dead letters have the transaction id {id:?}; choose an id from `combctl dlq list --transaction-id`",
            page.total
        );
    }
    page.messages.pop().ok_or_else(|| {
        Failure::NotFound(format!("there is no dead letter {id:?}; it may have been replayed or purged"))
    })
}

fn plan(action: String, sample: &[Letter], total: u64) -> Plan {
    let sample: Vec<_> = sample.iter().map(Letter::fields).collect();
    Plan {
        action,
        details: preview(LIST, &sample, total as usize),
        affected: json!({"deadLetters": total, "sample": sample}),
    }
}

impl Command {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let Session { client, output } = session;
        match self {
            Command::List { queue, filter, paging } => {
                let mut listing = Listing::new(*output, "dead letters", LIST, paging.limit());
                let mut searches = Search::with_replays(client, queue.as_deref(), filter)?;
                scan(&mut searches, paging.page(), |letter| listing.add(letter.fields(), letter.json()))?;
                listing.finish()
            }
            Command::Show { id, queue } => {
                let letter = find(client, queue.as_deref(), id)?;
                let (json, fields) = (letter.json(), letter.fields());
                let parts = [print::fields(&fields), print::one_line(letter.data.get())];
                Record { json, fields }.print(*output, &print::sections(&parts))
            }
            Command::Replay(replay) => replay.run(session),
            Command::Purge { queue, filter, confirm } => {
                let mut searches = Search::with_replays(client, Some(queue), filter)?;
                let Page { messages, total } = first_pages(&mut searches, PREVIEW_ROWS)?;
                if total == 0 {
                    warn_of_unmatched(client, queue)?;
                }
                let action = format!("delete {} of queue {queue:?}", count(total, "dead letter"));
                confirm.run(session, plan(action, &messages, total), || {
                    let mut responses = Vec::new();
                    for search in &searches {
                        let response = search.client.delete(&search.route(&["dlq"]));
                        let reached: Vec<u8> = responses.iter().map(|(shard, _)| *shard).collect();
                        let response = response.map_err(|failure| match reached.as_slice() {
                            [] => failure,
                            _ => failure.note(format!(
                                "the purge reached {}; repeat the command for the rest",
                                deployment::named(&reached)
                            )),
                        })?;
                        responses.push((search.client.number().unwrap_or_default(), response));
                    }
                    let response = deployment::merge(&responses);
                    let deleted = count(number(&response["deleted"]), "dead letter");
                    session.report(&response, format!("Deleted {deleted}."))
                })
            }
        }
    }
}

impl Replay {
    fn is_into_source(&self) -> bool {
        self.into.as_ref().is_none_or(|into| *into == self.queue)
    }

    /// No group of another queue has seen the message, and the group that failed may not even read that queue.
    fn scope(&self) -> &str {
        let default = if self.is_into_source() { "group" } else { "queue" };
        self.scope.as_deref().unwrap_or(default)
    }

    fn run(&self, session: &Session) -> Result<bool, Failure> {
        let client = &session.client;
        let groups = groups::matching(client, Some(self.into.as_ref().unwrap_or(&self.queue)), None)
            .unwrap_or_default();
        let receives = |it: &&Value| {
            self.scope() == "queue" || self.filter.group.as_ref().is_none_or(|name| it["name"] == **name)
        };
        if let Some(group) = groups.iter().filter(receives).find(|it| it["conflation"] == true) {
            warn(&format!(
                "the group {} conflates, so it would take a replayed message for the newest of its partition",
                group["name"]
            ));
        }
        if let Some((map, into)) = self.into.as_ref().and_then(|into| Some((client.discover().ok()??, into)))
            && map.shards_of(into) != map.shards_of(&self.queue)
        {
            bail!(
                "a dead letter cannot move to another shard; choose a queue with the same shards as {:?}, or push \
                     the payloads of `combctl dlq list --json`",
                self.queue
            );
        }
        let body = json!({"queue": self.into, "partition": self.into_partition, "scope": self.scope});
        if let Some(id) = &self.id {
            let letter = find(client, Some(&self.queue), id)?;
            let route = Route::api(&["dlq", text(&letter.fields()["id"]), "replay"]);
            let owner = client.of(&letter.fields());
            return self.confirm.run(session, self.plan(&[letter], 1), || {
                self.create_destination(client)?;
                let response = owner.post(&route, body)?;
                response["warning"].as_str().into_iter().for_each(warn);
                let is_moved = response["result"] == "moved";
                report(session, is_moved.into(), (!is_moved).into(), 0)
            });
        }
        let (mut parts, mut sample, mut total) = (Vec::new(), Vec::new(), 0);
        for mut search in Search::with_replays(client, Some(&self.queue), &self.filter)? {
            let matched = search.page(0, 1)?.total;
            let share = self.limit.map_or(matched, |limit| matched.min(limit.get() - total));
            sample.extend(search.page(matched - share, PREVIEW_ROWS)?.messages);
            total += share;
            parts.push((search, share));
        }
        sample.truncate(PREVIEW_ROWS);
        if total == 0 {
            warn_of_unmatched(client, &self.queue)?;
        }
        self.confirm.run(session, self.plan(&sample, total), || {
            self.create_destination(client)?;
            let progress = Progress::new("replaying");
            let (mut replayed, mut duplicates, mut lost) = (0, 0, 0);
            for (search, share) in &mut parts {
                let end = replayed + duplicates + lost + *share;
                while let limit @ 1.. = end.saturating_sub(replayed + duplicates + lost) {
                    let stopped = |failure: Failure, replayed| {
                        failure
                            .note(format!("replayed {replayed} of {total}; repeat the command for the rest"))
                    };
                    let route = search.route(&["dlq", "replay"]).with("limit", limit);
                    let response =
                        search.client.post(&route, &body).map_err(|failure| stopped(failure, replayed))?;
                    response["warning"].as_str().filter(|_| replayed == 0).into_iter().for_each(warn);
                    replayed += number(&response["replayed"]);
                    duplicates += number(&response["duplicates"]);
                    lost += number(&response["lost"]);
                    progress.set(replayed, total);
                    if let Some(error) = response["error"].as_str() {
                        return Err(stopped(Failure::unavailable(search.client.label(error)), replayed));
                    }
                    let Ok(next) = text(&response["nextFrom"]).parse() else { break };
                    search.filter.since = Some(next);
                }
            }
            drop(progress);
            report(session, replayed, duplicates, lost)
        })
    }

    fn create_destination(&self, client: &Client) -> Result<(), Failure> {
        self.into.iter().try_for_each(|queue| deployment::spread::configure(client, queue, true))
    }

    fn plan(&self, sample: &[Letter], total: u64) -> Plan {
        let receivers = match self.scope() {
            "group" => "only the group that failed",
            _ => "every consumer group, including those that completed the original (see --scope)",
        };
        let queue = self.into.as_ref().unwrap_or(&self.queue);
        plan(
            format!("replay {} into queue {queue:?} for {receivers}", count(total, "dead letter")),
            sample,
            total,
        )
    }
}

fn report(session: &Session, replayed: u64, duplicates: u64, lost: u64) -> Result<bool, Failure> {
    if duplicates > 0 {
        warn(&format!(
            "kept {} whose replay id already exists in the destination",
            count(duplicates, "dead letter")
        ));
    }
    let (mut counts, mut text) =
        (json!({"replayed": replayed, "duplicates": duplicates}), count(replayed, "dead letter"));
    if lost > 0 {
        counts["lost"] = lost.into();
        text += &format!(", and kept {lost} whose message was lost");
    }
    session.report(&counts, format!("Replayed {text}."))?;
    Ok(duplicates + lost == 0)
}
