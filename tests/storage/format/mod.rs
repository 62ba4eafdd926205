//! Encoding and decoding of the on-disk structures.

mod golden;
mod impossible;
mod index_file;
mod memory;
mod packed;
mod properties;
