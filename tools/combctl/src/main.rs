//! combctl: operates a running daemon (`live`), and looks into data directories without one.
//!
//! Method: the library's own recovery runs over a view of the directory that keeps whatever is written in memory
//! (`View`), so what a command says is what a start would find. There is no second reader of any structure here.
//!
//! Exit status: 0 yes, 1 no, 2 the question has no answer; what yes and no mean, each command says. Live
//! commands also use 3 to 5 (`Failure::exit_status`).

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use comb_storage::engine::View;

mod archive;
mod arguments;
mod backup;
mod cluster;
mod corruption;
mod directory;
mod dump;
mod evidence;
mod export;
mod failure;
mod help;
mod inspect;
mod keys;
mod live;
mod output;
mod reindex;
mod salvage;
mod sorter;
mod token;
mod transfer;
mod verify;

use arguments::spellings;
use directory::Directory;
use directory::remote;
use directory::remote::Offloaded;
use failure::Failure;
use help::manual;
use live::Connection;
use output::Output;

const FOOTER: &str = "\
Run `combctl COMMAND --help` for its options and examples.

Daemon commands connect to --url. File commands, `backup` and `restore` read --data, which only `reindex` modifies.
Except for `reindex` and `salvage`, they also work while a daemon is running, and see what was durable when they started.

Exit status: 0 success, 1 negative result or cancelled, 2 invalid input or other failure.
Commands that use --url: 3 not found, 4 access denied, 5 daemon unavailable.";

/// What `--help` adds to `-h`.
const DETAILS: &str = "\
A path may begin with `~`. Names need no URL encoding. Control and bidirectional characters are printed as
escapes. `--json` prints an array for a list and an object for anything else; `peek` and `tail` print one object
per line. Long lists are read in pages, and are not snapshots. Input files are UTF-8, or UTF-16 with a byte
order mark. A closed pipe counts as success.

--url may have a reverse proxy's path prefix. If `COMB_URL` is set, `export` reads its daemon, and other
file commands fail, unless --data or --from is given.

File commands see the commits that a cluster member has applied. `backup`, `restore` and `salvage` also read its
Raft log, which must fit in memory, and so do `export`, `replay` and `evidence` if it has stopped. Changed
partitions move to a temporary file above 48 MiB, or the number in `COMB_MEMORY_PARTITIONS`.

Requests to the archive are repeated for two minutes. A killed command leaves `.combctl-download-*` in the work
directory; `restore` resumes from it, and otherwise you delete it.";

