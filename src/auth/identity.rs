//! The caller of a request, and its permissions.

use super::QueueScope;
use crate::types::{WallTime, enum_table};

enum_table! {
    /// A role. Roles are not ordered: each route lists those that it accepts.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum Role {
        Admin => "admin",
        ReadWrite => "read-write",
        ReadOnly => "read-only",
        WriteOnly => "write-only",
    }

    pub(crate) const ALL;
    /// The standard name, whatever the tokens call it.
    pub(crate) fn name(self) -> &'static str;
}

/// The verified claims of a token.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    pub(crate) subject: Option<String>,
    pub(crate) roles: Vec<Role>,
    /// `None` allows all queues.
    pub(crate) scope: Option<QueueScope>,
    /// Whether it may decide the outcome of operations. Implies a subject.
    pub(crate) reconcile: bool,
    /// The values of `indeterminate.owner` that it acts for, besides its subject.
    pub(crate) owners: Vec<String>,
    pub(crate) expires: Option<WallTime>,
}

impl Identity {
    pub(crate) fn subject(&self) -> Option<&str> {
        self.subject.as_deref()
    }

    /// Whether it may decide outcomes under a contract with this `indeterminate.owner`, which can be empty.
    pub(crate) fn may_decide(&self, owner: &str) -> bool {
        self.reconcile
            && (owner.is_empty()
                || self.subject() == Some(owner)
                || self.owners.iter().any(|name| name == owner))
    }

    pub(crate) fn scope(&self) -> Option<&QueueScope> {
        self.scope.as_ref()
    }
}
