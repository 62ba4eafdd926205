//! `combctl salvage`: what is left of a directory on which no daemon starts.
//!
//! It recovers the newest state before all damage, advances that past the damaged commits (`later_commits`), and writes it
//! to a new directory. Readable messages that the state lacks go into a file for `import`. A lost superblock is made up from
//! the headers of files. If no state can be recovered, that file is the only result.
//!
//! Must not: write to the directory, nor claim that something is whole which is not.

mod inputs;
mod later_commits;
pub(crate) mod lost_timers;
pub(crate) mod markers;
mod newest;
mod raft_log;
mod recover;
mod replaced;
mod report;
mod rest;
mod strays;

use std::fs;
use std::path::Path;

use comb_storage::engine::{Layout, superblock};
use comb_storage::format::DecodeError;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{Fs as _, OsFs, lock_holder};
use comb_storage::types::{Epoch, Seq, WallTime};
use serde_json::json;

use self::newest::{make_up, name_newest, newest};
use self::recover::{NEVER_WRITTEN, Recovered, repair_and_recover};
use self::report::Doubt;
use self::rest::Rest;
use crate::backup::lost_work::{CONTRACT_LOST, LostWork};
use crate::backup::spool::Spool;
use crate::backup::{Damaged, contents, copy_anew, save_state};
use crate::corruption::mend::{Mended, mend_files};
use crate::directory::Directory;
use crate::directory::member;
use crate::directory::partitions::Loading;
use crate::failure::{Failure, bail, failure};
use crate::keys::KeySource;
use crate::output::{Output, warn};

/// What is known about a directory that was downloaded from an archive.
#[derive(Default)]
pub(crate) struct Download {
    /// Each missing or corrupt object, and what is wrong with it.
    pub(crate) damaged: Vec<(String, String)>,
    /// The last commit of the archive, the time of its upload, and the highest epoch.
    pub(crate) end: Option<(Seq, WallTime, Epoch)>,
}

