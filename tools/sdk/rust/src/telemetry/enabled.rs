//! OpenTelemetry spans with the messaging attributes, and W3C trace context in message headers.

use opentelemetry::trace::{
    FutureExt, Link, Span as _, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt,
};
use opentelemetry::{Context, KeyValue, SpanId, TraceFlags, TraceId, global};
use reqwest::Url;

use crate::error::Error;
use crate::message::{Delivery, Headers, Push, PushResult};

const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";

/// The W3C propagator is part of the SDK, on which a library must not depend, and the global one is off by default.
fn extract(headers: &Headers) -> Option<SpanContext> {
    let mut fields = headers.get(PARENT)?.trim().split('-');
    let mut hex = |digits| {
        let is_hex = |field: &str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        fields.next().filter(|field| field.len() == digits && is_hex(field))
    };
    let (version, trace, span, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
    // Later versions may append fields.
    if version == "ff" || (version == "00" && fields.next().is_some()) {
        return None;
    }
    let (trace, span) = (TraceId::from_hex(trace).ok()?, SpanId::from_hex(span).ok()?);
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?) & TraceFlags::SAMPLED;
    let state = headers.get(STATE).and_then(|state| state.parse().ok()).unwrap_or_default();
    Some(SpanContext::new(trace, span, flags, true, state)).filter(SpanContext::is_valid)
}

/// A span with the attributes that a sampler may need.
fn builder(operation: &'static str, queue: Option<&str>, kind: SpanKind) -> SpanBuilder {
    let mut attributes = Vec::with_capacity(4);
    attributes.push(KeyValue::new("messaging.system", "comb"));
    attributes.push(KeyValue::new("messaging.operation.name", operation));
    attributes.extend(queue.map(|queue| text("messaging.destination.name", queue)));
    if kind != SpanKind::Internal {
        attributes.push(KeyValue::new("messaging.operation.type", operation));
    }
    let name = queue.map_or_else(|| operation.to_owned(), |queue| [operation, " ", queue].concat());
    SpanBuilder::from_name(name).with_kind(kind).with_attributes(attributes)
}

fn text(name: &'static str, value: &str) -> KeyValue {
    KeyValue::new(name, value.to_owned())
}

fn links<'a>(headers: impl Iterator<Item = &'a Headers>) -> Vec<Link> {
    headers.filter_map(extract).map(Link::with_context).collect()
}

fn count(messages: usize) -> KeyValue {
    KeyValue::new("messaging.batch.message_count", messages as i64)
}

fn source_attributes(message: &Delivery, group: &str) -> Vec<KeyValue> {
    let mut attributes = vec![text("messaging.destination.partition.id", &message.partition)];
    attributes.extend((!group.is_empty()).then(|| text("messaging.consumer.group.name", group)));
    attributes
}

/// Ends when it is dropped, even if a spawned task still has its context.
pub(crate) struct Span(Context);

impl Drop for Span {
    fn drop(&mut self) {
        self.0.span().end();
    }
}

impl Span {
    /// `details` are further attributes, which are only computed for a span that is recorded.
    fn start(builder: SpanBuilder, parent: &Context, details: impl FnOnce() -> Vec<KeyValue>) -> Span {
        let mut span = builder.start_with_context(&global::tracer("comb-worker"), parent);
        if span.is_recording() {
            span.set_attributes(details());
        } else if !span.span_context().is_valid() && !parent.has_active_span() {
            return Span(parent.clone());
        }
        Span(parent.with_span(span))
    }

    /// Continues the trace of a message.
    fn start_remote(builder: SpanBuilder, message: &Delivery, group: &str, attempt: u32) -> Span {
        let parent = extract(&message.headers).map(|parent| Context::new().with_remote_span_context(parent));
        Span::start(builder, &parent.unwrap_or_default(), || {
            let mut attributes = source_attributes(message, group);
            attributes.extend([
                text("messaging.message.id", &message.id),
                text("messaging.comb.transaction_id", message.original_id()),
                KeyValue::new("messaging.comb.attempt", i64::from(attempt)),
            ]);
            attributes
                .extend(message.operation.iter().map(|each| text("messaging.comb.operation_id", &each.id)));
            attributes
        })
    }

