//! What is left of an answer where stored messages cannot be read.
//!
//! Invariants:
//! - Damage in one partition keeps nobody from the others.
//! - Under a lease nothing is delivered behind damage: its acknowledgement would pass what nobody has seen.
//! - A lease ends before the damage, so the pop after its acknowledgement reports the damage immediately.

use std::time::Duration;

use bytes::Bytes;
use comb_broker::delivery::ShortenLease;
use comb_broker::encryption::Keyring;
use comb_broker::protocol::{Claim, Piece, PopReply, PopTarget, Source};
use comb_storage::problems::Code;
use comb_storage::sync::Mutex;
use comb_storage::types::Offset;
use tokio::time::Instant;

use super::read::Loaded;
use super::{Error, Service, read};

/// How closely stored messages are looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Whether the bytes of each run are there.
    Runs,
    /// Each message.
    Messages,
}

/// Leaves out of a pop what cannot be read, and hands claims back of which nothing is left.
///
/// # Errors
/// Nothing is left at all; the first thing that cannot be read.
pub(super) async fn leave_out(
    service: &Service,
    target: &PopTarget,
    reply: &mut PopReply,
    loaded: Vec<Loaded>,
    depth: Depth,
) -> Result<Vec<(Piece, Bytes)>, Error> {
    let mut sound = Sound {
        keys: service.keys(),
        corrupt: None,
        parts: Vec::with_capacity(loaded.len()),
        first_error: None,
    };
    let (mut back, mut loaded) = (Vec::new(), loaded.into_iter());
    let mut shortened = Vec::new();
    // What was committed at delivery nobody would get again.
    let goes_on = reply.lease.is_none();
    reply.claims.retain_mut(|claim| {
        let (before, mut is_damaged) = (sound.parts.len(), false);
        for (piece, bytes) in loaded.by_ref().take(claim.pieces.len()) {
            if !is_damaged || goes_on {
                is_damaged |= sound.take(claim, piece, bytes, depth);
            }
        }
        if is_damaged {
            claim.pieces = sound.parts.iter().skip(before).map(|(piece, _)| piece.clone()).collect();
            shortened.extend(claim.pieces.last().map(|piece| (claim.partition, piece.last)));
        }
        if let Some(source) = sound.corrupt.take() {
            let partition = claim.partition_name.as_str();
            let cause = format!(
                "a pop met an unreadable message in partition {partition:?} in the last five minutes"
            );
            let mut problem = Code::UnreadableMessage.because(cause).partition(partition);
            if let PopTarget::Queue(queue) | PopTarget::Partition { queue, .. } = target {
                problem = problem.queue(queue);
            }
            service.status.note_corruption(&source, problem);
        }
        if claim.pieces.is_empty() {
            back.push(claim.partition);
        }
        !claim.pieces.is_empty()
    });
    match sound.first_error {
        Some(error) if sound.parts.is_empty() => return Err(error),
        _ => {}
    }
    if let Some(lease) = reply.lease.filter(|_| !back.is_empty()) {
        service.handle()?.return_some(lease, back);
    }
    if let Some(lease) = reply.lease.filter(|_| !shortened.is_empty()) {
        let shorten = service.handle()?.run(ShortenLease { lease, last: shortened });
        // If this fails, the lease expires instead. The box keeps the future of an ordinary pop small.
        let _ = Box::pin(service.within(Duration::ZERO, shorten)).await;
    }
    Ok(sound.parts)
}

/// Maximum lines about unreadable messages in a minute. Every pop of a blocked partition meets them again.
const LINES_PER_MINUTE: u32 = 100;

/// Whether the log has room for another line about an unreadable message.
pub(super) fn may_log() -> bool {
    static MINUTE: Mutex<Option<(Instant, u32)>> = Mutex::new(None);
    let mut minute = MINUTE.lock();
    minute.take_if(|(began, _)| began.elapsed().as_secs() >= 60);
    let (_, lines) = minute.get_or_insert_with(|| (Instant::now(), 0));
    *lines = lines.saturating_add(1);
    if *lines == LINES_PER_MINUTE + 1 {
        tracing::error!(
            "further unreadable messages are not logged for up to a minute; `combctl verify` lists all"
        );
    }
    *lines <= LINES_PER_MINUTE
}

/// Logs an unreadable message, and adds its position and the remedy to the error.
fn locate(error: Error, claim: &Claim, offset: Offset) -> Error {
    let partition = claim.partition_name.as_str();
    if may_log() {
        tracing::error!(partition, partition_id = %claim.partition, %offset, "a pop cannot deliver an unreadable message");
    }
    let error = if error.is_encryption() || error.is_remote() {
        error
    } else {
        error.followed_by(&format!(
            ". The message is offset {offset} of partition {partition:?}. If `combctl verify` confirms the loss, run \
             `combctl compact --accept-loss`"
        ))
        .with("reason", "corrupt_message")
    };
    error
        .with("partition", partition)
        .with("partitionId", claim.partition.to_string())
        .with("offset", offset.0)
}

/// What can be read.
struct Sound<'a> {
    keys: &'a Keyring,
    /// Where the current claim has corruption, as opposed to a message that does not decrypt.
    corrupt: Option<Source>,
    parts: Vec<(Piece, Bytes)>,
    first_error: Option<Error>,
}

impl Sound<'_> {
    /// Takes what can be read of a piece; whether that is not all. Behind a damaged message its run is not read: the length that
    /// leads to the next one may be what is damaged, and that one would pass for another.
    fn take(&mut self, claim: &Claim, piece: Piece, bytes: Result<Bytes, Error>, depth: Depth) -> bool {
        let mut end = piece.first;
        let (bytes, read) = match (bytes, depth) {
            (Err(error), _) => (Bytes::new(), Err(error)),
            (Ok(bytes), Depth::Runs) => (bytes, Ok(())),
            (Ok(bytes), Depth::Messages) => {
                let read = read::entries(self.keys, &piece, &bytes, |at, _| end = Offset(at).next());
                (bytes, read)
            }
        };
        let Err(error) = read else {
            self.parts.push((piece, bytes));
            return false;
        };
        if !error.is_encryption() && !error.is_remote() {
            self.corrupt = Some(piece.source.clone());
        }
        if end > piece.first {
            self.parts.push((Piece { last: Offset(end.0 - 1), ..piece }, bytes));
        }
        self.first_error.get_or_insert(locate(error, claim, end));
        true
    }
}

/// How many messages there are in these pieces.
pub(super) fn messages(loaded: &[(Piece, Bytes)]) -> u64 {
    loaded.iter().map(|(piece, _)| piece.last.0 + 1 - piece.first.0).sum()
}
