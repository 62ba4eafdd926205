//! Compiles only while the library has the public API of the last release; see `docs/COMPATIBILITY.md`.

#![allow(warnings, unsafe_op_in_unsafe_fn, clippy::all, reason = "generated code that is never run")]

include!("../fixtures/release/public_api.in");
