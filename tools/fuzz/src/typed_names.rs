//! Names and lists as people type them: the query string of a route, and the shards of a rule. The input is a byte that
//! selects the route, a query, a line feed and a list of shards.

use comb_server::http::query_mistakes;
use comb_storage::shards::parse_numbers;

/// Rejections are short and printable. A list of shards is sorted, and reads back from its plain form.
pub fn check(input: &[u8]) -> bool {
    let Some((route, text)) = input.split_first() else { return false };
    let Some((query, list)) = str::from_utf8(text).ok().and_then(|text| text.split_once('\n')) else {
        return false;
    };
    let mistakes = query_mistakes(usize::from(*route), query);
    for mistake in mistakes.iter().flatten() {
        assert!(
            mistake.len() < 512 && mistake.bytes().all(|byte| matches!(byte, b' '..=b'~')),
            "{mistake:?}"
        );
    }
    let Ok(numbers) = parse_numbers(list) else { return false };
    assert!(numbers.is_sorted_by(|one, next| one < next), "{numbers:?}");
    let plain: Vec<_> = numbers.iter().map(u8::to_string).collect();
    assert!(numbers.is_empty() || parse_numbers(&plain.join(",")) == Ok(numbers));
    mistakes.is_some()
}

/// Misspelled, misplaced and foreign names, with each form of list.
pub fn seeds() -> Vec<Vec<u8>> {
    [
        "\0transaction_id=1&delay=5&items%5B%5D=\n0,1",
        "\x03group=billing&consumer-grou%0A=x&_=1\n all ",
        "\x04batchSize=1&w%C3%A4it=true&Time+out\n7, 0-3",
    ]
    .map(|seed| seed.as_bytes().to_vec())
    .into()
}
