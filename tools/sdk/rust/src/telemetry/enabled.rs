//! OpenTelemetry spans with the messaging attributes, and W3C trace context in message headers.

use opentelemetry::trace::{FutureExt, Link, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt};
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

fn builder(operation: &'static str, queue: Option<&str>, mut attributes: Vec<KeyValue>) -> SpanBuilder {
    attributes.push(KeyValue::new("messaging.system", "comb"));
    attributes.push(KeyValue::new("messaging.operation.name", operation));
    attributes.extend(queue.map(|queue| text("messaging.destination.name", queue)));
    let name = queue.map_or_else(|| operation.to_owned(), |queue| format!("{operation} {queue}"));
    SpanBuilder::from_name(name).with_attributes(attributes)
}

fn text(name: &'static str, value: &str) -> KeyValue {
    KeyValue::new(name, value.to_owned())
}

fn delivery_attributes(message: &Delivery, group: &str, attempt: u32) -> Vec<KeyValue> {
    let mut attributes = vec![
        text("messaging.destination.partition.id", &message.partition),
        text("messaging.message.id", &message.id),
        text("messaging.comb.transaction_id", message.original_id()),
        KeyValue::new("messaging.comb.attempt", i64::from(attempt)),
    ];
    attributes.extend((!group.is_empty()).then(|| text("messaging.consumer.group.name", group)));
    attributes.extend(message.operation.iter().map(|each| text("messaging.comb.operation_id", &each.id)));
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
    fn start(builder: SpanBuilder, parent: &Context) -> Span {
        Span(parent.with_span(builder.start_with_context(&global::tracer("comb-worker"), parent)))
    }

    fn start_remote(builder: SpanBuilder, parent: Option<SpanContext>) -> Span {
        let parent = parent.map(|parent| Context::new().with_remote_span_context(parent));
        Span::start(builder, &parent.unwrap_or_default())
    }

    pub(crate) fn send<T>(items: &[Push<T>]) -> Span {
        let parent = Context::current();
        // A relay only passes on the traces of others.
        if !parent.has_active_span() && items.iter().all(|item| item.headers.contains_key(PARENT)) {
            return Span(Context::new());
        }
        let mut attributes = vec![KeyValue::new("messaging.operation.type", "send")];
        if let [item] = items {
            attributes.push(text("messaging.destination.partition.id", &item.partition));
            attributes.push(text("messaging.comb.transaction_id", &item.transaction_id));
        } else {
            attributes.push(KeyValue::new("messaging.batch.message_count", items.len() as i64));
        }
        let queue = items.first().map(|item| item.queue.as_str());
        let queue = queue.filter(|&queue| items.iter().all(|item| item.queue == queue));
        let links = items.iter().filter_map(|item| extract(&item.headers)).map(Link::with_context).collect();
        Span::start(
            builder("send", queue, attributes).with_kind(SpanKind::Producer).with_links(links),
            &parent,
        )
    }

    pub(crate) fn process(message: &Delivery, group: &str, attempt: u32) -> Span {
        let (parent, mut attributes) =
            (extract(&message.headers), delivery_attributes(message, group, attempt));
        attributes.push(KeyValue::new("messaging.operation.type", "process"));
        let links = parent.iter().cloned().map(Link::with_context).collect();
        let builder = builder("process", Some(&message.queue), attributes);
        Span::start_remote(builder.with_kind(SpanKind::Consumer).with_links(links), parent)
    }

    pub(crate) fn step(name: &'static str, message: &Delivery, group: &str) -> Span {
        let attributes = delivery_attributes(message, group, message.delivery_attempt);
        Span::start_remote(builder(name, Some(&message.queue), attributes), extract(&message.headers))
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
        if span.is_recording()
            && let Ok(url) = Url::parse(url)
        {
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
