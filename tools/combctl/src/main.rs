//! combctl: looks into data directories of Comb without a daemon.
//!
//! Method: the library's own recovery runs over a view of the directory that keeps whatever is written in memory
//! (`view`), so what a command says is what a start would find. There is no second reader of any structure here.
//!
//! Exit status: 0 yes, 1 no, 2 the question has no answer; what yes and no mean, each command says.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

mod arguments;
mod copy;
mod directory;
mod dump;
mod evidence;
mod export;
mod failure;
mod groups;
mod history;
mod index;
mod inside;
mod inspect;
mod losses;
mod lost_work;
mod messages;
mod ndjson;
mod output;
mod progress;
mod push;
mod range;
mod records;
mod repeats;
mod salvage;
mod scan;
mod spool;
mod table;
mod timeline;
mod verify;
mod view;

use directory::Directory;
use failure::Failure;
use output::Output;

/// Looks into data directories of Comb without a daemon.
///
/// Nothing in the directory is changed, except by `reindex`. A daemon may be running on it: it is not disturbed, and what is
/// shown is what was durable when the command began.
#[derive(Debug, Parser)]
#[command(version)]
struct Args {
    /// The data directory, as `combd --data` had it.
    #[arg(long, global = true, env = "COMB_DATA", default_value = "./data", value_parser = arguments::path())]
    data: PathBuf,
    /// Print JSON for programs instead of text.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Prove from the files what became of an operation under a contract.
    ///
    /// Prints the completion statement, as `GET /api/v1/operations/{id}/statement` words it, and everything in the files that it
    /// rests on: each record that changed the operation, with file, byte, seq and log time, the checkpoint that holds
    /// what older records said, and the archive's message of an operation that was settled a while ago.
    #[command(after_help = "\
Exit status: 0 the operation is complete, 1 it is not, 2 it is not known or the files cannot be read.

Example:
  combctl --data /var/lib/comb evidence 0b9f7c1e-5d0a-4f3b-9a55-6f2f5f1d8c11")]
    Evidence {
        /// The operation's id.
        operation: String,
    },
    /// Show what is in the directory.
    ///
    /// Superblock, files with their sizes, checkpoints, segments with the part of their messages that is still needed, queues, groups with
    /// what they have yet to read, and operations by state. Where a start would be refused, that is said, and only
    /// what does not need the state is shown.
    #[command(after_help = "\
Exit status: 0 all is shown, 1 a start would be refused, 2 this is no data directory or it cannot be read.

Examples:
  combctl --data /var/lib/comb inspect
  combctl --data /var/lib/comb inspect --queue orders      # its partitions and cursors, too
  combctl --data /var/lib/comb inspect --json | jq '.segments[] | select(.liveRatio < 0.1)'")]
    Inspect {
        /// Show this queue alone, with its partitions and the cursors in them.
        #[arg(long)]
        queue: Option<String>,
    },
    /// Check every checksum, chain, pair of frames and index, and say what damage costs.
    ///
    /// Reads all files once, those of messages twice. Names the first byte of each damaged place, the messages that cannot be read any more, and
    /// whether a start would be refused. A torn tail that a start cuts is no damage, and is said to be that.
    #[command(after_help = "\
Exit status: 0 nothing is damaged, 1 something is, 2 this is no data directory or it cannot be read.

Example:
  combctl --data /var/lib/comb verify")]
    Verify,
    /// Build index files anew that are missing or are not those of their segments. Refuses a directory that a daemon runs on.
    #[command(after_help = "\
Exit status: 0 all are right now, 2 a daemon runs on the directory, a start would be refused, or a segment is damaged.

Example:
  combctl --data /var/lib/comb reindex")]
    Reindex,
    /// Copy the log into a new directory, while a daemon runs on it or not.
    ///
    /// The copy holds what was durable when the command began, and is read once at the end as a start would read it. It is the same log: run a
    /// daemon on it in place of the first one, never beside it. `restore` makes another log of it. In the backup of a running daemon,
    /// unfinished work under a contract is indeterminate, because that daemon may still do it.
    #[command(after_help = "\
Exit status: 0 the copy is whole, 2 there is none.

Example:
  combctl --data /var/lib/comb backup /backup/comb-monday")]
    Backup {
        /// The new directory; it must be empty if it is there.
        #[arg(value_parser = arguments::path())]
        target: PathBuf,
    },
    /// Make a new directory with the log as it was behind an earlier group commit.
    ///
    /// It is another log from then on: leases have run out, and work under a contract that may have run since is indeterminate. `inspect` shows how far back
    /// the files reach; the daemon's --log-recovery-window-seconds extends that. Damage that came later does not matter, so this is also the way out where a start is refused.
    #[command(after_help = "\
Exit status: 0 the new directory is whole, 2 there is none.

Examples:
  combctl --data /var/lib/comb restore /var/lib/comb-before --to-seq 4710
  combctl --data /var/lib/comb restore /var/lib/comb-before --to-time 10m
  combctl --data /backup/comb-monday restore /var/lib/comb-new")]
    Restore {
        /// The new directory; it must be empty if it is there.
        #[arg(value_parser = arguments::path())]
        target: PathBuf,
        #[command(flatten)]
        moment: copy::Moment,
    },
    /// Save what is left of a directory on which no daemon starts.
    ///
    /// Restores the newest moment that has no damage in front of it into a new directory. Messages that can be read behind it go into a file beside
    /// that, <target>.ndjson, for `import`: what was acknowledged of them is not known any more. Names every stretch of a file that is lost.
    #[command(after_help = "\
Exit status: 0 nothing is lost, 1 something is, and was named, 2 nothing could be saved.

Example:
  combctl --data /var/lib/comb salvage /var/lib/comb-saved
  combd --data /var/lib/comb-saved &
  combctl import /var/lib/comb-saved.ndjson")]
    Salvage {
        /// The new directory; it must be empty if it is there.
        #[arg(value_parser = arguments::path())]
        target: PathBuf,
    },
    /// Print records and messages as they stand in the files, one a line.
    ///
    /// Without --file: the group commits that the cursor files still hold, each with its messages. With --file: the frames of that file
    /// alone, whatever the rest of the directory looks like. Numbers of queues, partitions and groups are those of `inspect`.
    #[command(after_help = "\
Exit status: 0 all is printed, 1 the file has damage, which is named, and the rest is printed, 2 it cannot be read.

Examples:
  combctl --data /var/lib/comb dump --seq 4711-4720
  combctl --data /var/lib/comb dump --partition 3 --offsets 100- --json
  combctl --data /var/lib/comb dump --file segments/0000000000000001.seg
  combctl --data /var/lib/comb dump --operation 0b9f7c1e-5d0a-4f3b-9a55-6f2f5f1d8c11")]
    Dump(dump::Selection),
    /// Print messages of a queue as JSON, one a line, for `import`.
    ///
    /// Partition by partition, in the order of offsets. Messages that cannot be read are named on standard error, and those behind them follow.
    #[command(after_help = "\
Exit status: 0 all are printed, 1 some cannot be read, 2 there is no such queue, or the directory cannot be read.

Examples:
  combctl --data /var/lib/comb export orders > orders.ndjson
  combctl --data /var/lib/comb export orders --partition customer-42 --since 2026-01-31T08:00:00Z")]
    Export(export::Selection),
    /// Push lines that `export` printed to a running daemon, or into a data directory that none runs on.
    ///
    /// A message whose transaction id the partition knows already is not stored again, so an import that was interrupted can be repeated, as
    /// long as the queue remembers ids (dedupWindowSeconds). --skip leaves out lines that are known to be stored.
    #[command(after_help = "\
Exit status: 0 all are stored, 2 not all; standard error says how many are.

Examples:
  combctl import orders.ndjson --to http://127.0.0.1:6632
  combctl import orders.ndjson --to-data /var/lib/comb-new
  zcat orders.ndjson.gz | combctl import - --into orders-again --rate 1000")]
    Import {
        /// The file; - is standard input.
        #[arg(value_parser = arguments::path())]
        file: PathBuf,
        /// Leave out so many lines at the beginning.
        #[arg(long, default_value_t = 0, value_name = "LINES")]
        skip: u64,
        #[command(flatten)]
        target: push::Target,
    },
    /// Push messages of a data directory to a running daemon, or into another data directory: `export` and `import` in one.
    ///
    /// A replay that was interrupted can be repeated like an import. One that stops says behind which message --after goes on, which also
    /// works when the queue has forgotten the ids.
    #[command(after_help = "\
Exit status: 0 all are stored, 1 some cannot be read and the rest is stored, 2 not all are stored.

Examples:
  combctl --data /backup/comb replay orders --offsets 100-199 --to http://127.0.0.1:6632 --into orders-again
  combctl --data /backup/comb replay orders --since 2026-01-31T08:00:00Z --to-data /var/lib/comb-new
  combctl --data /backup/comb replay orders --seq 4711-4720 --rate 100
  combctl --data /backup/comb replay orders --after customer-42:117")]
    Replay {
        #[command(flatten)]
        selection: export::Selection,
        #[command(flatten)]
        target: push::Target,
    },
}

