//! Prints the result of a salvage.

use std::path::Path;

use comb_storage::format::file_header::FileKind;
use comb_storage::types::{FileNumber, Seq};
use serde_json::{Value, json};

use super::inputs::Inputs;
use super::later_commits::Gap;
use super::rest::Rest;
use crate::backup::completeness::Completeness;
use crate::corruption::losses;
use crate::directory::Directory;
use crate::directory::files::Files;
use crate::directory::partitions::Loading;
use crate::failure::Failure;
use crate::output::{Output, relative};

/// Why confirmed commits may have followed the last one that a salvage has found.
#[derive(Clone, Copy)]
pub(super) enum Doubt {
    /// The commits from this one on were durable.
    Lost(Seq),
    /// Recovery has discarded this commit as incomplete.
    Discarded(Seq),
    /// The daemon did not stop cleanly.
    Crash,
    Member,
    /// The source is an archive, which lags behind its daemon.
    Archive,
}

impl Doubt {
    /// `clean_seq` is that of the superblock on disk.
    pub(super) fn about(directory: &Directory, clean_seq: Seq, is_raft_log_torn: bool) -> Option<Doubt> {
        let is_member = comb_cluster::replication::is_member(directory.layout.root());
        match directory.report.cut.filter(|cut| *cut > directory.last_seq) {
            _ if directory.lacks_confirmed_commit() => Some(Doubt::Lost(directory.last_seq.next())),
            Some(cut) => Some(Doubt::Discarded(cut)),
            None if is_raft_log_torn => Some(Doubt::Discarded(directory.last_seq.next())),
            None if is_member => Some(Doubt::Member),
            None => (clean_seq < directory.last_seq).then_some(Doubt::Crash),
        }
    }
}

