//! Mutilation: every region of every file of a directory, hurt in every way.
//!
//! A history leaves a directory behind. The oracle says once that everything is in it that was answered, and a start says
//! what that is, record by record and message by message (`picture`). Then each case hurts one region (`cases`) and starts again.
//! What a start finds must be all of that, or it names what is gone: single messages that cannot be read, a tail that nothing vouches for,
//! or it refuses, names the file and changes nothing.
//!
//! Must not: believe recovery about what was vouched for. Watermarks are looked for in every block.

mod cases;
mod picture;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
pub use cases::{Case, Hurt, Region};
use cases::{Files, framed, headers, regions};
use comb_broker::protocol::{PushGroup, PushItem};
use comb_broker::runtime::Ended as Stopped;
use comb_storage::engine::Layout;
use comb_storage::format::entry::Entry;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::{FrameKind, mark};
use comb_storage::format::id_hash;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::sim::{Faults, SimDisk};
use comb_storage::io::{AlignedBuf, BLOCK_BYTES, Fs as _, FsFile as _, OpenMode};
use comb_storage::types::{LogId, Seq};
use picture::{Picture, picture};

use crate::failure::{Failure, Invariant, check};
use crate::profile::{Profile, Weather};
use crate::requests::{Reply, Request};
use crate::world::World;

/// How the process ended whose directory it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rest {
    /// Cleanly.
    Stopped,
    /// It was killed when it had been idle for a while: everything is vouched for.
    Idle,
    /// It was killed as soon as everything was answered.
    Busy,
}

impl Rest {
    /// All of them.
    pub const ALL: [Rest; 3] = [Rest::Stopped, Rest::Idle, Rest::Busy];
}

/// How a case ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ended {
    /// Everything is there.
    Whole,
    /// Messages in the damaged segment cannot be read, and everything else is there.
    Isolated,
    /// A tail was cut that nothing vouched for, and its seq was named.
    Cut,
    /// The last groups are gone without a trace: nothing could tell that they were there.
    Untold,
    /// The start was refused.
    Refused,
    /// The case changes nothing here.
    Nothing,
}

/// A directory, and what is in it.
pub struct Prepared {
    profile: Profile,
    files: Files,
    log: LogId,
    whole: Picture,
    /// What was in it behind earlier groups.
    earlier: RefCell<BTreeMap<Seq, Picture>>,
}

impl Prepared {
    /// The directory that the history of a seed leaves behind.
    ///
    /// # Errors
    /// A broken rule.
    pub fn new(seed: u64, rest: Rest) -> Result<Prepared, Failure> {
        let mut world = World::new(seed);
        world.profile.weather = Weather::Calm;
        world.profile.compresses = false;
        world.begin()?;
        if rest == Rest::Busy {
            world.stop_faults();
            world.run_dry()?;
        } else {
            world.rest()?;
        }
        if rest == Rest::Stopped {
            world.stop()?;
        }
        world.die("left behind");
        let path_and_data = |path: PathBuf| world.disk.contents(&path).map(|data| (path, data));
        let files: Files = world.disk.files().into_iter().filter_map(path_and_data).collect();
        let (profile, log) = (world.profile.clone(), world.log);
        // Everything that was answered is in it.
        world.start_once().map_err(|error| Failure::new(Invariant::Recovery, error.to_string()))?;
        world.judge_all()?;
        let whole = look(&files, &profile).map_err(|no| Failure::new(Invariant::Recovery, no.why))?.0;
        Ok(Prepared { profile, files, log, whole, earlier: RefCell::default() })
    }

    /// The same directory with its sealed segments compressed. It must still hold the same.
    ///
    /// # Errors
    /// A segment cannot be compressed.
    pub fn compressed(self) -> std::io::Result<Prepared> {
        let (disk, layout) = (disk_of(&self.files)?, Layout::new(&self.profile.settings.data));
        for segment in layout.indexes(&disk.fs())? {
            comb_storage::log::compress_segment(&disk.fs(), &layout, self.log, segment)?;
        }
        let files = disk.files().into_iter().filter_map(|path| disk.contents(&path).map(|data| (path, data)));
        Ok(Prepared { files: files.collect(), ..self })
    }

    /// What kinds of files and records are in it. Of a directory whose messages expire, none: later starts take some away.
    pub fn kinds(&self) -> Vec<String> {
        if self.profile.expires {
            return Vec::new();
        }
        let files = self.files.keys().filter_map(|path| path.extension()?.to_str().map(str::to_owned));
        let word = |record: &String| {
            record.split(|letter: char| !letter.is_alphanumeric()).next().map(str::to_owned)
        };
        let records = self.whole.records.iter().filter_map(word);
        let leases = self.whole.records.iter().filter(|record| record.contains("lease: Some"));
        files.chain(records).chain(leases.map(|_| "lease".to_owned())).collect()
    }

