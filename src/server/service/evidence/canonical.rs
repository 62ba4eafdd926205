//! JSON in one spelling, and the places that pointers name.
//!
//! Purpose: two values that mean the same have the same canonical text, however they were written:
//!
//! - no white space; keys in the order of their UTF-8 bytes, none of them twice;
//! - texts with as few escapes as possible; one that is no Unicode keeps those that it came with;
//! - numbers by their value: the digits without zeros at either end, `e`, and a power of ten. `1`, `1.0` and `10e-1` are all
//!   `1e0`, no digit of a long one is lost, and zero is `0`.
//!
//! Invariant: linear in the payload, however deep it is. A parser that keeps numbers as text reads every level again.
//!
//! Must not: judge JSON. A payload was checked when it was pushed.

use std::borrow::Cow;
use std::ops::Range;

use smallvec::SmallVec;

use crate::service::json;

/// Nobody can say what is meant: a key is there twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unclear;

/// Appends the canonical text of a value.
///
/// # Errors
/// What was appended by then is of no use.
pub(crate) fn put(value: &str, out: &mut Vec<u8>) -> Result<(), Unclear> {
    let mut reader = Reader::new(value);
    let token = reader.token();
    reader.put(token, out)
}

/// An upper bound of the memory that `put` takes, including the growth of its output.
pub(crate) fn memory_bytes(value: &[u8]) -> u64 {
    // The output grows by doubling, and an object is copied to sort it.
    const COPIES: usize = 6;
    let (values, keys) = (memchr::memchr_iter(b',', value).count(), memchr::memchr_iter(b':', value).count());
    // A number gains at most an exponent.
    (COPIES * (value.len() + 2 * values) + 3 * size_of::<Written<'_>>() * keys) as u64
}

/// A list that usually needs no allocation.
pub(crate) type Few<T> = SmallVec<[T; 4]>;

/// What a JSON pointer names: nothing where it leads nowhere.
pub(crate) type Place<'a> = Result<Option<&'a str>, Unclear>;

/// What each of these pointers names, in one pass over the document.
pub(crate) fn find<'a, 'p>(document: &'a str, pointers: impl Iterator<Item = &'p str>) -> Few<Place<'a>> {
    let mut paths: Few<Path<'a, 'p>> = pointers.map(Path::new).collect();
    if paths.is_empty() {
        return Few::new();
    }
    let mut reader = Reader::new(document);
    let token = reader.token();
    let active: Few<usize> = (0..paths.len()).collect();
    reader.follow(token, 0, &active, &mut paths);
    paths.into_iter().map(|path| path.place).collect()
}

/// A pointer on its way through a document.
struct Path<'a, 'p> {
    parts: Few<Cow<'p, str>>,
    /// How many of its parts were met. They stay met when the way leads up again, so a second one of the same name shows.
    met: usize,
    place: Place<'a>,
}

impl<'p> Path<'_, 'p> {
    fn new(pointer: &'p str) -> Self {
        let parts = pointer.split('/').skip(1).map(|part| {
            if part.contains('~') {
                Cow::Owned(part.replace("~1", "/").replace("~0", "~"))
            } else {
                Cow::Borrowed(part)
            }
        });
        Path { parts: parts.collect(), met: 0, place: Ok(None) }
    }

    fn meet(&mut self, depth: usize) {
        if self.met > depth {
            self.place = Err(Unclear);
        }
        self.met = depth + 1;
    }
}

/// An entry of an object: its key without escapes, and where it was written.
type Written<'a> = (Cow<'a, [u8]>, Range<usize>);

