//! Prints what the worker observes, for the tests to read.

use comb_worker::Call;
use opentelemetry::SpanId;
use opentelemetry::trace::Status;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use serde_json::{Value, json};

pub(crate) fn report(fields: &Value) {
    // One write, because several workers share the output.
    let line = format!("REPORT {fields}\n");
    print!("{line}");
}

pub(crate) fn report_context(stage: &str) {
    let call = Call::current();
    report(&json!({
        "kind": "context",
        "stage": stage,
        "transaction_id": call.message().map(|message| &message.transaction_id),
        "queue": call.message().map(|message| &message.queue),
        "partition": call.message().map(|message| &message.partition),
        "data": call.message().map(|message| &message.data),
        "headers": call.headers(),
        "attempt": call.attempt(),
        "remaining": call.remaining().map(|time| time.as_secs_f64()),
    }));
}

pub(crate) fn report_spans() {
    opentelemetry::global::set_tracer_provider(
        SdkTracerProvider::builder().with_simple_exporter(Exporter).build(),
    );
}

#[derive(Debug)]
struct Exporter;

impl SpanExporter for Exporter {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        for span in spans {
            let attributes = span.attributes.iter().map(|each| (each.key.as_str(), each.value.to_string()));
            report(&json!({
                "kind": "span",
                "name": span.name,
                "span_kind": format!("{:?}", span.span_kind).to_lowercase(),
                "trace": span.span_context.trace_id().to_string(),
                "id": span.span_context.span_id().to_string(),
                "parent": (span.parent_span_id != SpanId::INVALID).then(|| span.parent_span_id.to_string()),
                "links": Value::from_iter(span.links.iter().map(|link| link.span_context.span_id().to_string())),
                "error": matches!(span.status, Status::Error { .. }),
                "attributes": Value::from_iter(attributes),
            }));
        }
        Ok(())
    }
}