/// Operate a Comb daemon, and inspect, back up and recover its data directory.
#[derive(Parser)]
#[command(
    version,
    after_help = FOOTER,
    after_long_help = format!("{FOOTER}\n\n{DETAILS}")
)]
struct Args {
    /// Data directory of offline commands, as given to `combd --data`.
    #[arg(long, global = true, display_order = 100, env = "COMB_DATA", default_value = "./data", value_parser = arguments::path())]
    data: PathBuf,
    /// Print JSON instead of text.
    #[arg(long, global = true, display_order = 99)]
    json: bool,
    #[command(flatten)]
    keys: keys::KeySource,
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Live(live::Command),
    /// Set up and operate a cluster of three or five nodes.
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Join daemons or clusters into a sharded deployment, and change its map.
    ///
    /// These commands work through any shard, end by printing the map, and exit with 5 if a change did not reach
    /// every shard.
    ///
    /// Other commands address all shards, unless --shard is given. Counts are totals, and a shard that hangs for 1.5
    /// seconds, or `--timeout`, counts as missing; `status`, `find`, `tail`, `pop` and `timers cancel --id` then use
    /// the others. Changes go to the rule's first shard first, and stop at one that fails, except `groups pause` and
    /// `resume`. `peek` and `dlq replay` go shard by shard. `export` of a spread queue, `migrate`, `demo` and the
    /// controls of an automatic partition need --shard. `cluster` commands, and any command to an inactive shard,
    /// address only the given URL.
    #[command(subcommand, alias = "shard")]
    Shards(live::topology::Command),
    /// Show the outcome of an operation and the evidence for it.
    ///
    /// Prints the same completion statement as `GET /api/v1/operations/{id}/statement`, followed by each
    /// supporting log record, checkpoint and archive entry with its file, byte position, sequence number and
    /// log time.
    ///
    /// The records are `operation` (a step), `cursor passed`, `lease ended`, `checkpoint` (older records that are no
    /// longer kept), `forgotten` (evicted from memory) and `archive` (the cold ledger). It exits with 2 if the
    /// records do not reproduce the ledger's state.
    #[command(after_help = "\
Exit status: 0 complete, 1 not complete, 2 unknown operation or unreadable files.

Example:
  combctl --data /var/lib/comb/data evidence 0b9f7c1e-5d0a-4f3b-9a55-6f2f5f1d8c11")]
    Evidence {
        /// Operation id.
        operation: String,
    },
    /// Summarize the files, queues and consumer groups.
    ///
    /// Shows the superblock, recovery window, file sizes, checkpoints, live data per segment, queues, consumer
    /// lag and operations by state. If recovery fails, shows the error and the file-level information.
    ///
    /// With --from, lists the snapshots of an archive and the range that can be restored.
    ///
    /// Offloaded segments are checked only by name and size, which costs one request per 1,000 objects.
    #[command(after_help = "\
Exit status: 0 success, 1 the daemon cannot start, partitions are lost, or the archive is unreachable or lacks objects,
2 missing or unreadable data directory.

Examples:
  combctl --data /var/lib/comb/data inspect
  combctl --data /var/lib/comb/data inspect --queue orders      # its partitions and cursors, too
  combctl inspect --from s3://backups/comb
  combctl --data /var/lib/comb/data inspect --json | jq '.segments[] | select(.liveRatio < 0.1)'")]
    Inspect {
        /// Show only this queue, with its partitions and cursors.
        #[arg(long, conflicts_with = "from")]
        queue: Option<String>,
        #[command(flatten)]
        archive: archive::Source,
    },
    /// Check all files for corruption and report what is lost.
    ///
    /// Verifies checksums, frame chains, frame pairs and indexes; segments are read twice. Reports the position
    /// of each corruption, the unreadable messages, and whether the daemon can start. A torn final write, which
    /// startup discards, is reported but does not count as corruption.
    ///
    /// A position is that of the frame or block, not of the changed bit, and padding is unchecked. `lostMessages`
    /// is exact for a segment that has its index or that a checkpoint covers; otherwise each unreadable commit
    /// counts as one, and `lostMessagesIsMinimum` is set. If no state can be read, it includes expired messages.
    /// For a cluster member, it also compares the Raft log with the data.
    ///
    /// With --from, reads every object of an archive and names those that are missing or corrupt. It then
    /// downloads the latest state and checks it like a data directory.
    #[command(after_help = "\
Exit status: 0 no corruption, 1 corruption or lost objects found, 2 unreadable directory or unreachable archive.

Examples:
  combctl --data /var/lib/comb/data verify
  combctl verify --from s3://backups/comb --work-dir /var/tmp")]
    Verify(archive::Source),
    /// List the encryption keys that the retained messages need.
    ///
    /// Counts messages, dead letters and parked messages by key id and queue. It needs no key. If keys are given,
    /// it also shows which one is active, and which are unused or missing. Backups and earlier restore points
    /// can need other keys.
    #[command(after_help = "\
Exit status: 0 success, 1 a needed key is not among the given ones, 2 invalid key or unreadable directory.

Example:
  combctl --data /var/lib/comb/data keys --encryption-key-file /etc/comb/keys")]
    Keys,
    /// Rebuild missing or invalid index files and stubs (stop the daemon first).
    ///
    /// It also rebuilds the headers, dictionaries and tables of compressed files, and brings back an offloaded
    /// segment whose index is lost. If no stub is left, give it `--archive-url`.
    #[command(after_help = "\
Exit status: 0 success, 1 an offloaded index cannot be rebuilt,
2 directory in use, recovery failed, corrupt segment or unreachable archive.

Example:
  combctl --data /var/lib/comb/data reindex")]
    Reindex(remote::Store),
    /// Copy the data to a new directory, online or offline.
    ///
    /// The backup contains everything that was durable when the command started, and is checked by running
    /// recovery on it. It has the same identity as the source, so never run daemons on both; use `restore` for
    /// an independent copy.
    ///
    /// In the backup of a running daemon or of a cluster member, unfinished work under a contract is marked
    /// indeterminate, because the source may still complete it. A member's backup is a single-node directory.
    ///
    /// The target may contain `lost+found`. An interrupted copy has no `SUPERBLOCK`, so the daemon rejects it. Exit
    /// status 1 means that the copy lacks what the report names, such as messages in a corrupt segment; if that
    /// segment's index is missing too, the copy fails and needs `salvage`. Compressed segments stay compressed. With
    /// `--json`, `unreadable` has the lost ranges with their `blockedGroups`, `selfContained` says whether the copy
    /// needs the archive, `archiveError` names an outage that left it unchecked and without a hold, and `inDoubt` has
    /// for each contract `messagesInDoubt` (an upper bound), `indeterminateOperations` and `confirmedBySource`.
    #[command(after_help = "\
Exit status: 0 success, 1 written without the messages that it names, 2 failure or unreachable archive.

Example:
  combctl --data /var/lib/comb/data backup /backup/comb-monday")]
    Backup {
        /// Target directory; must be empty or not exist.
        #[arg(value_parser = arguments::path())]
        target: PathBuf,
        /// Refer to the segments that tiering has moved to the archive, instead of downloading them.
        #[arg(long)]
        local_only: bool,
        #[command(flatten)]
        store: remote::Store,
    },
    /// Restore a backup, an archive or an earlier point in time to a new directory.
    ///
    /// The result is an independent log: leases have expired, and work under a contract that may have run since
    /// is indeterminate. Corruption after the restore point does not affect the result. From a cluster member, it includes
    /// the commits in the Raft log. If a restore from an archive is interrupted, repeat it to resume the download.
    ///
    /// `inspect` shows the oldest restore point; the daemon's --log-recovery-window-seconds keeps more history.
    ///
    /// `--to-time` follows the daemon's wall clock, and stops before the first later commit. Operations that a source
    /// directory confirmed in later commits keep their evidence; if the push is lost, they have no key or message
    /// until it is resent. A push before a lost contract that starts at `new` is delivered as held work if the
    /// contract is created again within a day, and otherwise skipped with a warning. If a snapshot of the archive is
    /// damaged, the previous one is used. A damaged segment that they share costs only its unreadable messages.
    ///
    /// The target, the exit status and the JSON report are as for `backup`.
    #[command(after_help = "\
Exit status: 0 success, 1 written without the messages that it names, 2 failure or unreachable archive.

Examples:
  combctl --data /var/lib/comb/data restore /var/lib/comb-before --to-seq 4710
  combctl --data /var/lib/comb/data restore /var/lib/comb-before --to-time 10m
  combctl --data /backup/comb-monday restore /var/lib/comb-new
  combctl restore /var/lib/comb/data --from s3://backups/comb")]
    Restore {
        /// Target directory; must be empty or not exist.
        #[arg(value_parser = arguments::path())]
        target: PathBuf,
        #[command(flatten)]
        moment: backup::Moment,
        /// Download the segments that tiering has moved to the archive, instead of referring to them.
        #[arg(long)]
        self_contained: bool,
        #[command(flatten)]
        archive: archive::Source,
    },
    /// Recover the readable data from a corrupt directory or archive.
    ///
    /// Writes what is left to a new directory and lists every lost byte range. A damaged commit costs its own
    /// changes, and the later ones are kept. Readable messages that belong to no known queue, or follow the last
    /// whole commit, are written to <target>.ndjson for `import`.
    ///
    /// It needs a stopped daemon. It rebuilds a lost superblock or file header, uses the newest usable checkpoint,
    /// and reads a damaged commit of up to 16 KiB from its copy in a cursor file. If a segment's index is lost
    /// too, the lost ids can be pushed again. The NDJSON file goes inside the target if its parent is not writable, and has
    /// `encryptedPayload` for encrypted messages. More than 20 affected partitions are listed in <target>.lost.txt.
    /// It needs the encryption key only to store later messages under a contract (`messagesImported`).
    ///
    /// If --data names a file quarantine/*.commits of a cluster member, it only writes the messages and timers of that file
    /// to <target>.ndjson and <target>.timers.ndjson, and the member can keep running.
    #[command(after_help = "\
Exit status: 0 nothing lost, 1 some data lost, 2 nothing recovered or unreachable archive.

Examples:
  combctl --data /var/lib/comb/data salvage /var/lib/comb-saved
  combctl salvage /var/lib/comb-saved --from s3://backups/comb")]
    Salvage {
        /// Target directory; must be empty or not exist.
        #[arg(value_parser = arguments::path())]
        target: PathBuf,
        #[command(flatten)]
        archive: archive::Source,
    },
    /// Print raw log records and messages, one per line.
    ///
    /// By default, prints the group commits in the retained cursor files, with their messages. With --file,
    /// reads only that file, even if the rest of the directory is corrupt. `inspect` shows the ids of queues,
    /// partitions and groups.
    ///
    /// The output includes payloads, or `encryptedPayload` without the key. With `--json`, a line has `seq`, `file`,
    /// `position`, `kind` and `fields`. `--file` continues after corruption and exits with 1; for a partition table,
    /// it prints all rows, including outdated ones, with seq 0.
    #[command(after_help = "\
Exit status: 0 success, 1 corrupt ranges skipped, 2 unreadable file.

Examples:
  combctl --data /var/lib/comb/data dump --seq 4711-4720
  combctl --data /var/lib/comb/data dump --partition 3 --offsets 100- --json
  combctl --data /var/lib/comb/data dump --file segments/0000000000000001.seg
  combctl --data /var/lib/comb/data dump --operation 0b9f7c1e-5d0a-4f3b-9a55-6f2f5f1d8c11")]
    Dump(dump::Selection),
    /// Print the messages and timers of a queue as NDJSON, for `import`.
    ///
    /// It reads the source that --url, --data or --from names, or else COMB_URL or COMB_DATA, or else ./data. By default,
    /// output is ordered by partition and offset. Unreadable messages are skipped and reported on standard error.
    ///
    /// A line has `queue`, `partition`, `offset`, `transactionId`, `messageId`, `createdAt`, `producerSub`, any
    /// `headers`, and `payload`, which is unchanged except for line breaks. A message that reuses a transaction id
    /// has `"repeatsId":true`, except with `--order log`; finding these takes 10 to 40 bytes of memory per message.
    /// A dead letter that was replayed to one group has `onlyForGroup`. Pending timers and delayed messages come last,
    /// with `timerKey` and `deliverAt` instead of `offset`. A selection by offset or seq has none, and --since and
    /// --before apply to the time at which they were set.
    ///
    /// The first line describes the queue in `source`. If the whole queue is selected, that includes its options, and
    /// `finishedBy` lists the groups that have finished a message. Standard error names the state that is not exported.
    ///
    /// The lines of an encrypted queue are plaintext and have `"encrypted":true`, and their file gets the mode 0600.
    /// The export stops with status 2 at a message that it cannot decrypt. With `--url` it is no snapshot, and the
    /// daemon decrypts all but the timers, whose `encryptedPayload` needs the key in `import`. In partition order,
    /// offloaded messages are first copied to TMPDIR.
    ///
    /// The first and the last line have marks of white space, so `import` rejects an export that has failed or was cut.
    /// A filter such as `jq` removes both marks, so check the exit status of `export` then. Until an export to --output
    /// has finished, FILE.unfinished exists. Resume with the same selection; that omits later messages of finished
    /// partitions, with status 1, and fails if the last partition was removed.
    #[command(after_help = "\
Exit status: 0 success, 1 unreadable messages skipped, 2 unknown queue or unreadable directory.
With --url also: 3 not found, 4 access denied, 5 daemon unavailable.

Examples:
  combctl --url http://127.0.0.1:6632 export orders > orders.ndjson
  combctl --data /var/lib/comb/data export orders > orders.ndjson
  combctl --data /var/lib/comb/data export orders --order log | gzip > orders.ndjson.gz
  combctl --data /var/lib/comb/data export orders --output orders.ndjson --resume
  combctl --data /var/lib/comb/data export orders --partition customer-42 --since 2026-01-31T08:00:00Z")]
    Export {
        #[command(flatten)]
        selection: export::Selection,
        #[command(flatten)]
        file: export::OutputFile,
        /// Order of the lines. The messages of a partition are always in offset order.
        #[arg(long, value_enum, default_value_t, ignore_case = true)]
        order: export::Order,
        #[command(flatten)]
        archive: archive::MessageSource,
    },
    /// Store exported messages and timers in a daemon or an offline data directory.
    ///
    /// It reads and checks the whole input before it writes, and keeps a pipe in TMPDIR for that. The target commits
    /// the progress with the messages, so after any interruption the same input continues exactly. With another
    /// input, a message is skipped if the target retains it, or has its transaction id in the deduplication window.
    /// Copies keep their message ids, and get new offsets and times, so age limits and retries start again.
    ///
    /// An empty target gets the options of a whole queue, except those that it has set itself. The groups that it
    /// lacks are created, unless a part of the queue goes --into another one. Under the same name they also pass the
    /// messages that they have finished, and stay paused. If that is impossible, or if dead letters, schedules,
    /// streams or evidence would stay behind, nothing is stored until you name the part with --without. A queue that
    /// is the source itself, or was restored from it, only gets the messages and timers that it lacks.
    ///
    /// A line needs `queue`, `transactionId` and `payload`, and may have only the fields that `export` writes.
    /// Messages that share a transaction id are all stored if they differ in `messageId` or `offset`. If the target
    /// has another payload under an id or another timer under a key, or has only the id left, the line is named and
    /// the exit status is 1. Requests are sent one at a time, split if they are too large, and retried for at least
    /// 30 seconds. If a message exceeds a size limit of the target, nothing is stored.
    #[command(after_help = "\
Exit status: 0 success, 1 messages skipped because their transaction id is in use, 2 rejected or incomplete.

Examples:
  combctl import orders.ndjson --to http://127.0.0.1:6632
  combctl import orders.ndjson --to-data /var/lib/comb-new
  zcat orders.ndjson.gz | combctl import - --into orders-again --rate 1000")]
    Import {
        /// NDJSON file, or - for standard input.
        #[arg(value_parser = arguments::path())]
        file: PathBuf,
        /// Skip this many lines at the start of the file.
        #[arg(long, default_value_t = 0, value_name = "LINES")]
        skip: u64,
        #[command(flatten)]
        target: transfer::Target,
    },
    /// Export from a data directory or an archive, and import in the same step.
    ///
    /// See `export` for the selection, and `import` for what the target gets. It reads the selection twice instead of
    /// keeping a temporary copy, and also carries the options and groups of a queue without messages.
    ///
    /// A repeated replay stores exactly the messages that no earlier one has stored, even if the source has received
    /// more, or the target has removed the copies. In an unfinished one, an age such as `--since 1h` keeps its first
    /// meaning. A repeated move stops if the source has finished or cancelled work meanwhile.
    #[command(after_help = "\
Exit status: 0 success, 1 messages that standard error names are missing, 2 rejected or incomplete.

Examples:
  combctl --data /var/lib/comb/data replay orders --to http://new-host:6632
  combctl --data /backup/comb replay orders --offsets 100-199 --to http://127.0.0.1:6632 --into orders-again
  combctl --data /backup/comb replay orders --since 2026-01-31T08:00:00Z --to-data /var/lib/comb-new
  combctl --data /backup/comb replay orders --seq 4711-4720 --rate 100
  combctl replay orders --from s3://backups/comb --as-of 2h --into orders-again")]
    Replay {
        #[command(flatten)]
        selection: export::Selection,
        #[command(flatten)]
        target: transfer::Target,
        #[command(flatten)]
        archive: archive::MessageSource,
    },
    /// Create a token for a daemon that requires authentication.
    #[command(after_help = token::HELP)]
    Token(token::Arguments),
    /// Print a shell completion script.
    #[command(after_help = "Example:\n  source <(combctl completions bash)")]
    Completions {
        /// The shell to generate it for.
        shell: clap_complete::Shell,
    },
    /// Generate man pages.
    Man {
        /// Directory for one page per command. Without it, prints the main page.
        #[arg(value_parser = arguments::path())]
        directory: Option<PathBuf>,
    },
}

