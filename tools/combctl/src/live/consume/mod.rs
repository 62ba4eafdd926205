//! `combctl pop` and `ack`. A receipt carries what an ack needs from one command to the other.

mod ack;
mod pop;
mod receipt;

pub(crate) use self::ack::Ack;
pub(crate) use self::pop::Pop;
