//! Reads a page of metrics as strictly as its format says.

use std::collections::{BTreeMap, BTreeSet};

/// Samples by name and labels, and the kind of each family.
#[derive(Debug, Default)]
pub(crate) struct Scrape {
    pub(crate) samples: BTreeMap<String, f64>,
    pub(crate) families: BTreeMap<String, String>,
}

impl Scrape {
    /// Reads a page.
    ///
    /// # Panics
    /// Something in it is against the format, is there twice, or stands outside its family.
    pub(crate) fn read(text: &str) -> Scrape {
        let mut scrape = Scrape::default();
        let mut helped = BTreeSet::new();
        let mut family = (String::new(), String::new());
        assert!(text.ends_with('\n'), "the last line must end");
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                let (name, help) = rest.split_once(' ').unwrap();
                assert!(!help.trim().is_empty() && helped.insert(name.to_owned()), "{line}");
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').unwrap();
                assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
                assert!(helped.contains(name), "{name} has no help");
                assert_eq!(kind == "counter", name.ends_with("_total"), "{line}");
                assert!(scrape.families.insert(name.to_owned(), kind.to_owned()).is_none(), "{line} twice");
                family = (name.to_owned(), kind.to_owned());
            } else {
                let (name, value) = sample(line);
                let plain = name.split('{').next().unwrap();
                let ending =
                    plain.strip_prefix(family.0.as_str()).unwrap_or_else(|| panic!("{line} has no family"));
                let allowed: &[&str] =
                    if family.1 == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
                assert!(allowed.contains(&ending), "{line} in {family:?}");
                assert!(value.is_finite() && value >= 0.0, "{line}");
                assert!(scrape.samples.insert(name, value).is_none(), "{line} twice");
            }
        }
        let with_samples =
            |family: &String| scrape.samples.keys().any(|name| name.starts_with(family.as_str()));
        assert!(scrape.families.keys().all(with_samples), "a family is empty");
        scrape
    }

    /// A sample; 0 if it is not there.
    pub(crate) fn get(&self, name: &str) -> f64 {
        self.samples.get(name).copied().unwrap_or(0.0)
    }
}

/// Splits a line into name with labels, and value. Quotes and line ends inside labels are escaped.
fn sample(line: &str) -> (String, f64) {
    let Some((name, rest)) = line.split_once('{') else {
        let (name, value) = line.split_once(' ').unwrap_or_else(|| panic!("no value: {line}"));
        check_name(name);
        return (name.to_owned(), value.parse().unwrap());
    };
    check_name(name);
    let mut rest = rest;
    loop {
        let (key, text) = rest.split_once("=\"").unwrap_or_else(|| panic!("a label has no text: {line}"));
        check_name(key);
        let mut characters = text.char_indices();
        let end = loop {
            match characters.next().unwrap_or_else(|| panic!("a label does not end: {line}")) {
                (_, '\\') => {
                    let escaped = characters.next().unwrap().1;
                    assert!(['\\', '"', 'n'].contains(&escaped), "{line}");
                }
                (end, '"') => break end,
                _ => {}
            }
        };
        rest = &text[end + 1..];
        match rest.strip_prefix(',') {
            Some(more) => rest = more,
            None => break,
        }
    }
    let value = rest.strip_prefix("} ").unwrap_or_else(|| panic!("labels do not end: {line}"));
    (line[..line.len() - value.len() - 1].to_owned(), value.parse().unwrap())
}

fn check_name(name: &str) {
    let fits = |(at, c): (usize, char)| c == '_' || c.is_ascii_alphabetic() || (at > 0 && c.is_ascii_digit());
    assert!(!name.is_empty() && name.char_indices().all(fits), "{name:?} is no name");
}
