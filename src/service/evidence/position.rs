//! The `Comb-Position` header, with which a worker reveals that the log has gone back in time.
//!
//! The value is a run, a seq, a time and their HMAC under the log's id. A position of another log shows that this daemon has replaced
//! that one, as an empty daemon or the source of a restore does. It cannot be verified, so from a caller that is limited
//! to some queues it begins only the lookups. That caller could otherwise invent one in order to hold the work of others.

use std::sync::atomic::Ordering;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use crate::broker::evidence::lost_interval::runs::CheckPosition;
use crate::format::attribute::lost_interval::{Position, SINCE_FORMAT};
use crate::service::{Error, Service};
use crate::types::{LogId, Seq, WallTime};

fn key(log: LogId) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &log.0.to_le_bytes())
}

/// The position in a header, the text that is signed, and the signature.
fn parse(header: &str) -> Option<(Position, &str, [u8; 32])> {
    let (signed, signature) = header.rsplit_once('.')?;
    let signature = URL_SAFE_NO_PAD.decode(signature).ok()?.try_into().ok()?;
    Some((Position::parse(signed)?, signed, signature))
}

impl Service {
    /// Begins the lookup period if the log lacks the position in this header. Only the first request of a worker in each run of
    /// the broker needs the storage thread.
    pub(crate) async fn check_position(&self, header: &str) -> Result<(), Error> {
        let (run, last) = (self.status.run.load(Ordering::Acquire), Seq(self.status.positions().2));
        let seen = parse(header);
        let is_current = seen.is_none_or(|(seen, ..)| seen.run.0 == run && seen.seq <= last);
        if (run > 0 && is_current) || self.status.format_version() < SINCE_FORMAT {
            return Ok(());
        }
        let key = key(self.handle()?.log());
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
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&key(handle.log()), signed.as_bytes()));
        Some(format!("{signed}.{signature}"))
    }
}