fn main() -> ExitCode {
    let matches = help::by_topic(spellings::accept(Args::command())).get_matches();
    let mut args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let (Command::Export { selection, .. } | Command::Replay { selection, .. }, Some((_, options))) =
        (&mut args.command, matches.subcommand())
    {
        selection.typed_times =
            ["since", "before"].map(|name| Some(options.get_raw(name)?.next()?.to_string_lossy().into()));
    }
    let has_data = matches.value_source("data") == Some(ValueSource::CommandLine);
    let has_data_variable = matches.value_source("data") == Some(ValueSource::EnvVariable);
    let exports_live = !has_data && (args.connection.url.is_some() || Connection::is_in_environment());
    match check_target(&args, (has_data, has_data_variable), exports_live)
        .and_then(|()| run(&args, has_data, exports_live))
    {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        // Whoever reads the output has seen enough.
        Err(Failure::Io(error)) if error.kind() == ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(failure) => {
            output::warn(&failure.to_string());
            ExitCode::from(failure.exit_status())
        }
    }
}

/// Rejects a `--data` or `--url` that the command would ignore, because it would then act on other data.
fn check_target(
    args: &Args,
    (has_data, has_data_variable): (bool, bool),
    exports_live: bool,
) -> Result<(), Failure> {
    let has_url = args.connection.url.is_some();
    let has_archive = match &args.command {
        Command::Inspect { archive, .. }
        | Command::Restore { archive, .. }
        | Command::Salvage { archive, .. }
        | Command::Verify(archive) => archive.from.is_some(),
        Command::Export { archive, .. } | Command::Replay { archive, .. } => archive.source.from.is_some(),
        _ => false,
    };
    let connects = match &args.command {
        Command::Live(_) | Command::Cluster(cluster::Command::Live(_)) => true,
        Command::Import { target, .. } | Command::Replay { target, .. } => target.is_daemon(),
        Command::Export { .. } => exports_live && !has_archive,
        _ => false,
    };
    let error = match &args.command {
        _ if has_archive && has_data => Some("use only one of --data and --from"),
        _ if args.connection.only_shard.is_some() && !connects => {
            Some("this command does not address one shard of a running deployment; remove --shard")
        }
        Command::Cluster(cluster::Command::Certificates(_) | cluster::Command::Trial(_))
        | Command::Shards(live::topology::Command::Trial(_)) => (has_data || has_url)
            .then_some("this command takes its directory as an argument; remove --data and --url"),
        Command::Live(_) | Command::Cluster(cluster::Command::Live(_)) | Command::Shards(_) => (has_data
            && !has_url)
            .then_some("this command connects to a running daemon; use --url instead of --data"),
        // The directory that happens to be here may have nothing to do with the daemon that would get its messages.
        Command::Replay { .. } if !has_data && !has_data_variable && !has_archive => {
            Some("name the source with --data or --from")
        }
        Command::Import { target, .. } | Command::Replay { target, .. } => {
            (has_url && target.is_explicit()).then_some("use only one of --url, --to and --to-data")
        }
        Command::Export { .. } if has_url => {
            (has_data || has_archive).then_some("use only one of --url, --data and --from")
        }
        Command::Export { .. } => (connects && has_data_variable)
            .then_some("both COMB_URL and COMB_DATA are set; name the source with --url or --data"),
        _ if has_data || has_archive => None,
        _ if has_url => {
            Some("this command does not connect to a daemon; remove --url, or select a directory with --data")
        }
        Command::Cluster(_) | Command::Token(_) | Command::Completions { .. } | Command::Man { .. } => None,
        _ => (Connection::is_in_environment() && !has_data_variable).then_some(
            "this command reads files, not the daemon in COMB_URL; name its directory with --data",
        ),
    };
    error.map_or(Ok(()), |error| Err(Failure::Plain(error.into())))
}

