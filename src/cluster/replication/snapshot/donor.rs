//! Serves images of the data directory, and parts of segments.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use comb_storage::engine::export::{Export, Invalid};
use comb_storage::engine::{Content, Suspect};
use comb_storage::format::file_header::FileKind;
use comb_storage::io::{Fs, FsFile, OpenMode, ReadAt};
use comb_storage::types::FileNumber;

use super::{CHUNK_BYTES, IDLE_TIMEOUTS};
use crate::replication::api::{Channel, NodeId};
use crate::replication::messages::{Context, OpenData, Request};
use crate::replication::wire::{Body, Fetch, Image, Sender};

struct Session {
    id: u64,
    image: u64,
    export: Export,
    data: Arc<OpenData>,
    used_us: u64,
}

pub(in crate::replication) struct Donor<F> {
    cx: Context<F>,
    /// One per receiver.
    sessions: BTreeMap<NodeId, Session>,
}

impl<F: Fs> Donor<F> {
    pub(in crate::replication) fn new(cx: Context<F>) -> Self {
        Donor { cx, sessions: BTreeMap::new() }
    }

    /// Releases the files of abandoned transfers.
    pub(in crate::replication) fn expire(&mut self) {
        let now_us = self.cx.clock.boot_us();
        self.sessions.retain(|_, session| now_us < session.used_us + IDLE_TIMEOUTS * self.cx.election_us);
    }

    pub(in crate::replication) fn serve(&mut self, request: &Request) {
        let Request { me, from, session, .. } = request;
        self.sessions
            .values_mut()
            .filter(|open| open.id == *session)
            .for_each(|open| open.used_us = self.cx.clock.boot_us());
        let suspect = |suspect| request.data.iter().for_each(|data| data.status.suspects.note(suspect));
        let response = match &request.request {
            Fetch::Done => return self.sessions.retain(|_, open| open.id != *session),
            Fetch::Corrupt { name } => return suspect(Suspect::of(Path::new(&**name))),
            &Fetch::Excerpt { segment, position, bytes } => Ok(self.excerpt(segment, position, bytes).ok()),
            Fetch::List { .. } | Fetch::Read { .. } => self.respond(request),
        };
        let response = response.unwrap_or_else(|error| {
            error
                .get_ref()
                .and_then(|error| error.downcast_ref::<Invalid>())
                .inspect(|it| suspect(Suspect::of(&it.path)));
            tracing::warn!(to = &*from.address, "cannot serve a snapshot: {error}");
            None
        });
        let body = Body::Image { session: *session, response: response.unwrap_or(Image::Unavailable) };
        // The cluster may have committed a newer version since the request was queued.
        let format =
            self.sessions.get(&from.id).map_or(me.format, |session| session.export.format.max(me.format));
        self.cx.outlets.send(&Sender { format, ..me.clone() }, from.id, &from.address, Channel::Bulk, body);
    }

    /// Reads a part of a segment, even if the directory cannot be recovered. The receiver verifies each frame.
    fn excerpt(&self, segment: FileNumber, position: u64, bytes: u64) -> io::Result<Image> {
        let file =
            Content::open(&self.cx.fs, &self.cx.layout.path(FileKind::Segment, segment), OpenMode::Read)?;
        let bytes = bytes.min(file.bytes()?.saturating_sub(position));
        Ok(Image::Excerpt { position, bytes: file.read_at(position, bytes as usize)? })
    }

    fn respond(
        &mut self,
        Request { from, session: id, request, data, .. }: &Request,
    ) -> io::Result<Option<Image>> {
        let is_open = self.sessions.get(&from.id).is_some_and(|session| session.id == *id);
        if let (Fetch::List { seq }, Some(data), false) = (request, data, is_open)
            && data.durable() >= *seq
        {
            let mut export =
                Export::take(&self.cx.fs, &self.cx.layout, data.status.pins(), || data.durable())?;
            export.include_noops(&self.cx.fs)?;
            export.keep_compressed(&self.cx.fs)?;
            tracing::info!(to = &*from.address, seq = export.seq.0, "sending a snapshot");
            self.sessions.insert(
                from.id,
                Session {
                    id: *id,
                    image: self.cx.ids.random_u64(),
                    export,
                    data: Arc::clone(data),
                    used_us: self.cx.clock.boot_us(),
                },
            );
        }
        let Some(session) = self.sessions.get(&from.id).filter(|session| session.id == *id) else {
            return Ok(None);
        };
        let export = &session.export;
        let image = match *request {
            Fetch::Read { image, .. } if image != session.image => return Ok(None),
            Fetch::Read { file, position, .. } => Image::Chunk {
                file,
                position,
                bytes: export.read(&self.cx.fs, file as usize, position, CHUNK_BYTES)?,
            },
            _ => Image::Listing {
                image: session.image,
                superblock: export.superblock.clone().into(),
                files: export.files.clone(),
            },
        };
        // Checked after the read: the next recovery may have changed the files.
        Ok((!session.data.is_closed()).then_some(image))
    }
}