    pub(crate) fn send<T>(items: &[Push<T>]) -> Span {
        let parent = Context::current();
        // A relay only passes on the traces of others.
        if !parent.has_active_span() && items.iter().all(|item| item.headers.contains_key(PARENT)) {
            return Span(Context::new());
        }
        let queue = items.first().map(|item| item.queue.as_str());
        let queue = queue.filter(|&queue| items.iter().all(|item| item.queue == queue));
        let links = links(items.iter().map(|item| &item.headers));
        Span::start(builder("send", queue, SpanKind::Producer).with_links(links), &parent, || match items {
            [item] => vec![
                text("messaging.destination.partition.id", &item.partition),
                text("messaging.comb.transaction_id", &item.transaction_id),
            ],
            _ => vec![count(items.len())],
        })
    }

    pub(crate) fn process(message: &Delivery, group: &str, attempt: u32) -> Span {
        let builder = builder("process", Some(&message.queue), SpanKind::Consumer);
        Span::start_remote(builder.with_links(links([&message.headers].into_iter())), message, group, attempt)
    }

    /// A span can have only one parent, so that of a list starts a trace and links to those of its messages.
    pub(crate) fn process_list(messages: &[Delivery], group: &str) -> Span {
        let Some(first) = messages.first() else { return Span(Context::new()) };
        let builder = builder("process", Some(&first.queue), SpanKind::Consumer);
        let builder = builder.with_links(links(messages.iter().map(|each| &each.headers)));
        let details = || [source_attributes(first, group), vec![count(messages.len())]].concat();
        Span::start(builder, &Context::new(), details)
    }

    pub(crate) fn step(name: &'static str, message: &Delivery, group: &str) -> Span {
        let builder = builder(name, Some(&message.queue), SpanKind::Internal);
        Span::start_remote(builder, message, group, message.delivery_attempt)
    }

    /// Adds this span's context to the messages that have none. Returns `None` if that changes nothing.
    pub(crate) fn inject<'a, T>(&self, items: &'a [Push<T>]) -> Option<Vec<Push<&'a T>>> {
        let span = self.0.span();
        let context = span.span_context();
        if !context.is_valid() || items.iter().all(|item| item.headers.contains_key(PARENT)) {
            return None;
        }
        let sampled = u8::from(context.is_sampled());
        let parent = format!("00-{}-{}-{sampled:02x}", context.trace_id(), context.span_id());
        let state = context.trace_state().header();
        let traced = items.iter().map(|item| match item.borrowed() {
            item if item.headers.contains_key(PARENT) => item,
            item if state.is_empty() => item.header(PARENT, &parent),
            item => item.header(PARENT, &parent).header(STATE, &state),
        });
        Some(traced.collect())
    }

    pub(crate) fn sent(&self, url: &str, result: Result<&[PushResult], &Error>) {
        let span = self.0.span();
        if !span.is_recording() {
            return;
        }
        if let Ok(url) = Url::parse(url) {
            let port = url.port_or_known_default().map(i64::from);
            span.set_attributes(url.host_str().map(|host| text("server.address", host)));
            span.set_attributes(port.map(|port| KeyValue::new("server.port", port)));
        }
        match result {
            Ok([stored]) => span.set_attribute(text("messaging.message.id", &stored.message_id)),
            Ok(_) => {}
            Err(Error::Rejected { .. }) => self.fail("Rejected"),
            Err(Error::Unavailable(_)) => self.fail("Unavailable"),
            Err(_) => self.fail("Error"),
        }
    }

    /// Makes the span current while `work` is polled.
    pub(crate) fn around<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        work.with_context(self.0.clone())
    }

    pub(crate) fn fail(&self, error_type: &str) {
        self.0.span().set_attribute(text("error.type", error_type));
        self.0.span().set_status(Status::error(""));
    }
}
