//! A pushed message in a JSON body.

use serde_json::value::RawValue;

use crate::service::Error;
use crate::service::batch::{Item, PushBatch};
use crate::service::json::{Text, envelope, given};
use crate::service::names::uuid;

envelope!(
    /// One message of a push.
    Message {
        "queue" queue: Text<'a>,
        "partition" partition: Option<Text<'a>>,
        "payload" payload: &'a RawValue,
        "transactionId" transaction_id: Option<Text<'a>>,
        "traceId" trace: &'a RawValue,
    }
);

impl Message<'_> {
    /// Adds the message to a batch; `at` names it in errors. A trace id is kept only if the route stores `traces`.
    pub(crate) fn add_to<'a>(
        &'a self,
        batch: &mut PushBatch<'a>,
        at: std::fmt::Arguments<'_>,
        traces: bool,
    ) -> Result<(), Error> {
        let Some(queue) = self.queue.as_ref().map(Text::as_str) else {
            return Err(Error::bad_body(format!("{at}: queue is required")));
        };
        let Some(payload) = self.payload else {
            return Err(Error::bad_body(format!("{at}: payload is required")));
        };
        let item = Item {
            queue,
            partition: given(&self.partition).unwrap_or_default(),
            transaction_id: given(&self.transaction_id).unwrap_or_default(),
            id: None,
            trace: self.trace.filter(|_| traces).and_then(trace_id),
            payload: payload.get(),
        };
        batch.put(item, at)
    }
}

/// A trace id that is a UUID; anything else is dropped.
fn trace_id(raw: &RawValue) -> Option<u128> {
    serde_json::from_str::<Text<'_>>(raw.get()).ok().and_then(|text| uuid(text.as_str()))
}
