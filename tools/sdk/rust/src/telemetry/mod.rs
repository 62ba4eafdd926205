//! Spans for pushes and handlers. They do nothing without the feature `opentelemetry`.

#[cfg(not(feature = "opentelemetry"))]
mod disabled;
#[cfg(feature = "opentelemetry")]
mod enabled;

#[cfg(not(feature = "opentelemetry"))]
pub(crate) use disabled::Span;
#[cfg(feature = "opentelemetry")]
pub(crate) use enabled::Span;