struct Reader<'a> {
    text: &'a str,
    /// Behind the last token.
    at: usize,
}

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Reader<'a> {
        Reader { text, at: 0 }
    }

    /// The next bracket, string with its quotes, or word; empty at the end. Commas and colons are skipped.
    #[inline]
    fn token(&mut self) -> &'a str {
        let bytes = self.text.as_bytes();
        let is_separator = |byte: &u8| matches!(byte, b',' | b':' | b' ' | b'\t' | b'\n' | b'\r');
        while bytes.get(self.at).is_some_and(is_separator) {
            self.at += 1;
        }
        let (start, rest) = (self.at, bytes.get(self.at..).unwrap_or_default());
        self.at += match rest.first() {
            Some(b'"') => text_end(self.text.get(start..).unwrap_or_default()),
            Some(b'{' | b'}' | b'[' | b']') => 1,
            _ => rest.iter().take_while(|byte| !is_separator(byte) && !matches!(byte, b'}' | b']')).count(),
        };
        self.text.get(start..self.at).unwrap_or_default()
    }

    #[inline]
    fn put_text(&self, token: &str, out: &mut Vec<u8>) {
        if token.contains('\\')
            && let Ok(text) = serde_json::from_str::<String>(token)
        {
            return json::put_text(out, &text);
        }
        out.extend_from_slice(token.as_bytes());
    }

    /// The next key of an object, and the first token of its value.
    fn entry(&mut self) -> Option<(&'a str, &'a str)> {
        let key = self.item()?;
        Some((key, self.token()))
    }

    /// The next key of an object and its whole entry, if the value is a string and there is no escape or space.
    #[inline(always)]
    fn canonical_entry(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        let rest = self.text.as_bytes().get(self.at..)?;
        let entry = rest.strip_prefix(b",").unwrap_or(rest);
        let inside = entry.strip_prefix(b"\"")?;
        let (key, after_key) = inside.split_at_checked(json::scan::plain_bytes(inside))?;
        let value = after_key.strip_prefix(b"\":\"")?;
        let after = value.get(json::scan::plain_bytes(value)..)?.strip_prefix(b"\"")?;
        self.at = self.text.len() - after.len();
        Some((key, entry.get(..entry.len() - after.len())?))
    }

    /// The first token of what comes next in an array or an object.
    fn item(&mut self) -> Option<&'a str> {
        let token = self.token();
        (!matches!(token, "]" | "}" | "")).then_some(token)
    }

    /// Passes the rest of a value that begins with this token.
    fn skip(&mut self, token: &str) {
        let mut depth = usize::from(matches!(token, "{" | "["));
        while depth > 0 {
            match self.token() {
                "{" | "[" => depth += 1,
                "}" | "]" => depth -= 1,
                "" => return,
                _ => {}
            }
        }
    }

    /// Appends the value that begins with this token.
    fn put(&mut self, token: &str, out: &mut Vec<u8>) -> Result<(), Unclear> {
        match token.as_bytes().first() {
            Some(b'{') => self.put_object(out)?,
            Some(b'[') => {
                out.push(b'[');
                let begin = out.len();
                while let Some(token) = self.item() {
                    if out.len() > begin {
                        out.push(b',');
                    }
                    self.put(token, out)?;
                }
                out.push(b']');
            }
            Some(b'"') => self.put_text(token, out),
            Some(b'-' | b'0'..=b'9') => put_number(token, out),
            _ => out.extend_from_slice(token.as_bytes()),
        }
        Ok(())
    }

    fn put_object(&mut self, out: &mut Vec<u8>) -> Result<(), Unclear> {
        out.push(b'{');
        let begin = out.len();
        let mut entries: SmallVec<[Written<'a>; 8]> = SmallVec::new();
        loop {
            let start = out.len() - begin;
            let key = if let Some((key, entry)) = self.canonical_entry() {
                out.extend_from_slice(entry);
                Cow::Borrowed(key)
            } else if self.text.as_bytes().get(self.at) == Some(&b'}') {
                self.at += 1;
                break;
            } else if let Some((key, token)) = self.entry() {
                self.put_text(key, out);
                out.push(b':');
                self.put(token, out)?;
                match plain(key) {
                    Cow::Borrowed(key) => Cow::Borrowed(key.as_bytes()),
                    Cow::Owned(key) => Cow::Owned(key.into_bytes()),
                }
            } else {
                break;
            };
            out.push(b',');
            entries.push((key, start..out.len() - begin));
        }
        if !entries.is_sorted_by(|one, other| one.0.iter().lt(other.0.iter())) {
            entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
            if entries.windows(2).any(|pair| matches!(pair, [one, other] if one.0 == other.0)) {
                return Err(Unclear);
            }
            let end = out.len();
            for (_, range) in &entries {
                out.extend_from_within(begin + range.start..begin + range.end);
            }
            out.drain(begin..end);
        }
        if !entries.is_empty() {
            out.pop(); // the last comma
        }
        out.push(b'}');
        Ok(())
    }

    /// Leads paths of which `depth` parts are met through the value that begins with this token.
    fn follow(&mut self, token: &str, depth: usize, active: &[usize], paths: &mut [Path<'a, '_>]) {
        let begin = self.at - token.len();
        let next = |paths: &[Path<'a, '_>], is_next: &dyn Fn(&str) -> bool| -> Few<usize> {
            let part = |index: &usize| paths.get(*index).and_then(|path| path.parts.get(depth));
            active.iter().copied().filter(|index| part(index).is_some_and(|part| is_next(part))).collect()
        };
        let onward = next(paths, &|_| true);
        let mut index = 0_usize;
        match token {
            _ if onward.is_empty() => self.skip(token),
            "{" => {
                while let Some((key, token)) = self.entry() {
                    let onward = next(paths, &|part| plain(key) == part);
                    for path in &onward {
                        paths.get_mut(*path).into_iter().for_each(|path| path.meet(depth));
                    }
                    self.follow(token, depth + 1, &onward, paths);
                }
            }
            "[" => {
                while let Some(token) = self.item() {
                    // As the standard has it: no sign, no leading zero.
                    let onward = next(paths, &|part| part.parse() == Ok(index) && part == index.to_string());
                    self.follow(token, depth + 1, &onward, paths);
                    index += 1;
                }
            }
            _ => {}
        }
        for index in active {
            if let Some(path) = paths.get_mut(*index)
                && path.parts.len() == depth
                && path.place.is_ok()
            {
                path.place = Ok(self.text.get(begin..self.at));
            }
        }
    }
}

