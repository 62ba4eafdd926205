//! Commit and recovery on real files.

mod poison;
mod recovery;