    /// Every region, hurt in every way.
    pub fn cases(&self) -> Vec<Case> {
        let regions = regions(&self.files).into_iter();
        let all = regions.flat_map(|region| Hurt::ALL.map(|hurt| Case { region: region.clone(), hurt }));
        all.filter(|case| case.hurt != Hurt::Newer || case.region.part.contains("header")).collect()
    }

    /// Does it, and judges what comes of it.
    ///
    /// # Errors
    /// Something is gone and nobody said so.
    pub fn judge(&self, case: &Case) -> Result<Ended, Failure> {
        let fail = |text: String| Failure::new(Invariant::Damage, format!("{case}: {text}"));
        let Some((files, changed)) = case.apply(&self.files) else {
            return Ok(Ended::Nothing);
        };
        let (found, disk) = match look(&files, &self.profile) {
            Ok(found) => found,
            Err(Refusal { why, wrote }) => {
                let names = changed.iter().filter_map(|path| path.file_name()?.to_str());
                return match (names.into_iter().any(|name| why.contains(name)), wrote.as_slice()) {
                    (true, []) => Ok(Ended::Refused),
                    (false, _) => Err(fail(format!("refused without its name: {why}"))),
                    (true, wrote) => Err(fail(format!("refused, and {wrote:?} was changed: {why}"))),
                };
            }
        };
        if case.hurt == Hurt::Newer && found.last_seq < self.whole.last_seq {
            return Err(fail("what a newer build wrote is cut".to_owned()));
        }
        let mut ended = Ended::Whole;
        let expected = if found.last_seq < self.whole.last_seq {
            let (last, vouched) = (found.last_seq, self.vouched(&files));
            if vouched > last {
                return Err(fail(format!(
                    "it goes on behind seq {last}, and frames vouch for seq {vouched}"
                )));
            }
            ended = if found.cut.is_some() { Ended::Cut } else { Ended::Untold };
            if ended == Ended::Untold && self.highest(&files) > last {
                return Err(fail(format!("groups behind seq {last} are gone and none is named")));
            }
            self.behind(last).map_err(fail)?
        } else {
            self.whole.clone()
        };
        let lost = differences(&expected, &found).map_err(fail)?;
        if let Some(segment) = lost.first() {
            let path = Layout::new(&self.profile.settings.data).path(FileKind::Segment, *segment);
            if !changed.contains(&path) {
                return Err(fail(format!("messages in {} cannot be read", path.display())));
            }
            ended = Ended::Isolated;
        }
        self.goes_on(disk, &found).map_err(fail)?;
        Ok(ended)
    }

    /// The highest seq that anything in the files vouches for.
    fn vouched(&self, files: &Files) -> Seq {
        let own = |path: &PathBuf, data: &Bytes| {
            let mark = framed(path).map(|(_, number)| mark(self.log, number));
            let own = headers(path, data).into_iter().filter(move |(_, header)| Some(header.mark) == mark);
            own.map(|(_, header)| header.watermark).max()
        };
        let frames = files.iter().filter_map(|(path, data)| own(path, data)).max().unwrap_or_default();
        let block = files.get(&Layout::new(&self.profile.settings.data).superblock());
        let slots = block.and_then(|data| data.split_at_checked(BLOCK_BYTES));
        let block = slots.and_then(|(first, second)| Superblock::pick(first, second).ok());
        block.map_or(frames, |(block, _)| frames.max(block.clean_seq).max(block.checkpoint))
    }

    /// The highest seq of a commit in the files.
    fn highest(&self, files: &Files) -> Seq {
        let all = files.iter().flat_map(|(path, data)| headers(path, data));
        let commits = all.filter(|(_, header)| header.kind == FrameKind::Commit);
        commits.map(|(_, header)| header.seq).max().unwrap_or_default()
    }

    /// What a start finds where nothing behind this group was ever written.
    fn behind(&self, last: Seq) -> Result<Picture, String> {
        if let Some(known) = self.earlier.borrow().get(&last) {
            return Ok(known.clone());
        }
        let mut files = self.files.clone();
        for (path, data) in &mut files {
            let later =
                headers(path, data).into_iter().find(|(_, header)| header.seq.max(header.watermark) > last);
            if let Some((at, _)) = later {
                let mut bytes = data.to_vec();
                bytes.iter_mut().skip(at).for_each(|byte| *byte = 0);
                *data = bytes.into();
            }
        }
        let known = look(&files, &self.profile).map_err(|refusal| refusal.why)?.0;
        if known.last_seq != last {
            return Err(format!("there is no state behind seq {last}: {} is the last", known.last_seq));
        }
        self.earlier.borrow_mut().insert(last, known.clone());
        Ok(known)
    }

