//! Detects, shows, declares and releases a lost interval, and ends its lookup period.
//!
//! With the `Comb-Position` header, a worker reveals that the log has gone back in time. The value is a run, a seq, a
//! time and their HMAC under the log's id. A position of another log shows that this daemon has replaced that one, as
//! an empty daemon or the source of a restore does. It cannot be verified, so from a caller that is limited to some
//! queues it begins only the lookups. That caller could otherwise invent one in order to hold the work of others.

use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use comb_broker::evidence::{CheckPosition, EndPeriod, HeldGroup, Loss, Release, ReportLoss, ShowLoss};
pub(crate) use comb_broker::evidence::{LossCause, LossReport, Released};
use comb_broker::protocol::{ContractQuery, ContractView, StartRequest};
use comb_storage::format::attribute::Position;
use comb_storage::types::{LogId, Seq, WallTime};
use ring::hmac;

use super::steps;
use crate::service::json::wire_time;
use crate::service::{Error, Service};

fn signing_key(log: LogId) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &log.0.to_le_bytes())
}

/// The position in a header, the text that is signed, and the signature.
fn parse_position(header: &str) -> Option<(Position, &str, [u8; 32])> {
    let (signed, signature) = header.rsplit_once('.')?;
    let signature = URL_SAFE_NO_PAD.decode(signature).ok()?.try_into().ok()?;
    Some((Position::parse(signed)?, signed, signature))
}

impl Service {
    /// The lookup period, and the matching groups whose lost interval has not been released.
    pub(crate) async fn lost_interval(&self, query: ContractQuery) -> Result<LossReport, Error> {
        self.run(ShowLoss::new(query, true)).await
    }

    /// The messages of the matching groups that will be held when they are delivered.
    pub(crate) async fn undelivered_in_doubt(&self, query: ContractQuery) -> Result<u64, Error> {
        Ok(self.run(ShowLoss::new(query, false)).await?.groups.iter().map(|group| group.undelivered).sum())
    }

    /// Treats the present state as the result of a restore.
    pub(crate) async fn declare_lost_interval(&self, by: &str, reason: &str) -> Result<(), Error> {
        let (by, reason) = (steps::value(&"", "by", by)?, steps::value(&"", "reason", reason)?);
        self.run(ReportLoss::new(Loss::certain(LossCause::Declared))).await?;
        tracing::warn!(?by, ?reason, "a lost interval was declared");
        Ok(())
    }

    /// Returns whether there was a period to end.
    pub(crate) async fn end_lookup_period(&self) -> Result<bool, Error> {
        self.check_reconciler("")?;
        let has_ended = self.run(EndPeriod).await?;
        if has_ended {
            tracing::warn!("the lookup period was ended");
        }
        Ok(has_ended)
    }

    /// The same contract may have existed in the lost interval, under another name, with an earlier start or with another key.
    pub(super) async fn warning_after_restore(
        &self,
        view: &ContractView,
        start: StartRequest,
    ) -> Option<String> {
        let (queue, group) = (&view.queue, &view.group);
        let LossReport { period, groups, .. } = self.run(ShowLoss::new(query_for(view), false)).await.ok()?;
        let period = period.filter(|period| !period.may_be_move && period.first_since < view.changed)?;
        let (held, starts_at_new) = (groups.first(), view.version == 1 && start == StartRequest::New);
        let text = match held.and_then(|held| held.predecessor.as_ref()) {
            Some(former) => format!(
                "the data was restored, and group {former:?} has no workers yet. Until it has, all work of {group:?} is held, \
                 because no lookup would find an effect from before a lost rename; see docs/RESTORE.md"
            ),
            None if held.is_some_and(|held| held.has_changed_key) => format!(
                "the data was restored, and the key or scope of group {group:?} has changed since. No lookup finds an effect \
                 under the earlier key, so compare held and resent work with the provider's records; see docs/RESTORE.md"
            ),
            None if starts_at_new && held.is_some_and(|held| held.undelivered > 0) => format!(
                "the data was restored, and group {group:?} may have existed in the lost interval, so it receives the messages \
                 since then as held work. If the group is really new, skip them with `combctl groups seek` before you release it"
            ),
            None if starts_at_new && !period.is_fresh => format!(
                "the data was restored, and group {group:?} skips the messages that were stored since then. If it existed in \
                 the lost interval, stop its workers, run `combctl groups seek` with --to-time {}, and then \
                 `combctl contracts declare-restore`",
                wire_time(period.first_since)
            ),
            None => return None,
        };
        tracing::warn!(?queue, ?group, "{text}");
        Some(text)
    }

