//! Finds the paths that a Rust file mentions, and makes them absolute. Code under `#[cfg(test)]` is skipped.

use std::collections::BTreeMap;

/// The segments of a path.
pub(crate) type Path = Vec<String>;

/// What one file refers to and defines.
#[derive(Default)]
pub(crate) struct Outline {
    /// Imports and inline paths that start at `crate`.
    pub(crate) paths: Vec<Path>,
    /// The names of its structs and enums.
    pub(crate) types: Vec<String>,
    /// The types of its inherent impls. A type that is not imported has one segment.
    pub(crate) impls: Vec<Path>,
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The length of the comment or literal at the start of the text.
fn skipped(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| text[from..].find(end).map(|at| from + at + end.len());
    if text.starts_with("//") {
        return through(2, "\n").or(Some(text.len()));
    }
    if text.starts_with("/*") {
        return through(2, "*/");
    }
    if let Some(raw) = text.strip_prefix('r').or(text.strip_prefix("br")) {
        let body = raw.trim_start_matches('#').strip_prefix('"')?;
        return through(text.len() - body.len(), &format!("\"{}", "#".repeat(raw.len() - body.len() - 1)));
    }
    let mut chars = text.char_indices();
    let (_, quote) = chars.next()?;
    let is_char = quote == '\'' && (text.starts_with("'\\") || text.chars().nth(2) == Some('\''));
    if quote != '"' && !is_char {
        return None;
    }
    loop {
        match chars.next()? {
            (_, '\\') => _ = chars.next(),
            (at, c) if c == quote => return Some(at + 1),
            _ => {}
        }
    }
}

fn tokens(mut text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        if let Some(length) = skipped(text) {
            text = &text[length..];
            continue;
        }
        let length = match first {
            _ if is_word(first) => text.find(|c| !is_word(c)).unwrap_or(text.len()),
            _ if text.starts_with("::") || text.starts_with("->") => 2,
            _ => first.len_utf8(),
        };
        if !first.is_whitespace() {
            tokens.push(&text[..length]);
        }
        text = &text[length..];
    }
    tokens
}

/// Skips one item, field or statement.
fn skip_item(tokens: &mut &[&str]) {
    let mut depth = 0;
    while let [token, rest @ ..] = *tokens {
        depth += i32::from(matches!(*token, "(" | "[" | "{")) - i32::from(matches!(*token, ")" | "]" | "}"));
        if depth < 0 {
            return;
        }
        *tokens = rest;
        if depth == 0 && matches!(*token, ";" | "," | "}") {
            return;
        }
    }
}

/// Reads a path or a `use` tree. Returns each path with the name that an import gives it.
fn tree(tokens: &mut &[&str], mut path: Path) -> Vec<(String, Path)> {
    loop {
        match *tokens {
            ["{", ..] => {
                let mut all = Vec::new();
                while let Some(&("{" | ",")) = tokens.split_off_first() {
                    if tokens.first() != Some(&"}") {
                        all.extend(tree(tokens, path.clone()));
                    }
                }
                return all;
            }
            [segment, "::", rest @ ..] if rest.first() != Some(&"<") => {
                path.push((*segment).to_owned());
                *tokens = rest;
            }
            [segment, rest @ ..] => {
                if *segment != "self" {
                    path.push((*segment).to_owned());
                }
                let name;
                (name, *tokens) = match rest {
                    ["as", alias, after @ ..] if after.first() != Some(&"::") => ((*alias).to_owned(), after),
                    _ => (path.last().cloned().unwrap_or_default(), rest),
                };
                return vec![(name, path)];
            }
            [] => return Vec::new(),
        }
    }
}

/// The type of an inherent impl, given the tokens after `impl`.
fn inherent_type(tokens: &[&str]) -> Option<Path> {
    let (mut depth, mut path) = (0, Path::new());
    for token in tokens.iter().take_while(|token| !matches!(**token, "{" | "where")) {
        match *token {
            "<" => depth += 1,
            ">" => depth -= 1,
            "for" if depth == 0 => return None,
            word if depth == 0 && word.starts_with(is_word) => path.push(word.to_owned()),
            _ => {}
        }
    }
    Some(path)
}

/// Resolves `self` and `super`.
fn anchor(module: &[String], path: Path) -> Path {
    let is_relative = path.first().is_some_and(|first| first == "self" || first == "super");
    let mut absolute = if is_relative { module.to_vec() } else { Path::new() };
    for segment in path {
        match segment.as_str() {
            "self" => {}
            "super" => _ = absolute.pop(),
            _ => absolute.push(segment),
        }
    }
    absolute
}

/// Outlines a file under `src`.
pub(crate) fn outline(file: &str, text: &str) -> Outline {
    let segments = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').skip(1);
    let mut module: Path = ["crate"].into_iter().chain(segments).map(str::to_owned).collect();
    let (mut outline, mut imports) = (Outline::default(), BTreeMap::new());
    // For each open brace, the length of the module path outside it.
    let mut braces = Vec::new();
    let tokens = tokens(text);
    let (mut rest, mut previous) = (tokens.as_slice(), ";");
    while let [token, after @ ..] = rest {
        let here = std::mem::replace(&mut rest, after);
        match here {
            ["#", "[", "cfg", "(", "test", ")", "]", ..] => {
                skip_item(&mut rest);
                continue;
            }
            ["pub", "(", "in", path @ ..] => {
                rest = path;
                tree(&mut rest, Path::new());
            }
            ["mod", name, "{", body @ ..] => {
                braces.push(module.len());
                module.push((*name).to_owned());
                (rest, previous) = (body, "{");
                continue;
            }
            ["{", ..] => braces.push(module.len()),
            ["}", ..] => module.truncate(braces.pop().unwrap()),
            ["struct" | "enum", name, ..] => outline.types.push((*name).to_owned()),
            ["impl", ..] if matches!(previous, ";" | "{" | "}" | "]") => {
                outline.impls.extend(inherent_type(after).map(|path| anchor(&module, path)));
            }
            ["use", ..] => {
                for (name, path) in tree(&mut rest, Path::new()) {
                    let path = anchor(&module, path);
                    imports.insert(name, path.clone());
                    outline.paths.push(path);
                }
            }
            [_, "::", ..] if token.starts_with(is_word) => {
                rest = here;
                outline
                    .paths
                    .extend(tree(&mut rest, Path::new()).into_iter().map(|(_, path)| anchor(&module, path)));
            }
            _ => {}
        }
        previous = token;
    }
    for path in outline.paths.iter_mut().chain(&mut outline.impls) {
        if let Some(import) = path.first().and_then(|first| imports.get(first)) {
            path.splice(..1, import.iter().cloned());
        }
    }
    outline.paths.retain(|path| path.first().is_some_and(|first| first == "crate"));
    outline
}
