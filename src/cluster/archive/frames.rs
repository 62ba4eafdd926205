//! Verifies a segment or cursor file as it streams to or from the archive, so that the checked bytes are the copied ones.

use bytes::{Buf as _, BytesMut};
use comb_storage::format::file_header::{FileHeader, FileKind};
use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, body_hash, chain_after};
use comb_storage::io::BLOCK_BYTES;
use comb_storage::log::Resume;
use comb_storage::log::files::is_blank;
use comb_storage::types::{FileNumber, LogId, Seq};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Every complete frame so far is valid.
    Open,
    Sealed,
    /// One block that is no frame, then zeros. A crash can leave that in place of a seal.
    Unsealed,
    Corrupt,
}

pub(super) struct Frames {
    log: LogId,
    kind: FileKind,
    number: FileNumber,
    /// The start of an incomplete frame.
    pending: BytesMut,
    pub(super) header: Option<FileHeader>,
    /// The place after the last valid frame.
    pub(super) resume: Resume,
    pub(super) records: u64,
    pub(super) end: End,
}

impl Frames {
    pub(super) fn new(log: LogId, kind: FileKind, number: FileNumber) -> Frames {
        let resume = Resume { position: 0, chain: 0, frames: 0, last_seq: Seq(0) };
        Frames {
            log,
            kind,
            number,
            pending: BytesMut::new(),
            header: None,
            resume,
            records: 0,
            end: End::Open,
        }
    }

    /// Checks the next blocks of the file.
    pub(super) fn feed(&mut self, blocks: &[u8]) {
        for block in blocks.chunks(BLOCK_BYTES) {
            match self.end {
                End::Open => {
                    self.pending.extend_from_slice(block);
                    if self.advance().is_none() {
                        let may_be_seal = self.header.is_some() && self.pending.len() == BLOCK_BYTES;
                        self.end = if may_be_seal { End::Unsealed } else { End::Corrupt };
                    }
                }
                End::Unsealed if is_blank(block) => {}
                End::Unsealed => self.end = End::Corrupt,
                End::Sealed | End::Corrupt => return,
            }
        }
    }

    /// Consumes the pending bytes if they are complete. `None` if they are invalid.
    fn advance(&mut self) -> Option<()> {
        if let Some(file) = &self.header {
            let (head, rest) = self.pending.split_at_checked(FRAME_HEADER_BYTES)?;
            let frame = FrameHeader::decode(head, self.number).ok().filter(|frame| {
                frame.chain == self.resume.chain && frame.frame_bytes() <= file.max_frame_bytes
            })?;
            let Some(body) = rest.get(..frame.body_bytes as usize) else { return Some(()) };
            if body_hash(self.log, self.number, frame.seq, body) != frame.body_hash {
                return None;
            }
            self.resume.chain = chain_after(head);
            self.resume.frames += 1;
            self.resume.last_seq = self.resume.last_seq.max(frame.seq);
            self.records += u64::from(frame.records);
            if frame.kind == FrameKind::Seal {
                self.end = End::Sealed;
            }
        } else {
            self.header = FileHeader::decode(&self.pending, self.kind, self.number)
                .ok()
                .filter(|it| it.log == self.log);
            self.resume.chain = chain_after(&self.header?.encode());
        }
        self.resume.position += self.pending.len() as u64;
        self.pending.advance(self.pending.len());
        Some(())
    }
}
