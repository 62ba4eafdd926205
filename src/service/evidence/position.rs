//! The `Comb-Position` header, with which a worker reveals that the log has gone back in time.
//!
//! The value is a run, a seq and an HMAC of both under the log's id. A position of another log shows that this daemon has replaced
//! that one, as an empty daemon or the source of a restore does. It cannot be verified, so it is ignored from a caller that is
//! limited to some queues, who could otherwise invent one in order to hold the work of others.

use std::sync::atomic::Ordering;

use ring::hmac;

use crate::broker::evidence::lost_interval::runs::{CheckPosition, Position};
use crate::format::attribute::lost_interval::SINCE_FORMAT;
use crate::service::{Error, Service};
use crate::types::{LogId, Seq, WallTime};

fn key(log: LogId) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &log.0.to_le_bytes())
}

/// The position in a header, the text that is signed, and the signature.
fn parse(header: &str) -> Option<(Position, &str, [u8; 32])> {
    let (signed, hex) = header.rsplit_once('.')?;
    let signature = base16ct::lower::decode(hex, &mut [0; 32]).ok()?.try_into().ok()?;
    let (run, seq) = signed.split_once('.')?;
    let [run, seq] = [run, seq].map(|number| u64::from_str_radix(number, 16).ok());
    Some((Position { run: WallTime(run?), seq: Seq(seq?) }, signed, signature))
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
        let seen = seen.filter(|(_, signed, signature)| {
            !is_scoped || hmac::verify(&key, signed.as_bytes(), signature).is_ok()
        });
        if let Some(run) = self.run(CheckPosition::new(seen.map(|(seen, ..)| seen), last)).await? {
            self.status.run.store(run.0, Ordering::Release);
        }
        Ok(())
    }

    /// The header for a response. Call `check_position` first.
    pub(crate) fn position(&self) -> Option<String> {
        let run = Some(self.status.run.load(Ordering::Acquire)).filter(|run| *run > 0)?;
        let signed = format!("{run:x}.{:x}", self.status.positions().1);
        let signature = hmac::sign(&key(self.handle().ok()?.log()), signed.as_bytes());
        let mut text = [0; 64];
        Some(format!("{signed}.{}", base16ct::lower::encode_str(signature.as_ref(), &mut text).ok()?))
    }
}
