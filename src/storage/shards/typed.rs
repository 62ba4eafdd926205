//! Checks the parts of a rule as an operator types them.

use super::SHARDS_MAX;

/// Parses shard numbers and ranges such as `0-3`, separated by commas or spaces. The result is sorted, and is empty for `all`.
///
/// # Errors
/// The text names no shard, names one twice, or has another form.
pub fn parse_numbers(text: &str) -> Result<Vec<u8>, String> {
    let words: Vec<_> =
        text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty()).collect();
    if matches!(words[..], [word] if word.eq_ignore_ascii_case("all")) {
        return Ok(Vec::new());
    }
    let invalid = || {
        format!("{text:?} is not a list of shards; use all, or numbers below {SHARDS_MAX} as in 1,2 or 0-3")
    };
    let number = |text: &str| text.parse::<u8>().ok().filter(|number| usize::from(*number) < SHARDS_MAX);
    let mut numbers = Vec::new();
    for word in words {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        let (first, last) =
            number(first).zip(number(last)).filter(|(first, last)| first <= last).ok_or_else(invalid)?;
        for shard in first..=last {
            match numbers.binary_search(&shard) {
                Ok(_) => return Err(format!("{text:?} names shard {shard} twice; name different shards")),
                Err(index) => numbers.insert(index, shard),
            }
        }
    }
    if numbers.is_empty() { Err(invalid()) } else { Ok(numbers) }
}

/// Rejects a prefix that was probably not meant as it is written. A stored map may have such a prefix, so this is no part of
/// `ShardMap::validate`.
///
/// # Errors
/// The prefix has a comma, white space, a quotation mark or a control character.
pub fn check_new_prefix(prefix: &str) -> Result<(), String> {
    let is_suspect = |c: &char| c.is_whitespace() || c.is_control() || ",\"'\u{200b}\u{feff}".contains(*c);
    match prefix.chars().find(is_suspect) {
        None => Ok(()),
        Some(character) => Err(format!(
            "the prefix {prefix:?} contains {character:?}, which names would have to contain too, and a rule never changes; \
             remove it or end the prefix before it, and add one rule for each prefix"
        )),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lists_have_the_ordinary_spellings() {
        for text in ["0,1,2", " 0, 1 ,2, ", "2 1 0", "0-2", "2,0-1"] {
            assert_eq!(parse_numbers(text), Ok(vec![0, 1, 2]), "{text}");
        }
        assert_eq!(parse_numbers(" ALL"), Ok(Vec::new()));
        for text in ["", ",", "all,1", "1,1", "0-2,1", "2-1", "1-", "-1", "1.5", "256", "orders"] {
            assert!(parse_numbers(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_list_reads_back_with_any_separator(
            shards in proptest::collection::btree_set((0..SHARDS_MAX).prop_map(|shard| shard.to_string()), 1..8),
            separator in "[, \t]{1,3}",
        ) {
            let text = shards.iter().cloned().collect::<Vec<_>>().join(&separator);
            let read = parse_numbers(&text).map(|numbers| numbers.iter().map(u8::to_string).collect());
            prop_assert_eq!(read, Ok(shards));
        }

        #[test]
        fn a_separator_anywhere_in_a_prefix_is_rejected(prefix in "[a-zé.:{_-]{1,9}", separator in "[, \t\n\u{a0}]", rest in "[a-z]{0,3}") {
            prop_assert_eq!(check_new_prefix(&prefix), Ok(()));
            let joined = [prefix, separator, rest].concat();
            prop_assert!(check_new_prefix(&joined).is_err());
        }
    }
}
