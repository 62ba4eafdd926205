//! The caller of a request, and its permissions.

use comb_storage::enum_table;
use comb_storage::types::WallTime;

use super::QueueScope;

enum_table! {
    /// A role. Roles are not ordered: each route lists those that it accepts.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Role {
        Admin => "admin",
        ReadWrite => "read-write",
        ReadOnly => "read-only",
        WriteOnly => "write-only",
    }

    pub const ALL;
    /// The standard name, whatever the tokens call it.
    pub fn name(self) -> &'static str;
}

/// The verified claims of a token.
#[derive(Debug, Default)]
pub struct Identity {
    pub subject: Option<String>,
    pub roles: Vec<Role>,
    /// `None` allows all queues.
    pub scope: Option<QueueScope>,
    /// Whether it may decide the outcome of operations. Implies a subject.
    pub reconcile: bool,
    /// The values of `indeterminate.owner` that it acts for, besides its subject.
    pub owners: Vec<String>,
    pub expires: Option<WallTime>,
}

impl Identity {
    pub fn subject(&self) -> Option<&str> {
        self.subject.as_deref()
    }

    /// Whether it may decide outcomes under a contract with this `indeterminate.owner`, which can be empty.
    pub fn may_decide(&self, owner: &str) -> bool {
        self.reconcile
            && (owner.is_empty()
                || self.subject() == Some(owner)
                || self.owners.iter().any(|name| name == owner))
    }

    pub fn scope(&self) -> Option<&QueueScope> {
        self.scope.as_ref()
    }
}
