//! Validates schedules, and describes stored ones.

use comb_broker::timers::recurring::warnings::ambiguities;
pub(crate) use comb_broker::timers::{Action, ListSchedules};
use comb_broker::timers::{Calendar, ControlSchedule, DeclareSchedule, Pending, Recurring, split_zone};
use comb_storage::format::headers::split_headers;
use comb_storage::format::recurrence::{CatchUp, Rule};
use comb_storage::types::DEFAULT_PARTITION;
use serde::Serialize;
use serde_json::value::RawValue;

use super::batch::{Item, PushBatch};
use super::error::clip;
#[cfg(test)]
use super::headers::Headers;
use super::headers::{self};
use super::inflight::account::charge;
use super::json::schema::Timestamp;
use super::json::{Count, Text, document, envelope, given, payload_depth};
use super::{Error, ErrorKind, Service};

const NAME_BYTES_MAX: usize = 200;
const CRON_BYTES_MAX: usize = 512;
const EVERY_SECONDS_MAX: u64 = 366 * 86_400;

/// Every occurrence writes the payload twice.
const PAYLOAD_BYTES_MAX: usize = 64 << 10;

/// A page of a listing ends after this many bytes of schedules.
const PAGE_BYTES: u64 = 1 << 20;

/// A listing lets other requests run after describing this many schedules.
const DESCRIBED_AT_ONCE: usize = 8;

envelope!(
    /// A recurring message. It needs either `cron` or `everySeconds`.
    strict ScheduleRequest {
        /// Minute, hour, day of month, month and day of week. With six fields, the first is the second.
        /// Sunday is 0 or 7. A time zone can follow.
        /// Names such as `mon-fri`, and `L`, `W`, `#` and `@daily` are accepted. If both day fields are set, either
        /// one matches.
        "cron" cron: Option<Text<'a>> => {"maxLength": CRON_BYTES_MAX},
        /// The IANA time zone of `cron`. The default is UTC.
        "timezone" timezone: Option<Text<'a>>,
        /// The interval. Occurrences are its multiples since 1970.
        "everySeconds" every_seconds: Option<Count> => {"minimum": 1, "maximum": EVERY_SECONDS_MAX},
        /// Any JSON of up to 64 KiB. The default is `{}`.
        "payload" payload: &'a RawValue,
        /// Up to 64 strings and 8 KiB that are delivered with each message.
        "headers" headers: &'a RawValue as Option<Headers>,
        /// The default is `Default`.
        "partition" partition: Option<Text<'a>>,
        /// Which missed occurrences are stored: the last `one` (the default), `all` of the last 100, or `none`.
        /// If the wall clock jumps forward, the skipped occurrences count as one, even with `all`; after a
        /// correction they run at their time, except the one that ran early. The schedule waits out a backward jump
        /// of up to a minute. After a longer one it continues from the new time, and its latest occurrence does not
        /// repeat. After a restore, the time since the restored point counts as missed, and under a contract those
        /// messages are in doubt.
        "catchUp" catch_up: Option<Text<'a>> => {"enum": ["one", "all", "none", null]},
        /// Skip an occurrence while a consumer group has not finished the previous one.
        /// It also skips while the queue has no group. A message that is being retried is unfinished; a dead letter
        /// or a parked message is finished.
        "skipIfUnfinished" skips_unfinished: Option<bool>,
    }
);

/// A schedule and its progress.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct Schedule {
    pub(crate) queue: String,
    pub(crate) name: String,
    cron: Option<String>,
    timezone: Option<String>,
    every_seconds: Option<u32>,
    /// When it runs, in words. The wording can change.
    description: Option<String>,
    /// Absent if its encryption key is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<Box<RawValue>>,
    #[cfg_attr(test, schemars(with = "Option<Headers>"))]
    headers: Option<Box<RawValue>>,
    partition: Option<String>,
    catch_up: &'static str,
    skip_if_unfinished: bool,
    pub(crate) paused: bool,
    /// The next three occurrences, or none while it is paused. The first is in the past while it is blocked.
    next_runs: Vec<Timestamp>,
    last_run: Option<ScheduleRun>,
    /// The occurrences that were skipped since the last run.
    skipped: u64,
    /// Why it stores no messages now.
    last_error: Option<String>,
    created_at: Timestamp,
    /// What may surprise its author, such as an expression that other cron programs read differently.
    pub(crate) warnings: Vec<String>,
}

/// A message that a schedule has stored.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ScheduleRun {
    at: Timestamp,
    transaction_id: String,
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, "bad_schedule", text)
}

