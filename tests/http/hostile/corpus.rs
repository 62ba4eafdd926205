//! What is made of an example: every part of it wrong in every way.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;

use super::Route;

/// Stands for text that no serializer writes.
const MARK: &str = "@@mark@@";

/// One request.
#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) what: String,
    pub(super) method: String,
    target: String,
    pub(super) bytes: Vec<u8>,
    /// It must not be accepted.
    pub(super) refused: bool,
    /// What an error has to name.
    pub(super) names: Option<String>,
}

impl Case {
    pub(super) fn new(what: &str, method: &str, target: &str, body: impl AsRef<[u8]>) -> Case {
        let body = body.as_ref();
        let head = format!("{method} {target} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len());
        let bytes = [head.as_bytes(), body].concat();
        let (what, method, target) = (what.to_owned(), method.to_owned(), target.to_owned());
        Case { what, method, target, bytes, refused: false, names: None }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:.100} with {}", self.method, self.target, self.what)
    }
}

/// Values that are wrong nearly everywhere: what they are, their text, and their type.
fn values() -> Vec<(&'static str, String, char)> {
    let deep = |open: &str| open.repeat(100_000);
    vec![
        ("null", "null".into(), '0'),
        ("a truth value", "true".into(), 'b'),
        ("a negative number", "-1".into(), 'n'),
        ("a fraction", "1.5".into(), 'n'),
        ("2^64", "18446744073709551616".into(), 'n'),
        ("a number without end", "1e400".into(), 'n'),
        ("an empty text", "\"\"".into(), 's'),
        ("a lone surrogate", r#""\ud800""#.into(), 's'),
        ("a NUL", r#""a\u0000b""#.into(), 's'),
        ("an emoji", "\"\u{1F41D}\"".into(), 's'),
        ("a long text", format!("\"{}\"", "x".repeat(70_000)), 's'),
        ("an empty array", "[]".into(), 'a'),
        ("an array", "[[null]]".into(), 'a'),
        ("an empty object", "{}".into(), 'o'),
        ("an object", r#"{"a":{"a":1}}"#.into(), 'o'),
        ("NaN", "NaN".into(), '!'),
        ("a text in single quotes", "'x'".into(), '!'),
        ("arrays without end", deep("["), '!'),
        ("objects without end", deep("{\"a\":"), '!'),
    ]
}

fn type_of(value: &Value) -> char {
    match value {
        Value::Null => '0',
        Value::Bool(_) => 'b',
        Value::Number(_) => 'n',
        Value::String(_) => 's',
        Value::Array(_) => 'a',
        Value::Object(_) => 'o',
    }
}

/// Fields that take any JSON, or several kinds of it.
const FREE: &[&str] =
    &["payload", "data", "error", "traceId", "traceNames", "value", "supportedSchemaVersions"];

/// The places of a document, with the key that an error should name.
fn places(value: &Value, at: &str, key: &str, found: &mut Vec<(String, String)>) {
    if !at.is_empty() {
        found.push((at.to_owned(), key.to_owned()));
    }
    match value {
        _ if FREE.contains(&key) => {}
        Value::Object(fields) => {
            for (name, value) in fields {
                places(value, &format!("{at}/{name}"), name, found);
            }
        }
        Value::Array(items) => {
            for (index, value) in items.iter().enumerate() {
                places(value, &format!("{at}/{index}"), key, found);
            }
        }
        _ => {}
    }
}

/// Every key of these documents.
pub(super) fn words<'a>(documents: impl Iterator<Item = &'a Value>) -> BTreeSet<String> {
    let mut found = Vec::new();
    documents.for_each(|document| places(document, "", "", &mut found));
    found.into_iter().map(|(_, key)| key).filter(|key| !key.is_empty()).collect()
}

/// The example with every part of it made wrong, missing or there twice, and what is no such body at all. A route without
/// an example gets each of the words that others know.
pub(super) fn bodies(route: &Route, words: &BTreeSet<String>) -> Vec<Case> {
    let target = route.target(&route.query);
    let case = |what: &str, body: &[u8]| Case::new(what, &route.method, &target, body);
    let mut cases: Vec<Case> =
        ["", " ", "null", "[]", "5", "\"x\"", "{", "{}", "{}{}", "{\"a\":1,}", "\u{feff}{}"]
            .iter()
            .map(|body| case(&format!("the body {body:?}"), body.as_bytes()))
            .collect();
    cases.push(case("bytes that are not UTF-8", b"{\"queue\":\"\xff\xfe\"}"));
    cases.push(case("a megabyte of arrays", "[".repeat(1 << 20).as_bytes()));
    let Some(example) = &route.body else {
        for word in words.iter().filter(|_| matches!(route.method.as_str(), "POST" | "PUT" | "PATCH")) {
            for (what, value, _) in values().into_iter().filter(|(_, value, _)| value.len() < 100) {
                cases.push(case(&format!("{what} as {word}"), format!("{{\"{word}\":{value}}}").as_bytes()));
            }
        }
        return cases;
    };
    // A body that cannot be read counts as none there.
    let lenient = route.path.ends_with("/extend");
    let mut found = Vec::new();
    places(example, "", "", &mut found);
    for (at, key) in found {
        let original = example.pointer(&at).unwrap();
        let free = FREE.contains(&key.as_str());
        for (what, text, kind) in values() {
            let mut body = example.clone();
            *body.pointer_mut(&at).unwrap() = Value::from(MARK);
            let body = body.to_string().replace(&format!("\"{MARK}\""), &text);
            let mut case = case(&format!("{what} at {at}"), body.as_bytes());
            let is_other = kind != type_of(original) && kind != '0' && type_of(original) != '0';
            case.refused = !lenient && (kind == '!' || (is_other && !free));
            case.names = (case.refused && kind != '!').then(|| key.clone());
            cases.push(case);
        }
        let Some((parent, name)) = at.rsplit_once('/').filter(|(_, name)| name.parse::<usize>().is_err())
        else {
            continue;
        };
        let with = |change: &dyn Fn(&mut serde_json::Map<String, Value>)| {
            let mut body = example.clone();
            change(body.pointer_mut(parent).unwrap().as_object_mut().unwrap());
            body.to_string()
        };
        let gone = with(&|fields| drop(fields.remove(name)));
        cases.push(case(&format!("nothing at {at}"), gone.as_bytes()));
        let twice =
            with(&|fields| drop(fields.insert(MARK.to_owned(), original.clone()))).replace(MARK, name);
        let mut twice = case(&format!("{at} twice"), twice.as_bytes());
        (twice.refused, twice.names) = (!lenient, Some(name.to_owned()));
        cases.push(twice);
    }
    cases
}

/// The example with every parameter of its query made wrong.
pub(super) fn queries(route: &Route) -> Vec<Case> {
    let long = "x".repeat(8000);
    let wrong = [
        "",
        "abc",
        "-1",
        "0",
        "1.5",
        "1e3",
        "9223372036854775808",
        "true",
        "maybe",
        "%",
        "%z1",
        "%ff",
        "%00",
        "%F0%9F%90%9D",
        "a%26b%3Dc",
        "+",
        "[]",
        "null",
        &long,
    ];
    let mut cases = Vec::new();
    for (at, (name, _)) in route.query.iter().enumerate() {
        for value in wrong {
            let mut query = route.query.clone();
            query[at].1 = value.to_owned();
            let what = format!("{name} as {value:.20}");
            let body = route.body.as_ref().map(Value::to_string).unwrap_or_default();
            cases.push(Case::new(&what, &route.method, &route.target(&query), body));
        }
    }
    cases
}

/// The route with hostile names in its path.
pub(super) fn names(route: &Route) -> Vec<Case> {
    if !route.path.contains('{') {
        return Vec::new();
    }
    let (long, longer) = ("x".repeat(500), "x".repeat(12_000));
    let names = [
        "%",
        "%z1",
        "%ff%fe",
        "%ED%A0%80",
        "%00",
        "%0A",
        "..",
        ".",
        "%2e%2e",
        "a%2Fb",
        "a%252Fb",
        "%2F",
        "+",
        "a;b",
        "a:b",
        "%F0%9F%90%9D",
        "%C3%BC",
        "u%CC%88",
        "~",
        "CON",
        "%22%7B%7D",
        "%3Fx=y",
        "%23",
        &long,
        &longer,
        "",
    ];
    let body = route.body.as_ref().map(Value::to_string).unwrap_or_default();
    let mut cases: Vec<Case> = names
        .iter()
        .map(|name| {
            let what = format!("the name {name:.20}");
            Case::new(&what, &route.method, &route.path_with(name), &body)
        })
        .collect();
    for bytes in [&b"\xc3\xbc"[..], b"\xff", b"\"", b"{", b"<>", b"\\", b"\x7f", b"a b"] {
        let mut case = Case::new(
            &format!("the bytes {bytes:?} in its path"),
            &route.method,
            &route.path_with(MARK),
            &body,
        );
        case.bytes = replace(&case.bytes, MARK.as_bytes(), bytes);
        cases.push(case);
    }
    cases
}

fn replace(text: &[u8], mark: &[u8], by: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some(at) = memchr::memmem::find(rest, mark) {
        out.extend_from_slice(&rest[..at]);
        out.extend_from_slice(by);
        rest = &rest[at + mark.len()..];
    }
    out.extend_from_slice(rest);
    out
}

/// The route with every method but its own, and with a slash too many.
pub(super) fn methods(route: &Route) -> Vec<Case> {
    let body = route.body.as_ref().map(Value::to_string).unwrap_or_default();
    let target = route.target(&route.query);
    let methods = [
        "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "CONNECT", "get", "PROPFIND",
        "G(T",
    ];
    let mut cases: Vec<Case> = methods
        .iter()
        .filter(|method| **method != route.method)
        .map(|method| Case::new("another method", method, &target, &body))
        .collect();
    for target in [format!("{}/", route.path_with("17")), format!("/{}", route.path_with("17"))] {
        let mut case = Case::new("a slash too many", &route.method, &target, &body);
        // A key can end with a slash.
        let has_key = route.path.ends_with("{key}") || route.path.ends_with("{timerKey}");
        case.refused = !(has_key && target.ends_with('/'));
        cases.push(case);
    }
    cases
}
