//! Inspects and decompresses the zstd frames that clients send. They are unrelated to the frames of the log.

use zstd::bulk::Decompressor;
use zstd::zstd_safe::{find_frame_compressed_size, get_frame_content_size};

/// The first bytes of a zstd frame that holds data.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Flag of a zstd frame whose window is its whole content. Without it, a byte with the window size follows the flags.
const SINGLE_SEGMENT: u8 = 1 << 5;
/// The largest window size that RFC 8878 recommends every decoder to support.
const WINDOW_BYTES_MAX: u64 = 8 << 20;

/// Returns the decompressed size that a zstd frame declares, if it declares one, without decompressing it.
///
/// # Errors
/// `frame` is not exactly one complete zstd frame. The text describes the defect.
pub fn declared_size(frame: &[u8]) -> Result<Option<u64>, &'static str> {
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

/// Returns whether a zstd frame's window is small enough for every client to decompress it.
///
/// A streaming decoder allocates the window, and rejects one above its limit. The daemon itself has no such limit,
/// because it decompresses into one buffer.
pub fn has_portable_window(frame: &[u8]) -> bool {
    let [_, _, _, _, flags, window, ..] = frame else { return false };
    if flags & SINGLE_SEGMENT != 0 {
        return declared_size(frame).is_ok_and(|size| size.is_some_and(|size| size <= WINDOW_BYTES_MAX));
    }
    let base = 1_u64 << (10 + (window >> 3));
    base + base / 8 * u64::from(window & 7) <= WINDOW_BYTES_MAX
}

/// A zstd context that can be reused to decompress many frames.
#[derive(Default)]
pub struct ZstdDecompressor(Decompressor<'static>);

impl ZstdDecompressor {
    /// Decompresses `frame`, which must fill `into` exactly.
    ///
    /// # Errors
    /// The frame is invalid or its content has another size. The text describes the defect.
    pub fn inflate(&mut self, frame: &[u8], into: &mut [u8]) -> Result<(), String> {
        let declared = into.len();
        match self.0.decompress_to_buffer(frame, into) {
            Ok(bytes) if bytes == declared => Ok(()),
            Ok(bytes) => Err(format!("inflates to {bytes} bytes and declares {declared}")),
            Err(error) => Err(format!("does not inflate to the {declared} bytes that it declares: {error}")),
        }
    }
}