impl Service {
    fn describe_schedule(&self, Pending { row, failure }: &Pending) -> Result<Schedule, Error> {
        charge(4 * row.value().len() + 8192)?;
        let schedule = Recurring::of(row).ok_or_else(|| Error::internal("a stored schedule is invalid"))?;
        let (timer, recurrence, rule) = (schedule.timer, schedule.recurrence, schedule.recurrence.rule);
        let (calendar, content) = (Calendar::of(&rule), schedule.content(self.status.encryption.keys()));
        let (headers, payload) = content.as_deref().map(split_headers).unwrap_or_default();
        let later = calendar.iter().zip(schedule.next()).flat_map(|(calendar, next)| calendar.after(next));
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let now = self.wall_time()?;
        Ok(Schedule {
            queue: timer.queue.to_owned(),
            name: timer.key.to_owned(),
            cron: text(rule.cron),
            timezone: text(rule.timezone),
            every_seconds: Some(rule.every_seconds).filter(|seconds| *seconds > 0),
            description: calendar.as_ref().ok().map(Calendar::describe),
            payload: serde_json::from_slice(payload).ok(),
            headers: serde_json::from_slice(headers).ok(),
            partition: text(timer.partition).filter(|name| name != DEFAULT_PARTITION),
            catch_up: rule.catch_up.name(),
            skip_if_unfinished: rule.skips_unfinished,
            paused: recurrence.is_paused,
            next_runs: schedule.next().into_iter().chain(later).take(3).map(Timestamp).collect(),
            last_run: recurrence.last_run.map(|run| ScheduleRun {
                at: Timestamp(run.at),
                transaction_id: run.transaction_id.to_owned(),
            }),
            skipped: recurrence.skipped,
            last_error: (failure.as_ref().map(|failure| failure.error.to_string()))
                .or_else(|| calendar.as_ref().err().cloned())
                .or_else(|| content.as_ref().err().map(ToString::to_string)),
            created_at: Timestamp(timer.created),
            warnings: calendar.as_ref().map(|calendar| calendar.warnings(&rule, now)).unwrap_or_default(),
        })
    }

