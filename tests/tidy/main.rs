//! Project rules, with one module per kind of rule. Source files are read as lines of text, without a parser.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod broker;
mod documents;
mod problems;
mod sources;
mod system;
mod workspace;
