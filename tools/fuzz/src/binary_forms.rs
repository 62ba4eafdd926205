//! The `QPB1` and `QTB1` request bodies. The input is a body.

use comb_server::http::{BinaryMessage, read_binary};
use serde_json::value::RawValue;
use testkit::frames::{self, FRAMES, Group, IDS, SHORT, ZSTD};

/// A rejection is a client error. Accepted messages hold JSON, and round-trip through an independent encoder.
pub fn check(input: &[u8]) -> bool {
    let messages = match read_binary(input) {
        Ok(messages) => messages,
        Err(status) => {
            assert!(matches!(status, 400 | 413), "status {status}");
            return false;
        }
    };
    for message in &messages {
        assert_eq!(serde_json::from_str::<&RawValue>(&message.payload).unwrap().get(), message.payload);
    }
    let groups: Vec<Group<'_>> = messages.iter().map(group_of_one).collect();
    let flags = if messages.iter().any(|message| message.id.is_some()) { FRAMES } else { IDS };
    // One group per message takes more memory, which may exceed the limit.
    let again = read_binary(&frames::push(flags, &groups));
    if again != Err(413) {
        assert_eq!(again, Ok(messages));
    }
    true
}

fn group_of_one(message: &BinaryMessage) -> Group<'_> {
    let BinaryMessage { queue, partition, id, transaction_id, payload, .. } = message;
    (queue, partition, vec![(id.unwrap_or_default(), transaction_id, payload)])
}

/// A push with each combination of flags, and a transaction.
pub fn seeds() -> Vec<Vec<u8>> {
    // zstd stores the second group uncompressed, so mutations reach the fields inside its frame.
    let groups = [
        ("orders", "eu", vec![(1, "order-1", r#"{"total":[1.5,null]}"#), (2, "", " true ")]),
        ("mail", "", vec![(0x0123_4567_89ab_cdef_1032_5476_98ba_dcfe, "é", r#""text""#)]),
    ];
    let pushes = (0..=ZSTD | SHORT | IDS | FRAMES).map(|flags| frames::push(flags, &groups));
    pushes.chain([frames::transaction(SHORT, r#"{"operations":[]}"#, &groups)]).collect()
}
