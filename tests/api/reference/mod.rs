//! Acknowledgement as an offset commit, statement by statement, against the real daemon over HTTP.
//!
//! One test per statement, named after it. `RULES.md` numbers the statements and names the tests; the tidy
//! test holds the two together.

mod cursor;
mod leases;
mod outcomes;
mod patterns;
mod repeats;
mod resolution;
mod signals;
mod wire;