    /// What is stored from now on is there after the next kill, and so is everything else.
    fn goes_on(&self, disk: SimDisk, before: &Picture) -> Result<(), String> {
        let mut world = World::new(0);
        world.profile = self.profile.clone();
        world.disk = disk;
        world.disk.settle(comb_storage::io::sim::Crash::Kill);
        world.start_once().map_err(|error| format!("the next start is refused: {error}"))?;
        let Some(ids) = world.process.as_ref().map(|process| process.handle.ids().clone()) else {
            return Err("no process".to_owned());
        };
        for _ in 0..3 {
            let id = ids.message_id();
            let text = id.text();
            let hash = id_hash(self.log, &text);
            let mut entries = Vec::new();
            Entry {
                id,
                hash,
                transaction_id: text.as_str().into(),
                trace: None,
                producer: None,
                payload: b"1",
            }
            .encode(&mut entries);
            let end = u32::try_from(entries.len()).unwrap_or(u32::MAX);
            let items = vec![PushItem { id, hash, minted: true, repeat_of: None, end }];
            let group = PushGroup {
                queue: "later".to_owned(),
                partition: "p".to_owned(),
                items,
                entries,
                packed: None,
            };
            match world.call(Request::Push(vec![group])).map_err(|error| error.to_string())?.0 {
                Reply::Push(_) => {}
                other => return Err(format!("a push is answered {other:?}")),
            }
        }
        world.die("killed");
        let after = picture(&world.disk, &self.profile.settings.data, &self.profile.settings.engine);
        let after = after.map_err(|error| format!("the start after that is refused: {error}"))?;
        let lost = before.messages.iter().find(|(place, message)| {
            message.is_ok() && after.messages.get(place).is_none_or(|later| later != *message)
        });
        match (lost, after.messages.len(), before.messages.len() + 3) {
            (None, there, wanted) if there == wanted => Ok(()),
            (lost, there, wanted) => {
                Err(format!("after the next kill {lost:?} is missing: {there} of {wanted} messages"))
            }
        }
    }
}

impl World {
    /// Ends the process as SIGTERM does.
    fn stop(&mut self) -> Result<(), Failure> {
        let Some(process) = &mut self.process else { return Ok(()) };
        process.stop();
        for _ in 0..1000 {
            while process.maintain() {}
            let ended = process.step();
            process.take_answers(|| {});
            if let Some(ended) = ended {
                return check(ended == Stopped::Cleanly, Invariant::Progress, || format!("{ended:?}"));
            }
        }
        Err(Failure::new(Invariant::Progress, "it does not stop"))
    }
}

/// A start that was refused.
struct Refusal {
    why: String,
    /// Files that it changed, index files excepted: those follow from their segments.
    wrote: Vec<PathBuf>,
}

/// Starts on these files; what it finds, and the disk as it is then.
fn look(files: &Files, profile: &Profile) -> Result<(Picture, SimDisk), Refusal> {
    let disk = disk_of(files).map_err(|error| Refusal { why: error.to_string(), wrote: Vec::new() })?;
    let settings = &profile.settings;
    match picture(&disk, &settings.data, &settings.engine) {
        Ok(found) => Ok((found, disk)),
        Err(error) => {
            let is_index = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "idx");
            let all = files.keys().cloned().chain(disk.files());
            let wrote = all.filter(|path| !is_index(path) && disk.contents(path).as_ref() != files.get(path));
            Err(Refusal { why: error.to_string(), wrote: wrote.collect() })
        }
    }
}

fn disk_of(files: &Files) -> std::io::Result<SimDisk> {
    let disk = SimDisk::new(1, Faults::none());
    let fs = disk.fs();
    for (path, bytes) in files {
        let file = fs.open(path, OpenMode::Create)?;
        let mut data = AlignedBuf::with_capacity(bytes.len().next_multiple_of(BLOCK_BYTES));
        data.extend_from_slice(bytes);
        file.write_at(0, &data)?;
        file.sync_data()?;
        fs.sync_dir(path.parent().unwrap_or(Path::new("/")))?;
    }
    Ok(disk)
}

/// Segments with messages that cannot be read.
///
/// # Errors
/// Anything else is another than it should be.
fn differences(expected: &Picture, found: &Picture) -> Result<Vec<comb_storage::types::FileNumber>, String> {
    if expected.records != found.records {
        let missing = expected.records.iter().find(|record| !found.records.contains(record));
        let new = found.records.iter().find(|record| !expected.records.contains(record));
        return Err(format!("the state differs: {missing:?} is missing, {new:?} is new"));
    }
    let mut lost = Vec::new();
    for (place, message) in &expected.messages {
        match found.messages.get(place) {
            Some(Err(segment)) => lost.push(*segment),
            there if there == Some(message) => {}
            there => return Err(format!("message {place:?} is {there:?} instead of {message:?}")),
        }
    }
    match found.messages.len() == expected.messages.len() {
        true => Ok(lost),
        false => Err("there are more messages than before".to_owned()),
    }
}
