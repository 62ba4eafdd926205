//! Reads the messages of pieces: from memory, or from a segment on a blocking thread.
//!
//! A small pop is read from the page cache on the calling thread, because a blocking thread costs more than the read.

mod batch;

use bytes::{Buf as _, Bytes, BytesMut};
use comb_broker::encryption::{EncryptionError, KeyId, Keyring};
use comb_broker::protocol::{BrokerError, Piece, Source};
use comb_storage::format::DecodeError;
use comb_storage::format::entry::{self, Entry};
use comb_storage::format::headers::split_headers;
use comb_storage::format::packed::Packed;
use comb_storage::format::run::RUN_HEADER_BYTES;
use comb_storage::io::Unavailable;
use comb_storage::types::Offset;

use self::batch::Batch;
use super::evidence::lookup::REPLAY_PREFIX;
use super::inflight::Priority;
use super::{Error, Service, headers};

/// Read at once of a run of which only a part is wanted.
const WINDOW_BYTES: u32 = 1 << 20;

const CACHED_PIECES_MAX: usize = 2;
const CACHED_RUN_BYTES_MAX: u32 = 64 << 10;

/// A decrypted entry whose payload is the pushed document, and its headers.
pub(crate) struct Message<'a> {
    pub(crate) entry: &'a Entry<'a>,
    /// A JSON object, or empty.
    pub(crate) headers: &'a [u8],
    /// The transaction id before the first replay as a JSON string, or empty.
    pub(crate) original_id: &'a [u8],
}

impl Message<'_> {
    /// Calls `then` with the message of a decrypted entry.
    #[inline]
    pub(crate) fn open(entry: &Entry<'_>, then: impl FnOnce(&Message<'_>)) {
        let (headers, payload) = split_headers(entry.payload);
        let stripped = (!headers.is_empty()).then(|| Entry { payload, ..entry.clone() });
        let is_replay = !headers.is_empty() && entry.transaction_id.starts_with(REPLAY_PREFIX);
        let parts = if is_replay { headers::split_original_id(headers) } else { None };
        let (original_id, headers) =
            parts.as_ref().map_or((&[][..], headers), |(id, others)| (*id, others.as_slice()));
        then(&Message { entry: stripped.as_ref().unwrap_or(entry), headers, original_id });
    }
}

impl<'a> std::ops::Deref for Message<'a> {
    type Target = Entry<'a>;

    fn deref(&self) -> &Entry<'a> {
        self.entry
    }
}

/// Bytes that reading the pieces may take, for admission.
pub(crate) fn bytes<'a>(pieces: impl Iterator<Item = &'a Piece>) -> u64 {
    pieces.map(|piece| piece.run.read_bytes()).sum()
}

/// The number of wanted messages.
pub(crate) fn messages<'a>(pieces: impl Iterator<Item = &'a Piece>) -> u64 {
    pieces.map(|piece| piece.last.0 - piece.first.0 + 1).sum()
}

/// The memory that reading and decoding the pieces takes: all stored runs, and the largest one again for decompression
/// and for decryption.
pub(crate) fn memory_bytes<'a>(keys: &Keyring, pieces: impl Iterator<Item = &'a Piece>) -> u64 {
    let (mut held, mut scratch) = (0, 0);
    for piece in pieces {
        let (stored, read) = (u64::from(piece.run.bytes), piece.run.read_bytes());
        // A run that is read in parts stays decompressed.
        held += stored + if piece.inflated.is_some() { read } else { 0 };
        scratch = scratch.max(match piece.run.packing.is_packed() {
            true => read,
            false if keys.is_empty() => stored.min(WINDOW_BYTES.into()),
            false => stored,
        });
    }
    held + scratch
}

