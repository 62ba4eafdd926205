//! The span of a build without OpenTelemetry.

use crate::error::Error;
use crate::message::{Delivery, Push, PushResult};

pub(crate) struct Span;

impl Span {
    pub(crate) fn send<T>(_: &[Push<T>]) -> Span {
        Span
    }

    pub(crate) fn process(_: &Delivery, _group: &str, _attempt: u32) -> Span {
        Span
    }

    pub(crate) fn process_list(_: &[Delivery], _group: &str) -> Span {
        Span
    }

    pub(crate) fn step(_name: &'static str, _: &Delivery, _group: &str) -> Span {
        Span
    }

    pub(crate) fn inject<'a, T>(&self, _: &'a [Push<T>]) -> Option<Vec<Push<&'a T>>> {
        None
    }

    pub(crate) fn sent(&self, _url: &str, _: Result<&[PushResult], &Error>) {}

    pub(crate) fn around<F: Future>(&self, work: F) -> F {
        work
    }

    pub(crate) fn fail(&self, _error_type: &str) {}
}
