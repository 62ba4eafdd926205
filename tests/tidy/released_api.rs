//! Compiles only while the library has the public API of every release; see `docs/development/COMPATIBILITY.md`.

#![allow(warnings, unsafe_op_in_unsafe_fn, clippy::all, reason = "generated code that is never run")]

mod v0_1_0 {
    include!("../fixtures/release/0.1.0/public_api.in");
}

mod v0_2_0 {
    include!("../fixtures/release/0.2.0/public_api.in");
}

mod v0_3_0 {
    include!("../fixtures/release/0.3.0/public_api.in");
}

mod v0_4_0 {
    include!("../fixtures/release/0.4.0/public_api.in");
}
