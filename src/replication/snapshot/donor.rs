//! Serves images of the data directory.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::{CHUNK_BYTES, IDLE_TIMEOUTS};
use crate::engine::Layout;
use crate::engine::export::Export;
use crate::io::{Clock, Fs, IdSource};
use crate::replication::api::{Channel, NodeId};
use crate::replication::messages::{OpenData, Outlets, Request};
use crate::replication::wire::{Body, Fetch, Image, Sender};

struct Session {
    id: u64,
    image: u64,
    export: Export,
    data: Arc<OpenData>,
    used_us: u64,
}

pub(in crate::replication) struct Donor<F> {
    fs: F,
    layout: Layout,
    clock: Clock,
    ids: IdSource,
    idle_us: u64,
    outlets: Outlets,
    /// One per receiver.
    sessions: BTreeMap<NodeId, Session>,
}

impl<F: Fs> Donor<F> {
    pub(in crate::replication) fn new(
        fs: F,
        layout: Layout,
        (clock, ids): (Clock, IdSource),
        election_ms: u64,
        outlets: Outlets,
    ) -> Self {
        Donor {
            fs,
            layout,
            clock,
            ids,
            idle_us: IDLE_TIMEOUTS * election_ms * 1000,
            outlets,
            sessions: BTreeMap::new(),
        }
    }

    /// Releases the files of abandoned transfers.
    pub(in crate::replication) fn expire(&mut self) {
        let now_us = self.clock.boot_us();
        self.sessions.retain(|_, session| now_us < session.used_us + self.idle_us);
    }

    pub(in crate::replication) fn serve(&mut self, request: &Request) {
        let Request { me, from, session, .. } = request;
        if request.request == Fetch::Done {
            self.sessions.retain(|_, open| open.id != *session);
            return;
        }
        let response = self.respond(request).unwrap_or_else(|error| {
            tracing::warn!(to = &*from.address, "cannot serve a snapshot: {error}");
            None
        });
        let body = Body::Image { session: *session, response: response.unwrap_or(Image::Unavailable) };
        // The cluster may have committed a newer version since the request was queued.
        let format =
            self.sessions.get(&from.id).map_or(me.format, |session| session.export.format.max(me.format));
        self.outlets.send(&Sender { format, ..me.clone() }, from.id, &from.address, Channel::Bulk, body);
    }

    fn respond(
        &mut self,
        Request { from, session: id, request, data, .. }: &Request,
    ) -> io::Result<Option<Image>> {
        let is_open = self.sessions.get(&from.id).is_some_and(|session| session.id == *id);
        if let (Fetch::List { seq }, Some(data), false) = (request, data, is_open)
            && data.durable() >= *seq
        {
            let export = Export::take(&self.fs, &self.layout, data.status.pins(), || data.durable())?;
            tracing::info!(to = &*from.address, seq = export.seq.0, "sending a snapshot");
            self.sessions.insert(
                from.id,
                Session { id: *id, image: self.ids.random_u64(), export, data: Arc::clone(data), used_us: 0 },
            );
        }
        let Some(session) = self.sessions.get_mut(&from.id).filter(|session| session.id == *id) else {
            return Ok(None);
        };
        session.used_us = self.clock.boot_us();
        let export = &session.export;
        let image = match *request {
            Fetch::Read { image, .. } if image != session.image => return Ok(None),
            Fetch::Read { file, position, .. } => Image::Chunk {
                file,
                position,
                bytes: export.read(&self.fs, file as usize, position, CHUNK_BYTES)?,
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