/// Where the text ends that begins here.
#[inline]
fn text_end(text: &str) -> usize {
    if let Some(unescaped) = json::scan::Scanner::new(text).string() {
        return unescaped.len() + 2;
    }
    let (bytes, mut at) = (text.as_bytes(), 1);
    while let Some(found) = memchr::memchr2(b'"', b'\\', bytes.get(at..).unwrap_or_default()) {
        at += found + 1;
        if bytes.get(at - 1) == Some(&b'"') {
            return at;
        }
        at += 1; // what is escaped
    }
    bytes.len()
}

fn unquoted(token: &str) -> &str {
    token.get(1..token.len().saturating_sub(1)).unwrap_or_default()
}

/// What a text says, without quotes and escapes; with its escapes if it is no Unicode.
pub(super) fn plain(token: &str) -> Cow<'_, str> {
    let inner = unquoted(token);
    match inner.contains('\\') {
        true => serde_json::from_str(token).map_or(Cow::Borrowed(inner), Cow::Owned),
        false => Cow::Borrowed(inner),
    }
}

fn put_number(token: &str, out: &mut Vec<u8>) {
    let (sign, unsigned) = token.strip_prefix('-').map_or(("", token), |rest| ("-", rest));
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = if fraction.is_empty() { Cow::Borrowed(whole) } else { format!("{whole}{fraction}").into() };
    let significant = digits.trim_end_matches('0');
    let zeros = digits.len() - significant.len();
    let significant = significant.trim_start_matches('0');
    if significant.is_empty() {
        return out.push(b'0');
    }
    for part in [sign, significant, "e"] {
        out.extend_from_slice(part.as_bytes());
    }
    match exponent.parse::<i64>() {
        Ok(exponent) => json::put_json(out, &(i128::from(exponent) + zeros as i128 - fraction.len() as i128)),
        // A power that no 64 bits hold is beyond every use. It is still told from its neighbours.
        Err(_) => {
            out.extend(format!("{}+{zeros}-{}", exponent.trim_start_matches('+'), fraction.len()).bytes())
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn canonical(value: &str) -> Result<String, Unclear> {
        let mut out = Vec::new();
        put(value, &mut out).map(|()| String::from_utf8(out).unwrap())
    }

    #[test]
    fn numbers_are_written_by_their_value() {
        for (number, text) in [
            ("1", "1e0"),
            ("1.0", "1e0"),
            ("10e-1", "1e0"),
            ("100", "1e2"),
            ("1E+2", "1e2"),
            ("-0", "0"),
            ("0e5", "0"),
            ("0.00", "0"),
            ("-0.10", "-1e-1"),
            ("1200.3400", "120034e-2"),
            ("18446744073709551617", "18446744073709551617e0"),
            ("0.10000000000000000001", "10000000000000000001e-20"),
        ] {
            assert_eq!(canonical(number).unwrap(), text, "{number}");
        }
        let far = canonical("1e99999999999999999999");
        assert!(
            ["2e99999999999999999999", "1e99999999999999999998"].iter().all(|other| canonical(other) != far)
        );
    }

    #[test]
    fn spelling_is_undone_and_meaning_is_kept() {
        let text = r#"{"":[],"a":1e0,"b":["x",null,true,{}],"é\n":"/"}"#;
        for spelled in [
            text,
            " { \"b\" : [ \"\\u0078\" , null ,true, { } ] , \"a\" : 1.00 ,\n\"\\u00e9\\u000a\":\"\\/\", \"\":[ ]} ",
        ] {
            assert_eq!(canonical(spelled).unwrap(), text, "{spelled}");
        }
        assert_eq!(canonical(r#""\ud800""#).unwrap(), r#""\ud800""#, "no Unicode, and not lost");
        assert_ne!(canonical(r#""\\ud800""#), canonical(r#""\ud800""#));
    }

    #[test]
    fn entries_that_are_copied_equal_those_that_are_rewritten() {
        for entries in [
            &[r#""b":"2""#, r#""a":"é""#, r#""c":{"y":"","x":"1"}"#, r#""":1"#][..],
            &[r#""b":"\u0031""#, r#""\u0061":"x""#, r#""c":"\"""#, r#""d":"a string of more than 16 bytes""#],
            &[r#""a":"1""#, r#""a":"1""#],
        ] {
            let compact = format!("{{{}}}", entries.join(","));
            assert_eq!(canonical(&compact), canonical(&compact.replace("\":", "\" :")), "{compact}");
        }
    }

    #[test]
    fn keys_are_in_order_and_there_once() {
        let keys = r#"{"b":{"z":1,"y":2},"a\"":3,"a":4,"a!":5}"#;
        assert_eq!(canonical(keys).unwrap(), r#"{"a":4e0,"a!":5e0,"a\"":3e0,"b":{"y":2e0,"z":1e0}}"#);
        for twice in [r#"{"a":1,"a":1}"#, r#"[{"a":1,"b":2,"\u0061":1}]"#] {
            assert_eq!(canonical(twice), Err(Unclear), "{twice}");
        }
    }

    #[test]
    fn pointers_lead_to_values_as_they_are_written() {
        let document = r#" {"a/b":{"~":[ 10, [1 ,2] ]},"n":null,"d":{"x":1},"d":{"x":2},"":{"":5}} "#;
        let pointers =
            ["/a~1b/~0/1", "/a~1b/~0/01", "/n", "/n/x", "/d/x", "/d", "//", "/", "/z", "/a~1b/~0/2"];
        let found = find(document, pointers.into_iter());
        let expected = [
            Ok(Some("[1 ,2]")),
            Ok(None),
            Ok(Some("null")),
            Ok(None),
            Err(Unclear),
            Err(Unclear),
            Ok(Some("5")),
            Ok(Some(r#"{"":5}"#)),
            Ok(None),
            Ok(None),
        ];
        assert_eq!(*found, expected);
        assert_eq!(*find(" 5 ", [""].into_iter()), [Ok(Some("5"))]);
    }

    /// A library that reads each level anew would take minutes.
    #[test]
    fn depth_costs_nothing_extra() {
        let deep = format!("{}\"{}\"{}", "[".repeat(900), "x".repeat(4 << 20), "]".repeat(900));
        assert_eq!(canonical(&deep).unwrap(), deep);
        let pointer = "/0".repeat(900);
        assert_eq!(
            find(&deep, [pointer.as_str()].into_iter()).first().unwrap().unwrap().unwrap().len(),
            (4 << 20) + 2
        );
    }

    #[test]
    fn what_is_cut_off_ends() {
        let whole = r#"{"a":[1,{"b":"c\"d"}],"e":-1.5e3}"#;
        for end in 0..whole.len() {
            let part = whole.get(..end).unwrap();
            let _ = (canonical(part), find(part, ["/a/1/b", "/e"].into_iter()));
        }
    }
}
