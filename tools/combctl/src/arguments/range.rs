//! Ranges as `cut -f` has them: `7`, `7-9`, `7-` and `-9`, both ends included.

use std::str::FromStr;

/// Numbers from the first to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl Range {
    /// Whether a number is in it.
    pub(crate) fn contains(self, number: u64) -> bool {
        (self.first..=self.last).contains(&number)
    }
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Range, String> {
        let text = text.trim();
        let wrong = || format!("{text:?} is not a range: use 7, 7-9, 7- or -9");
        let number = |text: &str, open: u64| match text.trim() {
            "" => Ok(open),
            digits => crate::arguments::spellings::digits(digits).parse().map_err(|_| wrong()),
        };
        let (first, last) = match text.split_once('-') {
            None => (text, text),
            Some(("", "")) => return Err(wrong()),
            Some(ends) => ends,
        };
        let range = Range { first: number(first, 0)?, last: number(last, u64::MAX)? };
        if text.is_empty() || range.first > range.last {
            return Err(wrong());
        }
        Ok(range)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_and_nonsense_is_not() {
        let read = |text: &str| text.parse::<Range>().map(|range| (range.first, range.last));
        assert_eq!(read("7").unwrap(), (7, 7));
        assert_eq!(read("7-9").unwrap(), (7, 9));
        assert_eq!(read("7-").unwrap(), (7, u64::MAX));
        assert_eq!(read("-9").unwrap(), (0, 9));
        for wrong in ["", "-", "9-7", "a", "1-2-3"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