    fn schedule_task(
        &self,
        queue: &str,
        name: &str,
        sent: &ScheduleRequest<'_>,
    ) -> Result<DeclareSchedule, Error> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len())
            || name.contains(|it: char| it == '/' || it.is_control())
        {
            return Err(invalid(format!(
                "a schedule's name must have 1 to {NAME_BYTES_MAX} bytes, without slashes and control characters"
            )));
        }
        let (cron, timezone) = (given(&sent.cron).map(str::trim), given(&sent.timezone).map(str::trim));
        let (cron, timezone, every_seconds) = match (cron, timezone, sent.every_seconds.flatten()) {
            (Some(cron), ..) if cron.len() > CRON_BYTES_MAX => {
                return Err(invalid(format!("cron exceeds {CRON_BYTES_MAX} bytes; use ranges and steps")));
            }
            (Some(cron), zone, None) => {
                // The zone is stored in its own field, where earlier versions expect it.
                let (cron, inline) = split_zone(cron);
                let zone = clip(zone.or(inline).unwrap_or("UTC"), 100);
                if let Some(inline) = inline.filter(|inline| !inline.eq_ignore_ascii_case(zone)) {
                    return Err(invalid(format!(
                        "cron names the time zone {inline:?}, but timezone is {zone:?}; remove one of them"
                    )));
                }
                (cron, zone, 0)
            }
            (None, None, Some(Count(seconds @ 1..=EVERY_SECONDS_MAX))) => ("", "", seconds as u32),
            (None, None, Some(_)) => {
                return Err(invalid(format!("everySeconds must be from 1 to {EVERY_SECONDS_MAX}")));
            }
            (None, Some(_), Some(_)) => {
                return Err(invalid(
                    "everySeconds has no time zone; remove timezone, or use cron for a time of day",
                ));
            }
            _ => return Err(invalid("a schedule needs exactly one of cron and everySeconds")),
        };
        let catch_up = given(&sent.catch_up).unwrap_or("one");
        let catch_up = CatchUp::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(catch_up));
        let payload = sent.payload.map_or("{}", RawValue::get);
        if payload.len() > PAYLOAD_BYTES_MAX {
            let text = format!("payload exceeds {PAYLOAD_BYTES_MAX} bytes; send a reference to the data");
            return Err(Error::new(ErrorKind::TooLarge, "payload_too_large", text));
        }
        let mut batch = PushBatch::new(self.handle()?, &self.config.limits);
        let item = Item {
            queue,
            partition: given(&sent.partition).unwrap_or_default(),
            transaction_id: name,
            id: None,
            trace: None,
            payload: document(payload.as_bytes(), payload_depth(&self.config.limits)).map_err(invalid)?,
            headers: headers::sent(sent.headers),
        };
        batch.put(item, format_args!("schedule"))?;
        Ok(DeclareSchedule {
            name: name.to_owned(),
            cron: cron.split_whitespace().collect::<Vec<_>>().join(" "),
            timezone: timezone.to_owned(),
            every_seconds,
            catch_up: catch_up.ok_or_else(|| invalid("catchUp must be one, all or none"))?,
            skips_unfinished: sent.skips_unfinished.flatten().unwrap_or(false),
            message: batch.finish().0.pop().expect("one item makes one group"),
            is_dry_run: false,
        })
    }

    /// Creates or changes a schedule. Returns `created`, `updated` or `unchanged`, and the schedule.
    pub(crate) async fn declare_schedule(
        &self,
        (queue, name): (&str, &str),
        sent: &ScheduleRequest<'_>,
        is_dry_run: bool,
    ) -> Result<(&'static str, Schedule), Error> {
        let task = DeclareSchedule { is_dry_run, ..self.schedule_task(queue, name, sent)? };
        if Calendar::of(&task.rule()).map_err(invalid)?.after(self.wall_time()?).next().is_none() {
            return Err(invalid(format!(
                "cron {:?} never fires; check its day of month and month, and whether a clock change skips its hour",
                task.cron
            )));
        }
        if let Some(cause) = ambiguities(&task.cron).first() {
            return Err(invalid(format!("cron {:?} is ambiguous: {cause}", task.cron)));
        }
        let gives_up = |old: Rule<'_>| {
            let has_new_times = (old.cron, old.timezone, old.every_seconds)
                != (&*task.cron, &*task.timezone, task.every_seconds);
            has_new_times || (old.catch_up == CatchUp::All && task.catch_up != CatchUp::All)
        };
        if self.has_waiting_run(queue, name, gives_up).await.unwrap_or(false) {
            super::ignored::hint(
                "schedule",
                "is changed in a way that gives up runs that are due and waiting; if they are needed, start them with \
                 `combctl schedules run`",
            );
        }
        let (status, stored) = self.change(task).await??;
        let schedule = self.describe_schedule(&stored)?;
        if !is_dry_run && status != "unchanged" {
            for warning in &schedule.warnings {
                tracing::warn!(queue, schedule = name, "a schedule may not run as intended: {warning}");
            }
        }
        Ok((status, schedule))
    }

    /// Whether a run of a schedule is due and waiting, and its rule `matches`.
    async fn has_waiting_run(
        &self,
        queue: &str,
        name: &str,
        matches: impl FnOnce(Rule<'_>) -> bool,
    ) -> Result<bool, Error> {
        let read = ControlSchedule { queue: queue.to_owned(), name: name.to_owned(), action: Action::Read };
        let (Some(Ok(stored)), now) = (self.run(read).await?, self.wall_time()?) else { return Ok(false) };
        let waiting = Recurring::of(&stored.row).filter(|it| it.next().is_some_and(|due| due <= now));
        Ok(waiting.is_some_and(|it| matches(it.recurrence.rule)))
    }

    pub(crate) async fn control_schedule(
        &self,
        queue: String,
        name: String,
        action: Action,
    ) -> Result<Schedule, Error> {
        if action == Action::Pause && self.has_waiting_run(&queue, &name, |_| true).await? {
            super::ignored::hint(
                "pause",
                "gives up the runs that were due and waiting; if they are needed, start them with `combctl schedules run`",
            );
        }
        match self.change(ControlSchedule { queue, name, action }).await? {
            Some(Ok(stored)) => self.describe_schedule(&stored),
            Some(Err(cause)) => {
                Err(Error::conflict("schedule_blocked", format!("no message was stored: {cause}")))
            }
            None => Err(Error::missing(
                "schedule_not_found",
                "the queue has no schedule with this name; `combctl schedules list` shows them",
            )),
        }
    }

    /// Up to `limit` schedules, and whether there are more. `page` must ask for one more.
    pub(crate) async fn schedules(
        &self,
        page: ListSchedules,
        limit: usize,
    ) -> Result<(Vec<Schedule>, bool), Error> {
        let (found, mut bytes) = (self.run(page).await?, 0);
        let mut listed = Vec::new();
        for stored in found.iter().take(limit) {
            listed.push(self.describe_schedule(stored)?);
            bytes += stored.row.memory_bytes();
            if bytes >= PAGE_BYTES {
                break;
            }
            if listed.len().is_multiple_of(DESCRIBED_AT_ONCE) {
                tokio::task::yield_now().await;
            }
        }
        let is_truncated = listed.len() < found.len();
        Ok((listed, is_truncated))
    }
}
