//! Verifies files, and repairs segments from another copy (`docs/adr/0061`).

mod mend;
mod survey;
mod suspects;

pub use self::mend::{Excerpt, Flaw, Mend, MendStep};
pub use self::survey::{FrameId, ValidPrefix, indexed_runs, is_valid_stub, open_checkpoint, open_index};
pub use self::suspects::{Suspect, Suspects};
