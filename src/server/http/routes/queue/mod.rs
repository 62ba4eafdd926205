//! Producing and consuming messages.

pub(super) mod ack;
mod ack_and_pop;
mod import;
mod lease;
pub(crate) mod pop;
pub(crate) mod push;
mod reads;
mod register;
pub(super) mod subscription;
mod transaction;
mod workers;

use crate::http::routing::Route;

pub(super) fn routes() -> Vec<Route> {
    [
        push::routes(),
        import::routes(),
        pop::routes(),
        ack::routes(),
        ack_and_pop::routes(),
        lease::routes(),
        workers::routes(),
        register::routes(),
        transaction::routes(),
        reads::routes(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