/// Runs the command; whether nothing was lost.
///
/// # Errors
/// A daemon runs on the directory, nothing in it is of Comb, or the target cannot be written.
pub(crate) fn run(
    (path, download): (&Path, &Download),
    target: &Path,
    keys: &KeySource,
    output: &Output,
) -> Result<bool, Failure> {
    if path.is_file() {
        return replaced::run(path, target, output);
    }
    if let Some(pid) = lock_holder(path)? {
        bail!(
            "process {pid} is using {}; use `combctl backup` to copy the data of a running daemon",
            path.display()
        );
    }
    let spools = [Spool::beside(target, ".ndjson")?, Spool::beside(target, ".contracts.ndjson")?];
    let layout = Layout::new(path);
    let mut block = match superblock::read(&OsFs::buffered(), &layout) {
        Ok(Some((block, _))) => block,
        Err(superblock::SuperblockError::Decode(error @ DecodeError::Version { .. })) => {
            return Err(Failure::file(&layout.superblock(), 0, error));
        }
        Ok(None) | Err(superblock::SuperblockError::Decode(_)) => make_up(&layout)?,
        Err(error) => return Err(Failure::file(&layout.superblock(), 0, error)),
    };
    name_newest(&layout, &mut block);
    crate::backup::require_empty(target)?;
    let (mended, plain) = mend_files(&layout, &block)?;
    let (with_raft_log, corrupt_entry) = raft_log::after_intact_data(&layout, &block, &plain)?.unzip();
    let plain = with_raft_log.unwrap_or(plain);
    let (mut repair, mut recovered) = repair_and_recover(&layout, &block, &plain, !mended.is_empty())?;
    if let (Ok(data), Some(_), None) = (&recovered.found, &recovered.gap, &corrupt_entry)
        && let Some(plain) = raft_log::after_damaged_data(data, &plain)?
    {
        drop(recovered);
        (repair, recovered) = repair_and_recover(&layout, &block, &plain, !mended.is_empty())?;
    }
    let Recovered { mut found, mut gap, known, raft_problem, is_raft_log_torn } = recovered;
    if (found.is_err() || mended.iter().any(|file| file.header.kind == FileKind::Segment))
        && !comb_cluster::archive::RemoteSegments::dependencies(&layout)?.is_empty()
    {
        warn(
            "this directory has offloaded segments; if one of them is reported as lost, run `combctl reindex` and salvage again",
        );
    }
    let doubt =
        found.as_ref().ok().and_then(|directory| Doubt::about(directory, block.clean_seq, is_raft_log_torn));
    let doubt = match doubt {
        None | Some(Doubt::Crash) if download.end.is_some() => Some(Doubt::Archive),
        doubt => doubt,
    };
    let (is_new, unfinished) = (!target.exists(), target.join(comb_storage::log::files::UNFINISHED_SALVAGE));
    comb_storage::io::create_data_dir(target)?;
    OsFs::buffered().create_dir(&unfinished)?;
    let (mut in_doubt, mut unexpiring) = (LostWork::default(), Vec::new());
    let (restored, why) = loop {
        let mut directory = match found {
            Ok(directory) if directory.last_seq == Seq(0) => break (None, Some(NEVER_WRITTEN.to_owned())),
            Ok(directory) => directory,
            Err(why) => break (None, Some(why)),
        };
        let may_lack = gap.is_some() || download.end.is_some() || may_lack_commits(&directory, &mended);
        // A commit that has left no trace can have been the attempt of an effect.
        if may_lack || doubt.is_some() || !directory.lost_rows.is_empty() {
            in_doubt = LostWork::mark(&mut directory, &known.made_up)?;
        }
        download
            .end
            .inspect(|(_, time, epoch)| crate::archive::pass_later_commits(&mut directory, *time, *epoch));
        if gap.as_ref().map_or(may_lack, |gap| gap.lost_commits() > 0) {
            unexpiring = comb_broker::state::suspend_expiry(&mut directory.state, directory.log_time);
        }
        match restore(&mut directory, target)? {
            Ok(damaged) if gap.is_some() => {
                // Recovery of the source would stop at the damage.
                let Directory { lost_rows, .. } = directory;
                break (Some((Directory { lost_rows, ..Directory::open(target)? }, damaged)), None);
            }
            Ok(damaged) => {
                directory.reload_state()?;
                break (Some((directory, damaged)), None);
            }
            Err(why) if gap.take().is_some() => {
                warn(&format!(
                    "the commits after the damage are left out, because the result was invalid: {why}"
                ));
                found = newest(&layout, &block, &known)?;
            }
            Err(why) => break (None, Some(why)),
        }
    };
    let (mut restored, damaged) = restored.unzip();
    let corrupt: Vec<_> = damaged.iter().flatten().map(|it| it.segment).collect();
    let mut rest = Rest::new(&layout, &block, known, spools);
    crate::directory::frame_copies::redo(&rest.view, &layout, &block)?;
    (rest.gap, rest.reached) = (gap, rest.reached.max(download.end.map_or(Seq(0), |end| end.0)));
    for (object, why) in &download.damaged {
        rest.lost.push(json!({"file": object, "from": 0, "to": 0, "why": why}));
        rest.lacks_commits |= object.starts_with("log/");
    }
    for Mended { path, lost: (from, to), why, .. } in &mended {
        rest.lose(path, *from, *to, why);
    }
    let is_named = |damaged: &Damaged| {
        mended.iter().any(|file| file.path == damaged.path && file.lost.0 <= damaged.from)
    };
    for Damaged { path, from, to, .. } in damaged.into_iter().flatten().filter(|it| !is_named(it)) {
        rest.lose(&path, from, to, "corrupt messages");
    }
    for lost in restored.iter().flat_map(|directory| &directory.lost_rows) {
        rest.lose(&lost.table.paths[0], 0, lost.table.bytes, &lost.cost());
    }
    let gaps = crate::directory::gaps::Gaps::read(path);
    gaps.texts().for_each(|gap| rest.lose(path, 0, 0, &gap));
    rest.lacks_commits |= !gaps.missing_end.is_empty();
    let lost_in_copy = rest.lost.len();
    rest.learn_names(restored.as_ref())?;
    rest.messages(restored.as_ref(), &repair)?;
    restored.iter_mut().for_each(Directory::release_state);
    if restored.as_ref().is_some_and(|it| it.raft_commits > 0 && it.last_seq >= rest.reached) {
        // The Raft log has replaced the corrupt commits.
        rest.lost.truncate(lost_in_copy);
    }
    if let Some(problem) = corrupt_entry.or(raft_problem) {
        rest.lacks_commits = true;
        rest.lose(&path.join("raft"), 0, 0, &format!("{problem}; compare the other members"));
    }
    if member::is_removed(path) {
        rest.lacks_commits = true;
        rest.lose(&path.join("raft"), 0, 0, member::REMOVED);
    } else if comb_cluster::replication::is_member(path) {
        warn(member::MAY_BE_BEHIND);
    }
    rest.doubt = doubt;
    (rest.why, rest.unexpiring) = (why, if restored.is_some() { unexpiring } else { Vec::new() });
    if restored.is_none() && download.end.is_some() {
        // Otherwise the download in the target would keep a log from being created there.
        Layout::new(target).create(&OsFs::buffered())?;
    }
    if rest.contracted.messages > 0 {
        import_in_doubt(&rest.contracted.path, target, keys, &mut in_doubt).map_err(|error| {
            failure!("{error}; {} is incomplete, do not start a daemon on it", target.display())
        })?;
    }
    if restored.is_some() {
        comb_broker::runtime::origin::pass_on(path, target)?;
    } else if rest.contracted.messages == 0
        && rest.saved.messages > 0
        && let Err(error) = begin_log(target, keys)
    {
        warn(&format!("cannot create a log that records the loss: {error}"));
    }
    if !rest.contracted_queues.is_empty() && restored.is_none() {
        warn(CONTRACT_LOST);
    }
    rest.in_doubt = if restored.is_some() { in_doubt } else { LostWork::default() };
    fs::remove_dir(unfinished)?;
    if !is_new || fs::remove_dir(target).is_err() {
        OsFs::buffered().sync_dir(target)?;
    }
    rest.report(restored.as_ref(), &corrupt, target, output)
}