    /// Lets the held work of a group run.
    pub(crate) async fn release_lost_interval(
        &self,
        queue: String,
        group: String,
        by: &str,
        reason: &str,
        revision: Option<&str>,
    ) -> Result<Released, Error> {
        let (by, reason) = (steps::value(&"", "by", by)?, steps::value(&"", "reason", reason)?);
        let view = self.contract(queue, group).await?;
        self.check_reconciler(&view.contract.reconciler)?;
        let report = self.lost_interval(query_for(&view)).await?;
        report.groups.first().map_or(Ok(()), check_provider_keys)?;
        let task =
            Release::new(view.ids.1, by.to_owned(), reason.to_owned()).only_if(query_for(&view), revision);
        let released = self.run(task).await?;
        let released = released.map_err(steps::rejected)?;
        tracing::warn!(queue = ?view.queue, group = ?view.group, ?by, ?reason, released = released.operations, "the lost interval of a restore was released");
        Ok(released)
    }

    /// Begins the lookup period if the log lacks the position in this header. Only the first request of a worker in each run of
    /// the broker needs the storage thread.
    pub(crate) async fn check_position(&self, header: &str) -> Result<(), Error> {
        let (run, last) = (self.status.run.load(Ordering::Acquire), Seq(self.status.positions().2));
        let seen = parse_position(header);
        let is_current = seen.is_none_or(|(seen, ..)| seen.run.0 == run && seen.seq <= last);
        if run > 0 && is_current {
            return Ok(());
        }
        let key = signing_key(self.handle()?.log());
        let is_scoped = self.caller().is_some_and(|caller| caller.scope().is_some());
        let is_trusted = !is_scoped
            || seen.is_some_and(|(_, signed, signature)| {
                hmac::verify(&key, signed.as_bytes(), &signature).is_ok()
            });
        if let Some(run) = self.run(CheckPosition::new(seen.map(|(seen, ..)| seen), is_trusted, last)).await?
        {
            self.status.run.store(run.0, Ordering::Release);
        }
        Ok(())
    }

    /// The header for a response. Call `check_position` first.
    pub(crate) fn position(&self) -> Option<String> {
        let run = Some(self.status.run.load(Ordering::Acquire)).filter(|run| *run > 0)?;
        let handle = self.handle().ok()?;
        let (seq, issued) = (Seq(self.status.positions().1), WallTime(handle.ids().wall_us()));
        let signed = Position { run: WallTime(run), seq, issued }.to_string();
        // The worker libraries ignore a value of 100 characters or more.
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&signing_key(handle.log()), signed.as_bytes()));
        Some(format!("{signed}.{signature}"))
    }
}

fn query_for(view: &ContractView) -> ContractQuery {
    ContractQuery { queue: Some(view.queue.to_string()), group: Some(view.group.to_string()) }
}

/// Rejects a release after which lookups would ask for the wrong keys.
fn check_provider_keys(held: &HeldGroup) -> Result<(), Error> {
    let group = &held.group;
    let text = match &held.predecessor {
        Some(former) => format!(
            "group {former:?} has had no worker since the restore. If it was renamed to {group:?} in the lost interval, this release \
             would repeat its effects: stop the workers, remove {group:?} with `combctl groups delete --force`, and repeat the rename. \
             Otherwise start the workers of {former:?} or release it first"
        ),
        None if held.has_changed_key && held.operations + held.undelivered > 0 => format!(
            "the key or scope of group {group:?} has changed since the restore, so this release would repeat the effects that \
             happened under the earlier key. Compare the held operations with the provider's records, and run `combctl operations \
             reconcile` for each"
        ),
        None => return Ok(()),
    };
    Err(Error::conflict("provider_keys_changed", text))
}
