//! Commands that use a running daemon's API. Each noun has a module; the others are shared by them.

#![expect(clippy::indexing_slicing, reason = "reading a missing member of a JSON value yields null")]

mod client;
mod compact;
mod config;
mod confirm;
mod consume;
pub(crate) mod contracts;
mod demo;
pub(crate) mod deployment;
mod dlq;
mod ephemeral;
mod export;
mod find;
mod groups;
mod input;
mod kv;
mod locks;
pub(crate) mod members;
pub(crate) mod messages;
mod migrate;
mod operations;
mod policies;
pub(crate) mod print;
mod push;
mod queues;
mod schedules;
mod status;
mod streams;
mod timers;
pub(crate) mod topology;

use clap::Subcommand;

pub(crate) use self::client::connection::Connection;
pub(crate) use self::client::{Client, Route};
pub(crate) use self::confirm::{Confirm, Plan};
pub(crate) use self::export::export;
pub(crate) use self::queues::inventory::{IMPLICIT_LEASE_SECONDS, count_schedules, has_group};
use crate::failure::Failure;
use crate::output::Output;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the daemon's problems, backlog and throughput.
    ///
    /// It waits 30 seconds, or `--wait`, for the check of the queues; with `--fail-on`, an unfinished check gives
    /// status 1. With shards, it also reports `shards_differ` and `shard_map_outdated`.
    #[command(after_help = "Exit status: 0 ready, 1 not ready or a critical problem, 5 unreachable.")]
    Status(status::Status),
    /// List, show, configure and delete queues.
    #[command(subcommand, alias = "queue")]
    Queues(queues::Command),
    /// Free the space of deleted messages now, or erase them from every file.
    ///
    /// It rewrites each local segment of which 5% can be freed, and keeps up to two old files for reuse. With
    /// `--erase`, the leader rewrites each segment that has a deleted message, including the active and the
    /// offloaded ones. Each member then replaces its partition tables, cursor files, checkpoints and Raft log,
    /// which removes deleted keys, timers, traces and stream state. On a full disk, pushes can get 507 meanwhile.
    /// If producers still have much of the last segment and less than two segments can be freed, it leaves that
    /// segment to them and reports what it skipped.
    #[command(after_help = "Exit status: 0 complete, 1 a segment or a member is left, or --wait has passed.")]
    Compact(compact::Compact),
    /// Force options and set quotas by queue pattern.
    #[command(subcommand, alias = "policy")]
    Policies(policies::Command),
    /// Export, compare and apply queues, contracts, group limits, schedules and policies as one file.
    #[command(subcommand)]
    Config(config::Command),
    /// Push messages to a queue.
    ///
    /// The whole input is validated before the first message is sent.
    ///
    /// A request that is too large is split; use `import` for very large files. With `--id-field`, a file is rejected
    /// if one id has different contents in one partition. With `--delay` and an id, a repeat is skipped while the
    /// message is pending or within the deduplication window, and does not change its time.
    ///
    /// In CSV, a `sep=` line names the delimiter. Windows-1252 is read with a warning. Blank rows, repeated headers
    /// and empty columns without a name are skipped, and rows above the header with a warning. Line breaks in quoted
    /// values are kept. A row of totals, a wrong number of fields, a broken quote or a key such as 1.23E+11 is an
    /// error that names the line.
    #[command(after_help = "\
Examples:
  combctl push orders '{\"total\": 19.99}' --partition eu --transaction-id order-4711
  combctl push orders --file orders.ndjson --id-field /order/id
  combctl push orders --file orders.csv --partition-field customer --id-field order --number total
  combctl push reminders '{\"order\": 4711}' --delay 10m --id remind-4711
  echo hello | combctl push greetings --text")]
    Push(push::Push),
    /// Take the next message under a lease.
    ///
    /// Until `combctl ack` or the end of the lease, no other worker of the group receives its partition.
    ///
    /// It rejects a group with a contract. Without `--group`, it creates `__QUEUE_MODE__` only in a queue that has no
    /// group yet.
    #[command(after_help = "\
Exit status: 0 a message, 1 none is ready.

Examples:
  combctl pop orders --ack
  combctl pop orders --group billing --start all --wait 30s
  job=$(combctl pop orders --json) && ./process <<< \"$job\" && combctl ack <<< \"$job\"")]
    Pop(consume::Pop),
    /// Complete, fail or retry a message that `pop` has taken.
    #[command(after_help = "\
Exit status: 0 success, 1 there is no receipt, or an ack was rejected, as it is after the lease has ended.

Examples:
  combctl ack RECEIPT
  combctl ack --status failed --error 'card declined' <<< \"$job\"")]
    Ack(consume::Ack),
    /// Print stored messages without consuming them.
    ///
    /// Starts at the oldest retained messages and stops after 10, unless an option says otherwise.
    ///
    /// With --group, it covers at most `limits.list_rows` partitions, and warns if there are more.
    #[command(after_help = "\
Examples:
  combctl peek orders --group billing
  combctl peek orders --since 15m --all --json | jq .payload")]
    Peek {
        #[command(flatten)]
        selection: messages::Selection,
        /// Print all selected messages.
        #[arg(long, conflicts_with = "limit")]
        all: bool,
    },
    /// Print messages as they arrive, without consuming them.
    ///
    /// Follows new partitions too, and reconnects if the daemon restarts.
    ///
    /// It polls every 200 ms, or up to 2 seconds if listing the partitions is slow.
    #[command(after_help = "Example:\n  combctl tail orders --partition eu --last 5")]
    Tail(messages::Selection),
    /// Find messages by transaction id or payload, and show what each group did with them.
    #[command(after_help = "\
