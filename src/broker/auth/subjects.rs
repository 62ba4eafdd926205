//! `auth.subjects`: permissions for tokens that carry none, such as those of Kubernetes service accounts.

use std::cmp::Reverse;

use serde_json::{Value, json};
use wildmatch::WildMatchPattern;

use super::claims::{self, Claims};
use super::{KeyError, Rejection, Role};

/// The fields of an entry that stand in for the claims of the same name.
const CLAIMS: [&str; 3] = ["queues", "reconcile", "owners"];

struct Entry {
    pattern: WildMatchPattern<'*', '\0'>,
    roles: Vec<Role>,
    claims: Claims,
}

/// The entries, most specific first.
#[derive(Default)]
pub(super) struct Subjects(Vec<Entry>);

impl Subjects {
    pub(super) fn new(table: &Value) -> Result<Subjects, KeyError> {
        let mut entries: Vec<_> = table.as_object().into_iter().flatten().collect();
        entries.sort_by_key(|(pattern, _)| (pattern.contains('*'), Reverse(pattern.len()), *pattern));
        let parsed = entries.into_iter().map(|(pattern, value)| {
            entry(pattern, value)
                .map_err(|cause| KeyError::new(format!("auth.subjects, {pattern:?}: {cause}")))
        });
        parsed.collect::<Result<_, _>>().map(Subjects)
    }

    /// Adds the claims of the subject's entry, and returns its roles.
    pub(super) fn apply(&self, claims: &mut Claims) -> Result<&[Role], Rejection> {
        let subject = claims.get("sub").and_then(Value::as_str).filter(|subject| !subject.is_empty());
        let Some(entry) = subject.and_then(|name| self.0.iter().find(|it| it.pattern.matches(name))) else {
            return Ok(&[]);
        };
        for (name, value) in &entry.claims {
            // Neither the token nor the entry may lift a restriction of the other.
            if claims.insert(name.clone(), value.clone()).is_some_and(|own| own != *value) {
                return Err(Rejection::Claims("the token contradicts its entry in auth.subjects"));
            }
        }
        Ok(&entry.roles)
    }
}

fn entry(pattern: &str, value: &Value) -> Result<Entry, String> {
    let mut claims = value.as_object().cloned().unwrap_or_default();
    let names = claims.remove("role").or_else(|| claims.remove("roles")).unwrap_or_else(|| value.clone());
    if let Some(name) = claims.keys().find(|name| !CLAIMS.contains(&name.as_str())) {
        return Err(format!(
            "unknown field {name:?}; use role, queues, reconcile or owners, and quote a subject that has dots"
        ));
    }
    let role = |name| Role::ALL.into_iter().find(|role| role.name() == name);
    let roles = claims::strings(&names).and_then(|names| names.into_iter().map(role).collect());
    let roles = roles.ok_or("the role must be admin, read-write, read-only or write-only")?;
    let sample = claims.clone().into_iter().chain([("sub".to_owned(), json!("subject"))]).collect();
    claims::identity(&sample).map_err(|rejection| rejection.to_string())?;
    Ok(Entry { pattern: WildMatchPattern::new(pattern), roles, claims })
}
