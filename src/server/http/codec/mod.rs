//! Wire forms that several routes share.

pub(crate) mod binary;
pub(crate) mod kv;
pub(crate) mod message;
pub(crate) mod page;
pub(crate) mod parameters;
pub(crate) mod query;
pub(crate) mod response;