fn run(args: &Args, has_data: bool, exports_live: bool) -> Result<bool, Failure> {
    let output = Output { is_json: args.json };
    View::read_offloaded_with(|stub| remote::segments()?.attach(stub));
    if let Command::Backup { store, .. } | Command::Reindex(store) = &args.command {
        store.select(None);
    }
    match &args.command {
        Command::Live(command) => command.run(&args.connection, output),
        Command::Shards(command) => command.run(&args.connection, output),
        Command::Cluster(command) => command.run(&args.data, has_data, &args.connection, output),
        Command::Completions { shell } => manual::completions(Args::command(), *shell),
        Command::Man { directory } => manual::man(Args::command(), directory.as_deref()),
        Command::Evidence { operation } => Directory::look(
            || Directory::open_confirmed(&args.data),
            |directory| evidence::run(directory, operation, &output),
        ),
        Command::Dump(selection) => dump::run(&args.data, selection, &args.keys.load()?, &output),
        Command::Export { selection, file, order, archive } => {
            let is_live = exports_live && archive.source.from.is_none();
            order.check(selection, file, is_live)?;
            selection.check_times()?;
            let (printer, selection) = file.open(selection)?;
            let is_whole = if is_live {
                live::export(&args.connection, &selection, printer)?
            } else {
                let keys = args.keys.load()?;
                archive.read(&args.data, &selection, |directory| {
                    export::run(directory, &selection, *order, &keys, printer)
                })?
            };
            Ok(file.finish().map(|()| is_whole)?)
        }
        Command::Import { file, skip, target } => {
            transfer::import((file, *skip), target, (&args.connection, &args.keys), &output)
        }
        Command::Replay { selection, target, archive } => {
            selection.check_times()?;
            archive.read(&args.data, selection, |directory| {
                transfer::replay(directory, selection, target, (&args.connection, &args.keys), &output)
            })
        }
        Command::Token(arguments) => token::run(arguments, &output),
        Command::Reindex(_) => reindex::reindex(&args.data, &output),
        Command::Backup { target, local_only, .. } => {
            backup::backup(&args.data, target, Offloaded::download_if(!local_only), &output)
        }
        Command::Restore { target, moment, self_contained, archive } => match archive.open()? {
            Some(remote) => remote.restore(target, moment, Offloaded::download_if(*self_contained), &output),
            None => {
                backup::restore(&args.data, target, moment, Offloaded::download_if(*self_contained), &output)
            }
        },
        Command::Salvage { target, archive } => match archive.open()? {
            Some(remote) => remote.salvage(target, &args.keys, &output),
            None => salvage::run((&args.data, &salvage::Download::default()), target, &args.keys, &output),
        },
        Command::Keys => keys::run(&Directory::open(&args.data)?, &args.keys.load()?, &output),
        Command::Verify(archive) => match archive.open()? {
            Some(remote) => remote.verify(&output),
            None => verify::run(&args.data, &output),
        },
        Command::Inspect { queue, archive } => match archive.open()? {
            Some(remote) => remote.inspect(&output),
            None => inspect::run(&args.data, queue.as_deref(), &output),
        },
    }
}
