//! Entry points for the microbenchmarks.

use comb_broker::config::Limits;
use comb_broker::protocol::{PushGroup, PushVerdict};
use comb_broker::runtime::Handle;

use super::routes::queue::push::{answer, encoded, items};
use crate::service::batch::{Place, PushBatch};

/// A JSON push as it comes and the verdicts on it as they are answered, for benchmarks.
pub struct JsonPush;

impl JsonPush {
    /// Reads a body and encodes its messages; what is to be stored. Nothing where it is refused.
    #[must_use]
    pub fn read(handle: &Handle, limits: &Limits, body: &[u8]) -> Vec<PushGroup> {
        let mut parsed = None;
        let items = items(body, limits, &mut parsed).unwrap_or_default();
        encoded(&items, PushBatch::new(handle, limits), false).map(|(groups, _)| groups).unwrap_or_default()
    }

    /// Renders the answer to one partition's messages.
    #[must_use]
    pub fn render(queue: &str, verdicts: &[PushVerdict]) -> Vec<u8> {
        let place = |item| Place { group: 0, item, queue: queue.into(), transaction_id: queue.into() };
        let places: Vec<Place<'_>> = (0..verdicts.len()).map(place).collect();
        answer(
            &places,
            &crate::service::push::Stored { verdicts: vec![verdicts.to_vec()], ..Default::default() },
        )
        .unwrap_or_default()
    }
}
