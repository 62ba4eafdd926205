//! The objects that routes name in their paths, for `Route::revises`.

use crate::http::routing::{ApiError, Request};
use crate::service::revisions::{Object, Target};

type Found = Result<Target, ApiError>;

pub(super) fn queue(request: &Request, _: &[u8]) -> Found {
    Ok(Target::Stored(Object::Queue(request.param("queue")?)))
}

pub(super) fn partition(request: &Request, _: &[u8]) -> Found {
    let (queue, partition) = (request.param("queue")?, request.param("partition")?);
    Ok(Target::Stored(Object::Partition { queue, partition }))
}

pub(super) fn policy(request: &Request, _: &[u8]) -> Found {
    Ok(Target::Stored(Object::Policy(request.param("name")?)))
}

pub(super) fn group(request: &Request, _: &[u8]) -> Found {
    Ok(Target::Stored(Object::Group { queue: request.param("queue")?, group: request.param("group")? }))
}

pub(super) fn head(request: &Request, _: &[u8]) -> Found {
    let (queue, group) = (request.param("queue")?, request.param("group")?);
    Ok(Target::Stored(Object::Head { queue, group, partition: request.param("partition")? }))
}

pub(super) fn timer(request: &Request, _: &[u8]) -> Found {
    Ok(Target::Stored(Object::Timer { queue: request.param("queue")?, key: request.param("timerKey")? }))
}

pub(super) fn schedule(request: &Request, _: &[u8]) -> Found {
    Ok(Target::Stored(Object::Schedule { queue: request.param("queue")?, name: request.param("name")? }))
}

pub(super) fn stream(request: &Request, _: &[u8]) -> Found {
    Ok(Target::Stored(Object::Stream(request.param("name")?)))
}

pub(super) fn ephemeral_queue(request: &Request, _: &[u8]) -> Found {
    Ok(Target::Ephemeral(request.param("queue")?))
}