impl Rest<'_> {
    /// What the lost commits mean for the restored state, in lines.
    fn notes(&self) -> String {
        let mut text = self.gap.as_ref().map(Gap::text).unwrap_or_default();
        text += &match self.doubt {
            Some(Doubt::Discarded(seq)) => format!(
                "seq {seq} is incomplete, and is left out. If a crash has torn it, it was never confirmed; if the disk has damaged \
                 it, confirmed changes are lost\n"
            ),
            Some(Doubt::Lost(seq)) => {
                format!(
                    "the commits from seq {seq} on are corrupt or missing, so confirmed changes are lost\n"
                )
            }
            Some(Doubt::Archive) => {
                "the archive ends with this commit; whatever its daemon confirmed after that is missing, and is not counted\n"
                    .to_owned()
            }
            Some(Doubt::Crash | Doubt::Member) | None => String::new(),
        };
        for queue in &self.nameless {
            text += &format!(
                "the file has messages whose queue is unknown, under the queue {queue}; import those lines with --into QUEUE, or no \
                 worker gets them\n"
            );
        }
        if !self.unexpiring.is_empty() {
            text += &format!(
                "no message of these queues expires in the daemon's first hour, in case a longer age limit, a group or a seek is \
                 lost; check their limits and groups within that time: {:?}\n",
                self.unexpiring
            );
        }
        text
    }

    /// Returns whether nothing was lost.
    pub(super) fn report(
        &self,
        restored: Option<&Directory>,
        corrupt: &[FileNumber],
        target: &Path,
        output: &Output,
    ) -> Result<bool, Failure> {
        let last = restored.map(|directory| directory.last_seq.0);
        let groups = self.reached.0.saturating_sub(last.unwrap_or(0));
        let lost_commits = self.gap.as_ref().map_or(0, Gap::lost_commits);
        let is_discarded = matches!(self.doubt, Some(Doubt::Lost(_) | Doubt::Discarded(_)));
        let is_whole = !is_discarded
            && self.lost.is_empty()
            && restored.is_some()
            && self.saved.messages + groups + lost_commits == 0;
        let file = (self.saved.messages > 0).then(|| self.saved.path.display().to_string());
        let is_named = |number: &FileNumber| {
            let file = relative(self.layout, &self.layout.path(FileKind::Segment, *number));
            self.lost.iter().any(|lost| lost.get("file").is_some_and(|name| *name == file))
        };
        let segments = self.layout.numbers(&self.view, FileKind::Segment)?.0.into_iter().filter(is_named);
        let mut copy = restored.map(|_| Loading::Paged.during(|| Directory::open(target))).transpose()?;
        let state = copy.as_mut().map(|copy| &mut copy.state);
        let mut loss = losses::count(Files::new(&self.view, self.layout, self.block.log), segments, state)?;
        if restored.is_some() {
            // The state lists the messages of every other commit, and the check of the result counts those.
            loss.is_minimum = loss.has_uncounted();
        }
        let inputs =
            copy.as_ref().map(|copy| Inputs::named(self.gap.as_ref().map(|gap| &gap.repairs), &copy.state));
        let inputs = inputs.transpose()?;
        drop(copy);
        // A lost commit can have held delayed messages, or have named a segment that is missing too.
        let cursors = relative(self.layout, &self.layout.dir(FileKind::Cursor));
        let is_cursor_file = |lost: &Value| {
            lost.get("file").and_then(Value::as_str).is_some_and(|name| name.starts_with(&cursors))
        };
        loss.is_minimum |= self.lacks_commits
            || is_discarded
            || restored.is_none()
            || groups + lost_commits > 0
            || self.lost.iter().any(is_cursor_file);
        crate::directory::remote::check_reachable()?;
        let mut document = json!({
            "restoredTo": restored.map(|_| target.display().to_string()),
            "lastSeq": last,
            "notRestored": self.why,
            "groupsBehind": groups + lost_commits,
            "renamed": self.gap.as_ref().map(|gap| gap.repairs.renamed.clone()).unwrap_or_default(),
            "notes": self.notes().lines().collect::<Vec<_>>(),
            "messages": self.saved.messages,
            "messagesImported": self.contracted.messages,
            "inDoubt": self.in_doubt.rows(),
            "messagesIn": file,
            "lost": self.lost,
            "deadLetterReplays": self.replays,
            "deletionsUndone": self.deletions,
            "lostTimers": self.timers.rows(),
            "lostMessagesIsMinimum": loss.is_minimum || self.doubt.is_some(),
        });
        let check = |_| {
            Completeness::check(
                target,
                Some(crate::directory::identify(target)?.1.log),
                corrupt,
                true,
                output,
                &mut document,
            )
        };
        let mut checked = restored.map(check).transpose()?.unwrap_or_default();
        checked.has_loss |= lost_commits + loss.messages > 0;
        // The source may lack the commits that name them.
        loss.raise_to(checked.lost_locally);
        loss.messages += checked.lost_remotely + self.timers.count();
        crate::inspect::add(&mut document, "lostMessages", loss.messages.into());
        let has_lost_messages = loss.messages > 0 || self.lost.iter().any(|lost| !is_cursor_file(lost));
        let inputs = inputs.filter(|_| has_lost_messages);
        crate::inspect::add(&mut document, "possibleInputs", inputs.iter().flat_map(Inputs::rows).collect());

        let mut text = match last {
            Some(last) => format!("{}\n", checked.headline(target, last)),
            None => {
                format!("no consistent state can be restored: {}\n", self.why.as_deref().unwrap_or_default())
            }
        };
        if loss.messages > 0 || (loss.is_minimum && restored.is_none()) {
            text += &format!("lost in total: {loss}\n");
        } else if loss.is_minimum {
            text += "confirmed messages may have been lost; their number is unknown\n";
        }
        text += &(checked.text.clone() + &self.timers.text());
        if restored.is_some() {
            text += &format!("next, run: combd --data {}\n", target.display());
        }
        if checked.lost_locally + checked.lost_remotely > 0 {
            text += "each group that has not finished a lost message gets a dead letter for it, or waits there if it has a contract\n";
        }
        text += &self.notes();
        if groups > 0 {
            text += &format!(
                "the acknowledgements and settings of {groups} later commits are lost, as are their changes to keys, timers and streams\n"
            );
        }
        if let Some(file) = file {
            text += &format!("{file} contains {} later messages for `combctl import`; ", self.saved.messages);
            text += "it is unknown whether any of them was acknowledged\n";
            if groups > 0 && restored.is_some() {
                text += "if a transaction pushed some, its inputs are delivered again; leave out the lines that its worker then pushes \
                         under new ids\n";
            }
            if restored.is_none() {
                text += &format!(
                    "import them into a daemon on {}; if any had a contract, then run `combctl contracts declare-restore` before \
                     you start the workers\n",
                    target.display()
                );
            }
        }
        if self.replays > 0 {
            text += &format!(
                "later messages that are replays of dead letters: {}. An import gives them to every group, and their dead \
                 letters may be listed again; to avoid repeats, remove the lines whose transactionId starts with \"dlq:\"\n",
                self.replays
            );
        }
        if self.deletions > 0 {
            text += &format!(
                "later removals of queues and partitions that are undone: {}. Repeat them after the import, but check the file first: a deletion also removes the messages that were pushed after the original one\n",
                self.deletions
            );
        }
        if self.contracted.messages > 0 {
            text += &format!(
                "{} later messages of queues with a contract were stored in {}\n",
                self.contracted.messages,
                target.display()
            );
        }
        for lost in &self.lost {
            let field = |name: &str| crate::output::table::shown("", lost.get(name));
            text += &format!(
                "lost: {}, bytes {} to {}: {}\n",
                field("file"),
                field("from"),
                field("to"),
                field("why")
            );
        }
        text += &(inputs.as_ref().map(Inputs::text).unwrap_or_default() + &self.in_doubt.text());
        output.print(&document, &text)?;
        Ok(checked.verdict()? && is_whole)
    }
}
