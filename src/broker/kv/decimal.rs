//! The numbers of counters: fixed-point decimals, so that sums of amounts such as 0.1 and 0.2 are exact.

use std::fmt;

const PLACES: usize = 18;
const ONE: u128 = 10_u128.pow(PLACES as u32);

/// Longer text is not parsed, which bounds the work on the storage thread.
const TEXT_BYTES_MAX: usize = 400;

/// A number with 18 decimal places. Its range, about ±1.7e20, includes every 64-bit integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Decimal(i128);

impl Decimal {
    /// Parses a JSON number, rounding half away from zero. `None` for another JSON value or a number out of range.
    pub fn parse(json: &[u8]) -> Option<Decimal> {
        let text = str::from_utf8(Some(json).filter(|json| json.len() <= TEXT_BYTES_MAX)?).ok()?;
        let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        // The number of digits that are left before the rounding position.
        let mut left = (whole.len() + PLACES) as i64 + i64::from(exponent.parse::<i32>().ok()?);
        let mut units = 0_i128;
        for digit in whole.chars().chain(fraction.chars()) {
            let digit = digit.to_digit(10)?;
            units = match left {
                1.. => units.checked_mul(10)?.checked_add(digit.into())?,
                0 => units.checked_add((digit >= 5).into())?,
                _ => units,
            };
            left -= 1;
        }
        if left > 0 && units != 0 {
            units = units.checked_mul(10_i128.checked_pow(left.try_into().ok()?)?)?;
        }
        Some(Decimal(sign * units))
    }

    /// The range is symmetric, so that every sum can be parsed again.
    pub(super) fn checked_add(self, other: Decimal) -> Option<Decimal> {
        self.0.checked_add(other.0).filter(|sum| *sum != i128::MIN).map(Decimal)
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = self.0.unsigned_abs();
        write!(f, "{}{}", if self.0 < 0 { "-" } else { "" }, units / ONE)?;
        match units % ONE {
            0 => Ok(()),
            fraction => f.write_str(format!(".{fraction:0PLACES$}").trim_end_matches('0')),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_parsed_exactly_or_not_at_all() {
        let parse = |json: &str| Decimal::parse(json.as_bytes()).map(|number| number.to_string());
        for (json, shown) in [
            ("-0.0", "0"),
            ("0e999", "0"),
            ("1e-999", "0"),
            ("-0.050", "-0.05"),
            ("1.25E+3", "1250"),
            ("-5e-19", "-0.000000000000000001"),
            ("0.9999999999999999995", "1"),
            ("18446744073709551615", "18446744073709551615"),
        ] {
            assert_eq!(parse(json).as_deref(), Some(shown), "{json}");
        }
        for json in ["2e20", "-1e999", "1e99999999999", "\"1\"", "true", "null", "[1]"] {
            assert_eq!(parse(json), None, "{json}");
        }
    }
}