A search by id also finds pending timers and delayed messages, with the status `scheduled`.

Exit status: 0 found, 1 not found.

Examples:
  combctl find order-4711
  combctl find 4711 --queue orders --pointer /order/id --since 2d")]
    Find(find::Find),
    /// List, diagnose, pause, limit, seek and delete consumer groups.
    #[command(subcommand, alias = "group")]
    Groups(groups::Command),
    /// List, show, replay and purge dead letters.
    #[command(subcommand, alias = "dead-letters")]
    Dlq(dlq::Command),
    /// List, read, write and delete key-value state.
    #[command(subcommand)]
    Kv(kv::Command),
    /// List, show, schedule and cancel timers.
    #[command(subcommand, alias = "timer")]
    Timers(timers::Command),
    /// List, set, pause, run and delete recurring schedules.
    #[command(subcommand, alias = "schedule")]
    Schedules(schedules::Command),
    /// List and release locks and semaphores.
    #[command(subcommand, alias = "lock")]
    Locks(locks::Command),
    /// List, inspect, reset and delete stream queries.
    #[command(subcommand, alias = "stream")]
    Streams(streams::Command),
    /// Manage in-memory queues.
    #[command(subcommand)]
    Ephemeral(ephemeral::Command),
    /// Copy queues, messages and group positions from a running Queen MQ 1.3 broker.
    ///
    /// Reads the broker's PostgreSQL database with psql, and never writes to it. Run it again to resume after an
    /// interruption or to catch up. Keep clients away from the copied queues in Comb until the last run.
    ///
    /// Each run overwrites the options, but never turns encryption off, and leaves those that only Comb has. It
    /// copies all retained messages with their ids, and each group's position and conflation policy; groups read
    /// later partitions from their first message. What expires or is deleted in the source stays in Comb. An error
    /// stops its queue and the others continue; until a queue is complete, its `dedupWindowSeconds` is at least 3600.
    /// A dry run reads no messages, so it checks neither keys nor limits.
    ///
    /// The rows of `notCarriedOver` are `deadLetters`, `leases`, `retryCounts`, `messageMetadata` (`traceId` and
    /// `producerSub`), `traces`, `keys`, `timers`, `streamQueries`, `ephemeralQueues`, `options` (values that Comb
    /// rejects), `unknownPositions` (the group starts at the first message), `positionsAhead` (not moved back),
    /// `emptyNames` (drain them in the source), `otherTenants` (copy each to its own daemon), `deletions` and
    /// `conflation` (delete the group in Comb), and `expiredInComb` (delete the queue in Comb and run again). The
    /// file of `--dead-letters` has mode 0600.
    #[command(after_help = "\
Exit status: 0 everything copied, 1 the report lists what was not carried over, 2 or higher incomplete.

Examples:
  combctl migrate --from postgresql://queen@db.example.com/queen --dry-run
  combctl migrate --from postgresql://queen@db.example.com/queen --queue orders --state ~/migration")]
    Migrate(migrate::Migrate),
    /// Manage the evidence contracts of consumer groups.
    #[command(subcommand, alias = "contract")]
    Contracts(contracts::Command),
    /// Find, resolve and export the operations in the ledger.
    #[command(subcommand, aliases = ["operation", "ops"])]
    Operations(operations::Command),
    /// Send sample traffic for trying the web console.
    ///
    /// Creates four queues named demo.*, with a lagging group, dead letters and indeterminate operations.
    Demo(demo::Demo),
}

/// What every live command needs.
pub(crate) struct Session {
    client: Client,
    output: Output,
}

impl Session {
    fn new(connection: &Connection, output: Output) -> Result<Session, Failure> {
        Ok(Session { client: Client::routing(&connection.live_url(), connection)?, output })
    }

    /// Prints a response, or the one paragraph that describes it.
    fn report(&self, response: &serde_json::Value, text: String) -> Result<bool, Failure> {
        print::result(self.output, response, &[text])
    }
}

impl Command {
    /// Runs the command. `Ok(false)` is exit status 1.
    pub(crate) fn run(&self, connection: &Connection, output: Output) -> Result<bool, Failure> {
        let session = &match self {
            Command::Status(_) => Session::new(&connection.accepting_older(), output),
            _ => Session::new(connection, output),
        }?;
        if matches!(self, Command::Demo(_) | Command::Migrate(_))
            && matches!(session.client.discover(), Ok(Some(_)))
        {
            return Err(deployment::needs_one_shard(
                "this command cannot spread queues over a sharded deployment",
            ));
        }
        match self {
            Command::Status(command) => command.run(session),
            Command::Queues(command) => command.run(session),
            Command::Compact(command) => command.run(session),
            Command::Policies(command) => command.run(session),
            Command::Config(command) => command.run(session),
            Command::Push(command) => command.run(session),
            Command::Pop(command) => command.run(session),
            Command::Ack(command) => command.run(session),
            Command::Peek { selection, all } => messages::peek(session, selection, *all),
            Command::Tail(selection) => messages::tail(session, selection),
            Command::Find(command) => command.run(session),
            Command::Groups(command) => command.run(session),
            Command::Demo(command) => command.run(session),
            Command::Dlq(command) => command.run(session),
            Command::Kv(command) => command.run(session),
            Command::Timers(command) => command.run(session),
            Command::Schedules(command) => command.run(session),
            Command::Locks(command) => command.run(session),
            Command::Streams(command) => command.run(session),
            Command::Ephemeral(command) => command.run(session),
            Command::Migrate(command) => command.run(session),
            Command::Contracts(command) => command.run(session),
            Command::Operations(command) => command.run(session),
        }
    }
}
