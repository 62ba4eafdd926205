//! Gives a target queue the options and the consumer groups of its source. Every step can be repeated.

use serde_json::{Map, Value};

use super::destination::{Destination, Options};
use super::plan::Plan;
use super::{Part, Target};
use crate::export::{Group, Whole, now, parse_time};
use crate::failure::Failure;
use crate::live::IMPLICIT_LEASE_SECONDS;
use crate::live::deployment::spread::options_like;

/// Finished messages count against it while they are stored, so it is set after them.
const BACKLOG: &str = "maxBacklog";

/// The options of the source that the target has not set itself.
pub(super) fn lacking_options(
    destination: &Destination,
    queue: &str,
    whole: &Whole,
    keeps_name: bool,
) -> Result<Map<String, Value>, Failure> {
    let Options { options, defaults } = destination.options(queue)?;
    let wanted = options_like(&whole.options.clone().into(), &options.clone().into());
    let mut wanted = wanted.as_object().cloned().unwrap_or_default();
    wanted.retain(|name, value| {
        let own = options.get(name);
        let is_unset =
            own == defaults.get(name) || (name == "leaseTime" && own == Some(&IMPLICIT_LEASE_SECONDS.into()));
        // Workers that pop by a label would also read a queue of another name.
        let is_label = matches!(name.as_str(), "namespace" | "task");
        let is_kept = name == "encryptionEnabled" || (is_label && !keeps_name);
        !is_kept && (is_unset || is_label) && *value != Value::Null
    });
    Ok(wanted)
}

pub(super) struct Setup<'a> {
    pub(super) destination: &'a Destination,
    pub(super) target: &'a Target,
    pub(super) queue: &'a str,
    pub(super) plan: &'a Plan,
}

impl Setup<'_> {
    pub(super) fn before_messages(&self) -> Result<(), Failure> {
        let Setup { destination, queue, plan, .. } = *self;
        if plan.encrypts {
            let options = Map::from_iter([("encryptionEnabled".to_owned(), true.into())]);
            let note = "the messages are encrypted, so nothing was stored; to store them in plaintext, add --without encryption";
            destination.configure(queue, options).map_err(|failure| failure.note(note))?;
        }
        if !plan.is_continued {
            self.optional(self.options(|name| name != BACKLOG), "options")?;
        }
        match self.groups() {
            result if self.target.wants(Part::Groups) => self.optional(result, "groups"),
            Err(Failure::Denied(_)) => Ok(()),
            result => result,
        }
    }

    pub(super) fn after_messages(&self) -> Result<(), Failure> {
        self.optional(self.options(|name| name == BACKLOG && !self.plan.was_finished), "options")
    }

    /// A token that can only write is enough for a copy that is no move.
    fn optional(&self, result: Result<(), Failure>, part: &str) -> Result<(), Failure> {
        match result {
            Err(Failure::Denied(_)) if !self.plan.is_move && self.plan.finishers.is_empty() => Ok(()),
            Err(failure @ Failure::Denied(_)) => {
                Err(failure.note("to copy only the messages, add --without options,groups"))
            }
            result => {
                result.map_err(|failure| failure.note(format!("to copy the rest, add --without {part}")))
            }
        }
    }

    /// Copies the options that the target has not set. A queue with other messages keeps its own, which may protect those.
    fn options(&self, is_due: impl Fn(&str) -> bool) -> Result<(), Failure> {
        let whole = self.plan.summary.description.as_ref().and_then(|source| source.whole.as_ref());
        let whole = whole.filter(|it| self.plan.is_fresh && it.options.keys().any(|name| is_due(name)));
        let Some(whole) = whole.filter(|_| self.target.wants(Part::Options)) else { return Ok(()) };
        let mut wanted = lacking_options(self.destination, self.queue, whole, self.plan.summary.keeps_name)?;
        wanted.retain(|name, _| is_due(name));
        if wanted.is_empty() { Ok(()) } else { self.destination.configure(self.queue, wanted) }
    }

    /// Registers the groups that the target lacks, because a group that begins later can skip what the others have finished.
    fn groups(&self) -> Result<(), Failure> {
        let Setup { destination, queue, plan, .. } = *self;
        let source = plan.summary.description.as_ref();
        // A part of a queue that goes to another one is read by other workers.
        let described = source
            .filter(|it| plan.summary.keeps_name || (self.target.wants(Part::Groups) && it.whole.is_some()));
        let described = described.map_or(&[][..], |source| &source.groups);
        let is_wanted = |group: &&Group| group.pending || (plan.is_move && group.has_only_cursors());
        for group in described.iter().filter(is_wanted).filter(|group| !group.conflating) {
            destination.register(queue, &group.name, group.since.as_deref().and_then(parse_time))?;
        }
        let named = plan.summary.finishers.iter().filter(|_| plan.summary.keeps_name && source.is_none());
        for name in
            named.chain(&plan.finishers).filter(|name| described.iter().all(|group| group.name != **name))
        {
            destination.register(queue, name, None)?;
        }
        let mut paused = described
            .iter()
            .filter(|group| group.paused && plan.is_move && plan.is_fresh && !plan.is_continued);
        paused.try_for_each(|group| match group.paused_until.as_deref() {
            Some(end) if parse_time(end).is_some_and(|end| end <= now()) => Ok(()),
            until => destination.pause(queue, &group.name, until),
        })
    }
}