/// The state that a salvage would write, if there is one.
pub(crate) fn preview(layout: &Layout, mut block: Superblock) -> Result<Option<Directory>, Failure> {
    name_newest(layout, &mut block);
    let (mended, plain) = mend_files(layout, &block)?;
    Ok(repair_and_recover(layout, &block, &plain, !mended.is_empty())?.1.found.ok())
}

/// Whether commits may have followed the recovered ones. A corrupt last commit looks like a torn one, and the end of a mended
/// file can pass for the end of the log.
fn may_lack_commits(directory: &Directory, mended: &[Mended]) -> bool {
    directory.is_rewound
        || comb_cluster::replication::is_member(directory.layout.root())
        || directory.report.cut.is_some()
        || mended.iter().any(|file| file.header.kind == FileKind::Cursor)
}

/// Stores the salvaged messages of queues with a contract. A later `import` would deliver them as new work.
fn import_in_doubt(
    file: &Path,
    target: &Path,
    keys: &KeySource,
    in_doubt: &mut LostWork,
) -> Result<(), Failure> {
    crate::transfer::import_into(file, target, keys)?;
    let mut copy = Loading::InPlace.during(|| Directory::open(target))?;
    in_doubt.extend(&mut copy)?;
    save_state(&mut copy)?;
    Ok(fs::remove_file(file)?)
}

/// Creates an empty log whose first start begins the lookup period, because the damage may have hidden a contract.
fn begin_log(target: &Path, keys: &KeySource) -> Result<(), Failure> {
    drop(crate::transfer::inside::Inside::open(target, keys)?);
    Ok(comb_storage::io::origin::write(target, Some(target))?)
}

pub(crate) fn has_contract(directory: &Directory, queue: &str) -> bool {
    let mut groups = directory.state.queue_named(queue).into_iter().flat_map(|queue| queue.groups.values());
    groups.any(|group| directory.state.ledger().contract(*group).is_some())
}

/// Restores a moment; what is damaged in the copy, or why there is none. Where a segment and its index are both damaged, the copy
/// may lack messages that a start asks for.
fn restore(directory: &mut Directory, target: &Path) -> Result<Result<Vec<Damaged>, String>, Failure> {
    let damaged = copy_anew(directory, target, crate::directory::remote::Offloaded::Refer)?;
    // A relative one may be a word of the refusal, such as `backup`.
    let copy = std::path::absolute(target)?;
    directory.release_state();
    match Directory::open(&copy) {
        Err(Failure::Refused { why, .. }) => {
            // The target may be a mount point. If a removal fails, no daemon starts on what remains.
            for path in contents(target) {
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            }
            let [copy, from] = [&copy, directory.layout.root()].map(|path| path.display().to_string());
            Ok(Err(why.replace(&copy, &from))) // everything is at the same places there
        }
        opened => opened.map(|_| Ok(damaged)),
    }
}
