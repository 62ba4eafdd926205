//! One zstd frame: what it declares, and inflating it into exactly that.

use zstd::bulk::Decompressor;
use zstd::zstd_safe::{find_frame_compressed_size, get_frame_content_size};

/// The first bytes of a zstd frame that holds data.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Flag of a frame whose window is all of what it holds; otherwise a byte for the window follows the flags.
const SINGLE_SEGMENT: u8 = 1 << 5;
/// Largest window that RFC 8878 asks every decoder to take.
const WINDOW_BYTES_MAX: u64 = 8 << 20;

/// The content size that a frame declares, if it does; the bytes must be one whole frame and nothing else. Nothing is
/// inflated.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn declared_size(frame: &[u8]) -> Result<Option<u64>, &'static str> {
    if !frame.starts_with(&MAGIC) {
        return Err("is not a zstd frame");
    }
    match find_frame_compressed_size(frame) {
        Ok(bytes) if bytes == frame.len() => {}
        Ok(_) => return Err("has bytes behind its zstd frame"),
        Err(_) => return Err("is a zstd frame that is damaged or cut off"),
    }
    get_frame_content_size(frame).map_err(|_| "is a zstd frame with a corrupt header")
}

/// Whether every decoder takes a frame: one that inflates bit by bit needs a window as large as the frame says, and refuses
/// more than it is ready to allocate. Here, where all of the result is in memory, that does not matter.
pub(crate) fn has_portable_window(frame: &[u8]) -> bool {
    let [_, _, _, _, flags, window, ..] = frame else { return false };
    if flags & SINGLE_SEGMENT != 0 {
        return declared_size(frame).is_ok_and(|size| size.is_some_and(|size| size <= WINDOW_BYTES_MAX));
    }
    let base = 1_u64 << (10 + (window >> 3));
    base + base / 8 * u64::from(window & 7) <= WINDOW_BYTES_MAX
}

/// Inflates frames, one after the other.
pub(crate) struct ZstdDecompressor(Decompressor<'static>);

impl ZstdDecompressor {
    pub(crate) fn new() -> ZstdDecompressor {
        ZstdDecompressor(Decompressor::default())
    }

    /// Fills `into` with what a frame holds.
    ///
    /// # Errors
    /// What is wrong with it, also when it holds more or less than `into` takes.
    pub(crate) fn inflate(&mut self, frame: &[u8], into: &mut [u8]) -> Result<(), String> {
        let declared = into.len();
        match self.0.decompress_to_buffer(frame, into) {
            Ok(bytes) if bytes == declared => Ok(()),
            Ok(bytes) => Err(format!("inflates to {bytes} bytes and declares {declared}")),
            Err(error) => Err(format!("does not inflate to the {declared} bytes that it declares: {error}")),
        }
    }
}