/// Neither yes nor no.
const EXIT_FAILURE: u8 = 2;

fn main() -> ExitCode {
    let args = Args::parse();
    match run(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        // Whoever reads the output has seen enough.
        Err(Failure::Io(error)) if error.kind() == ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(failure) => {
            output::warn(&failure.to_string());
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn run(args: &Args) -> Result<bool, Failure> {
    let output = Output { is_json: args.json };
    match &args.command {
        Command::Evidence { operation } => {
            Directory::look(&args.data, |directory| evidence::run(directory, operation, &output))
        }
        Command::Dump(selection) => dump::run(&args.data, selection, &output),
        Command::Export(selection) => export::run(&mut Directory::open(&args.data)?, selection),
        Command::Import { file, skip, target } => push::import(file, *skip, target, &output),
        Command::Replay { selection, target } => {
            push::replay(&mut Directory::open(&args.data)?, selection, target, &output)
        }
        Command::Reindex => index::reindex(&args.data, &output),
        Command::Backup { target } => copy::backup(&args.data, target, &output),
        Command::Restore { target, moment } => copy::restore(&args.data, target, moment, &output),
        Command::Salvage { target } => salvage::run(&args.data, target, &output),
        Command::Verify => verify::run(&args.data, &output),
        Command::Inspect { queue } => inspect::run(&args.data, queue.as_deref(), &output),
    }
}
