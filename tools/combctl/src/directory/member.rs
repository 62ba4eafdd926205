//! The directory of a cluster member, whose Raft log can hold confirmed commits that its data files lack.

use std::path::Path;

use comb_broker::config::Config;
use comb_broker::runtime::broker_settings;
use comb_cluster::replication::{RaftTail, is_member};
use comb_storage::format::attribute::{Owner, Timeline};
use comb_storage::types::{Epoch, Seq, WallTime};
use serde_json::{Value, json};

use crate::directory::Directory;
use crate::directory::timeline::timeline_in;
use crate::failure::{Failure, failure};
use crate::output::warn;

pub(crate) const REMOVED: &str =
    "this member was removed from its cluster, so it lacks the later writes; use a current member";

/// What no member's files can rule out.
pub(crate) const MAY_BE_BEHIND: &str =
    "other members can have later commits, if this one was behind or has lost the end of its Raft log";

/// A torn write is normal after a crash, so only a salvage counts it as a loss then.
const TORN: &str = "the last batch of the Raft log is incomplete, and is left out. If a crash has torn it, this member never \
    confirmed it; if the disk has damaged it, confirmed changes may be lost, so compare the other members and run `combctl salvage`";

/// No write is torn after a clean stop.
const DAMAGED_END: &str = "the last batch of the Raft log is incomplete, although the member stopped cleanly";

/// The last commit to take from the Raft log.
#[derive(Clone, Copy)]
pub(crate) enum Until {
    End,
    Seq(Seq),
    Time(WallTime),
}

/// `None` unless the directory is a member's.
pub(crate) fn tail(directory: &Directory) -> Result<Option<RaftTail>, Failure> {
    let path = directory.layout.root();
    let mut tail =
        is_member(path).then(|| RaftTail::read(path, directory.last_seq, directory.log_time)).transpose()?;
    if let Some(tail) = tail.as_mut().filter(|_| directory.live.is_none() && !directory.is_rewound) {
        tail.find_incomplete(directory.log(), directory.state.last_stamp());
        if tail.is_torn && directory.superblock.clean_seq > Seq(0) {
            tail.problem.get_or_insert_with(|| DAMAGED_END.to_owned());
        }
    }
    Ok(tail)
}

/// Recovers the state after a commit, which may be only in the Raft log.
pub(crate) fn open_at(path: &Path, seq: Seq) -> Result<Directory, Failure> {
    Directory::open_at(path, seq).or_else(|error| {
        let data = is_member(path).then(|| Directory::open(path).ok()).flatten();
        let directory = extend(data.filter(|data| data.last_seq < seq).ok_or(error)?, Until::Seq(seq))?;
        match directory.last_seq {
            last if last == seq => Ok(directory),
            last => Err(failure!("seq {seq} is not in the files: they end with seq {last}")),
        }
    })
}

/// Advances a member's state by the commits in its Raft log. Only the view in memory changes.
pub(crate) fn extend(mut directory: Directory, until: Until) -> Result<Directory, Failure> {
    let Some(tail) = tail(&directory)? else { return Ok(directory) };
    let (first, end, epoch) = (directory.last_seq, tail.last_seq, Epoch(2 * tail.term));
    let last = match until {
        Until::End => end,
        Until::Seq(seq) => seq.min(end),
        Until::Time(time) => last_by(&directory, &tail, time),
    };
    let problem = tail.problem.as_ref().filter(|_| last == end).map(|problem| {
        format!("{problem}; confirmed writes after seq {end} may be missing, so compare the other members")
    });
    problem.iter().for_each(|problem| warn(problem));
    if tail.is_torn && problem.is_none() && last == end && directory.live.is_none() {
        warn(TORN);
    }
    if last > first {
        let settings = broker_settings(&Config::defaults()).engine;
        tail.append_to(&directory.view, &directory.layout, settings, directory.segment_end.0, last)?;
        directory = directory.recover_again()?;
    }
    directory.epoch = directory.epoch.max(epoch);
    directory.is_rewound |= last < end;
    directory.raft_commits = last.0 - first.0;
    // A running member may be writing the end of its log, and a commit that was asked for by its seq is complete.
    directory.missing_end = problem.filter(|_| directory.live.is_none() && !matches!(until, Until::Seq(_)));
    if last == end && !matches!(until, Until::Seq(_)) {
        note_removal(&mut directory);
    }
    Ok(directory)
}

/// Records that a removed member lacks whatever its cluster has confirmed since.
pub(crate) fn note_removal(directory: &mut Directory) {
    if directory.missing_end.is_none() && is_removed(directory.layout.root()) {
        warn(REMOVED);
        directory.missing_end = Some(REMOVED.to_owned());
    }
}

pub(crate) fn is_removed(path: &Path) -> bool {
    is_member(path) && comb_storage::io::removal_marker::exists(path)
}

fn last_by(directory: &Directory, tail: &RaftTail, time: WallTime) -> Seq {
    let mut timeline = directory.state.attributes().get::<Timeline>(Owner::Log).copied();
    let earlier = tail.commits().map_while(|(seq, log_time, deltas)| {
        timeline = deltas.map_while(Result::ok).filter_map(|it| timeline_in(&it)).last().or(timeline);
        (timeline?.wall_time_at(log_time) <= time).then_some(seq)
    });
    earlier.last().unwrap_or(directory.last_seq)
}

/// For commands that show only the data files: warns if a stopped member has later commits, and returns its Raft log.
pub(crate) fn warn_of_omitted(directory: &Directory) -> Result<Option<RaftTail>, Failure> {
    let (tail, shown) = (tail(directory)?, directory.last_seq);
    if let Some(tail) = tail.as_ref().filter(|tail| directory.live.is_none() && tail.last_seq > shown) {
        warn(&format!(
            "seq {} to {} are only in the Raft log and are not shown; to include them, run this on a copy from `combctl backup`",
            shown.next(),
            tail.last_seq
        ));
    }
    Ok(tail)
}

/// What `inspect` shows of a member; null for a single node.
pub(crate) fn describe(directory: &Directory) -> Result<Value, Failure> {
    Ok(warn_of_omitted(directory)?.map_or(Value::Null, |tail| {
        json!({
            "nodeId": tail.node.map(|node| node.to_string()),
            "restorableTerm": tail.last_term,
            "restorableSeq": tail.last_seq.0,
            "raftLogCommits": tail.last_seq.0 - directory.last_seq.0,
            "problem": tail.problem,
        })
    }))
}