/// What `each` makes of the message of a piece that has one. Whoever asks has done something already, so where there is no room in time
/// the outcome is called unknown: `Overloaded` would deny it.
///
/// # Errors
/// An internal error that names file and position (`Error::is_internal`), or a timeout.
pub(crate) async fn one<T>(
    service: &Service,
    piece: Piece,
    mut each: impl FnMut(&Message<'_>) -> T,
) -> Result<T, Error> {
    let seconds = service.config.limits.request_seconds;
    let room = service
        .room_as(memory_bytes(service.keys(), [&piece].into_iter()) + piece.run.read_bytes(), Priority::Drain)
        .await;
    let _room = room.map_err(|_| BrokerError::Timeout { seconds })?;
    let mut made = None;
    for (piece, bytes) in load(vec![piece]).await? {
        entries(service.keys(), &piece, &bytes?, |_, entry| made = Some(each(entry)))?;
    }
    made.ok_or_else(|| {
        Error::internal("the message is not at the position that the index lists; run `combctl verify`")
    })
}

/// A piece, and its bytes or why they cannot be read.
pub(crate) type Loaded = (Piece, Result<Bytes, Error>);

/// How the payload of a row is stored.
#[derive(Clone, Copy, Default)]
pub(crate) struct Stored {
    pub(crate) key: Option<KeyId>,
    /// Why it was not decrypted. The row's payload is then null.
    pub(crate) error: Option<EncryptionError>,
}

/// Calls `each` with every offset of a piece, and its decrypted entry if that can be read.
pub(crate) fn rows(
    keys: &Keyring,
    (piece, loaded): &Loaded,
    mut each: impl FnMut(u64, Option<&Message<'_>>, Stored),
) {
    let mut decryptor = keys.decryptor();
    let mut next = piece.first.0;
    if let Ok(bytes) = loaded {
        // What is wrong with an entry was logged where it was found.
        let _ = stored_entries(piece, bytes, |offset, entry| {
            let payload = decryptor.payload(entry.id, entry.payload);
            let stored = Stored { key: KeyId::of_payload(entry.payload), error: payload.err() };
            let decrypted = Entry { payload: payload.unwrap_or_default(), ..entry.clone() };
            Message::open(&decrypted, |message| each(offset, Some(message), stored));
            next = offset + 1;
        });
    }
    for offset in next..=piece.last.0 {
        each(offset, None, Stored::default());
    }
}

/// The bytes of every piece, each from the beginning of its run at least to its last wanted entry; of packed runs all. One that cannot
/// be read leaves the others alone.
///
/// # Errors
/// An internal error when it was cut short.
pub(crate) async fn load(pieces: Vec<Piece>) -> Result<Vec<Loaded>, Error> {
    if pieces.iter().all(|piece| is_inflated(piece) || matches!(piece.source, Source::Memory(_))) {
        return Ok(load_now(pieces));
    }
    if let Some(loaded) = load_cached(&pieces) {
        return Ok(loaded);
    }
    match comb_broker::tasks::spawn_blocking(move || load_now(pieces)).await {
        // No caller may skip a message because the archive is unavailable.
        Ok(loaded) => {
            match loaded.iter().find_map(|(_, bytes)| bytes.as_ref().err().filter(|it| it.is_remote())) {
                Some(error) => Err(error.clone()),
                None => Ok(loaded),
            }
        }
        Err(error) => Err(Error::internal(format!("the task that reads messages failed: {error}"))),
    }
}

/// Like `load`, but a piece that the archive has lost fails alone, like a corrupt one. An outage still fails all.
pub(crate) async fn load_despite_loss(service: &Service, pieces: Vec<Piece>) -> Result<Vec<Loaded>, Error> {
    match load(pieces.clone()).await {
        Err(error) if error.is_remote() => {}
        result => return result,
    }
    let is_lost = |piece: &Piece| {
        let Source::File { file, .. } = &piece.source else { return false };
        let segment = file.path().to_str().and_then(comb_storage::format::stub::segment_in);
        segment.is_some_and(|segment| service.status.tier.fetcher.is_lost(segment))
    };
    let mut loaded = Vec::with_capacity(pieces.len());
    for piece in pieces {
        match load(vec![piece.clone()]).await {
            Err(error) if is_lost(&piece) => loaded.push((piece, Err(error))),
            result => loaded.extend(result?),
        }
    }
    Ok(loaded)
}

/// As `load`, on the spot.
pub(crate) fn load_now(pieces: Vec<Piece>) -> Vec<Loaded> {
    let batch = Batch::read(&pieces);
    let mut outage = None;
    let load = |(index, piece): (usize, Piece)| {
        let bytes = match (&piece.source, batch.run(index)) {
            _ if is_inflated(&piece) => Ok(Bytes::new()),
            (Source::Memory(bytes), _) => Ok(bytes.clone()),
            (Source::File { .. }, Some(run)) => without_header(&piece, run),
            // Each further read could wait for the archive again.
            (Source::File { .. }, None) => outage.clone().map_or_else(|| read_file(&piece), Err),
        };
        if let Some(error) = bytes.as_ref().err().filter(|error| error.is_remote()) {
            outage = Some(error.clone());
        }
        (piece, bytes)
    };
    pieces.into_iter().enumerate().map(load).collect()
}

/// Checks that the bytes start with the header of the piece's run, and removes it.
fn without_header(piece: &Piece, mut run: Bytes) -> Result<Bytes, Error> {
    piece.run.check_identity(&run).map_err(|error| damaged(piece, 0, &error))?;
    run.advance(RUN_HEADER_BYTES);
    Ok(run)
}

/// Whether somebody inflated the piece's run before: nothing has to be read.
fn is_inflated(piece: &Piece) -> bool {
    piece.inflated.as_ref().is_some_and(|place| place.get().is_some())
}

/// Reads a run, or its beginning when the wanted entries end early.
fn read_file(piece: &Piece) -> Result<Bytes, Error> {
    let Source::File { file, position, bytes } = &piece.source else { return Ok(Bytes::new()) };
    let wanted = piece.last.0.saturating_sub(piece.run.base.0).saturating_add(1);
    let whole = wanted >= u64::from(piece.run.count) || piece.run.packing.is_packed();
    let mut read = BytesMut::new();
    let (mut entries, mut walked) = (0_u64, 0_usize);
    loop {
        let done = u32::try_from(read.len()).unwrap_or(u32::MAX);
        let rest = bytes.saturating_sub(done);
        let window = if whole { rest } else { rest.min(WINDOW_BYTES) };
        // The header comes with the first bytes.
        let header = if done == 0 { RUN_HEADER_BYTES } else { 0 };
        let at = position + u64::from(done) - header as u64;
        let length = window as usize + header;
        let mut got = file.read_at(at, length).map_err(|error| match Unavailable::of(&error) {
            Some(cause) => BrokerError::RemoteUnavailable(cause.clone()).into(),
            None => unreadable(piece, u64::from(done), &format!("cannot be read: {error}")),
        })?;
        if header > 0 {
            got = without_header(piece, got)?;
        }
        if whole {
            return Ok(got);
        }
        if read.is_empty() && entries_end(&got, wanted).is_some() {
            return Ok(got);
        }
        read.reserve(rest as usize);
        read.extend_from_slice(&got);
        while entries < wanted
            && let Some(rest) = read.get(walked..)
            && let Ok(bytes) = entry::skip(rest)
        {
            walked += bytes;
            entries += 1;
        }
        if entries == wanted || read.len() >= *bytes as usize {
            return Ok(read.freeze());
        }
        if got.is_empty() {
            return Err(unreadable(piece, u64::from(done), "ends early"));
        }
    }
}

/// The position after the first `count` entries, if they are complete.
fn entries_end(bytes: &[u8], count: u64) -> Option<usize> {
    (0..count).try_fold(0, |at, _| Some(at + entry::skip(bytes.get(at..)?).ok()?))
}

/// Calls `each` with the offset and the decrypted entry of every wanted message.
///
/// # Errors
/// A message is corrupt, or cannot be decrypted (`Error::is_encryption`). `each` has seen only those before it.
pub(crate) fn entries(
    keys: &Keyring,
    piece: &Piece,
    bytes: &[u8],
    mut each: impl FnMut(u64, &Message<'_>),
) -> Result<(), Error> {
    let mut each = |offset, entry: &Entry<'_>| Message::open(entry, |message| each(offset, message));
    let (mut decryptor, mut decrypted) = (keys.decryptor(), Ok(()));
    let read = stored_entries(piece, bytes, |offset, entry| match KeyId::of_payload(entry.payload) {
        _ if decrypted.is_err() => {}
        None => each(offset, entry),
        Some(_) => decrypted = decryptor.entry(entry).map(|entry| each(offset, &entry)),
    });
    decrypted?;
    read
}

/// Like [`entries`], but payloads stay encrypted, so they must not reach a client.
///
/// # Errors
/// An internal error that names file and position of an entry that is damaged or missing.
pub(crate) fn stored_entries(
    piece: &Piece,
    bytes: &[u8],
    mut each: impl FnMut(u64, &Entry<'_>),
) -> Result<(), Error> {
    let (first, last) = (piece.first, piece.last);
    let each = |offset: Offset, entry: &Entry<'_>| each(offset.0, entry);
    let Some(place) = &piece.inflated else {
        let read = piece.run.messages(bytes, first, last, each);
        return read.map_err(|damage| damaged(piece, damage.at, &damage.error));
    };
    let inflated = match place.get() {
        Some(inflated) => Ok(inflated),
        None => Packed::open(&piece.run, bytes)
            .and_then(|packed| packed.inflate())
            .map(|inflated| place.get_or_init(|| inflated)),
    };
    inflated
        .and_then(|inflated| inflated.messages(piece.run.base, first, last, each))
        .map_err(|error| damaged(piece, 0, &error))
}

/// The zstd frame of a packed run, to be handed out as it is; nothing for a run of entries, and where so little of the run
/// is wanted that a client would inflate most of it in vain.
///
/// # Errors
/// An internal error that names file and position when it is damaged.
pub(crate) fn frame<'a>(piece: &Piece, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, Error> {
    if !piece.run.packing.is_packed() || piece.inflated.is_some() {
        return Ok(None);
    }
    let packed = Packed::open(&piece.run, bytes);
    packed.map(|packed| Some(packed.frame())).map_err(|error| damaged(piece, 0, &error))
}

fn damaged(piece: &Piece, at: u64, error: &DecodeError) -> Error {
    if matches!(&piece.source, Source::File { file, .. } if file.discard_cached()) {
        return BrokerError::RemoteUnavailable(Unavailable::Failed(
            "the local cache returned other bytes than were fetched".to_owned(),
        ))
        .into();
    }
    unreadable(piece, at, &format!("is damaged: {error}"))
}

fn unreadable(piece: &Piece, at: u64, what: &str) -> Error {
    let place = match &piece.source {
        Source::Memory(_) => format!("byte {at} of a run in memory"),
        Source::File { file, position, .. } => {
            format!("{} at position {}", file.path().display(), position + at)
        }
    };
    let (partition, base) = (piece.run.partition, piece.run.base);
    if super::corruption::may_log() {
        tracing::error!(%partition, %base, "stored messages are unreadable: {place} {what}");
    }
    Error::internal(format!(
        "a stored message of partition {partition} {what} ({place}); see the daemon's log"
    ))
}

/// Returns `None` if the pieces are large or need a device read.
fn load_cached(pieces: &[Piece]) -> Option<Vec<Loaded>> {
    let is_small = |piece: &Piece| piece.run.bytes <= CACHED_RUN_BYTES_MAX && !is_inflated(piece);
    if pieces.len() > CACHED_PIECES_MAX || !pieces.iter().all(is_small) {
        return None;
    }
    let load = |piece: &Piece| match &piece.source {
        Source::Memory(bytes) => Some((piece.clone(), Ok(bytes.clone()))),
        Source::File { file, position, bytes } => {
            let run =
                file.try_read_at(position - RUN_HEADER_BYTES as u64, RUN_HEADER_BYTES + *bytes as usize)?;
            Some((piece.clone(), without_header(piece, run)))
        }
    };
    pieces.iter().map(load).collect()
}
