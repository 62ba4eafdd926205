//! What is wrong, and what to do about it (ADR 71).
//!
//! A feature declares a [`Code`], and posts its problems on a [`Board`] or adds them to a [`List`] in
//! `http::routes::observe::problems`. Every view is derived from that list.

mod board;
mod codes;
mod list;

pub use self::board::Board;
pub use self::codes::Code;
pub use self::list::List;

use serde::Serialize;

/// The cause with which a cluster member reports an archive that has not been created. That is expected while the cluster
/// moves to a new one.
pub const ARCHIVE_NOT_BEGUN: &str = "it does not see the archive yet";

/// `critical`: requests fail or data is at risk. `warning`: act soon. `info`: this may be intended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Critical,
    Warning,
    Info,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Info => "info",
        }
    }
}

/// What a problem affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Affected {
    /// The peer address of a cluster member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partition: Option<String>,
    /// A file, table, setting, policy or schedule, or `ephemeral` for such a queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
}

/// A condition that needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// Its kind, such as `disk_full`. Later releases add codes.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub code: Code,
    severity: Severity,
    pub cause: String,
    remedy: String,
    /// The page and section of the manual.
    runbook: &'static str,
    #[serde(flatten)]
    pub affected: Affected,
    /// The number of messages, operations or bytes that the cause names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The age or delay that the cause names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
    /// Whether it is unsafe to stop a cluster node.
    #[serde(skip)]
    pub forbids_stop: bool,
}

impl Code {
    /// A problem of this kind, with the usual remedy.
    pub fn because(self, cause: impl Into<String>) -> Problem {
        Problem {
            code: self,
            severity: self.severity(),
            cause: cause.into(),
            remedy: self.remedy().to_owned(),
            runbook: self.runbook(),
            affected: Affected::default(),
            count: None,
            seconds: None,
            forbids_stop: false,
        }
    }

    /// A problem of this kind that reveals no names or numbers.
    pub fn generic(self) -> Problem {
        self.because(self.cause())
    }
}

macro_rules! setters {
    ($($field:ident),*) => {$(
        pub fn $field(mut self, name: &str) -> Problem {
            self.affected.$field = Some(name.to_owned());
            self
        }
    )*};
}

impl Problem {
    setters!(member, queue, group, partition, subject);

    pub fn count(self, count: u64) -> Problem {
        Problem { count: Some(count), ..self }
    }

    pub fn seconds(self, seconds: u64) -> Problem {
        Problem { seconds: Some(seconds), ..self }
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Problem {
        Problem { remedy: remedy.into(), ..self }
    }

    /// Takes the remedy and the runbook section of the problem that has caused this one.
    pub(crate) fn caused_by(self, code: Code) -> Problem {
        self.remedy(code.remedy()).runbook_of(code)
    }

    pub fn runbook_of(self, code: Code) -> Problem {
        Problem { runbook: code.runbook(), ..self }
    }

    pub fn forbidding_stop(self, forbids_stop: bool) -> Problem {
        Problem { forbids_stop, ..self }
    }

    /// Takes the remedy from a cause that has the usual form of an error, `cause; remedy`.
    pub fn split_remedy(self) -> Problem {
        match self.cause.split_once("; ") {
            Some((cause, remedy)) => Problem { cause: cause.to_owned(), remedy: remedy.to_owned(), ..self },
            None => self,
        }
    }

    /// The cause and the remedy.
    pub fn message(&self) -> String {
        format!("{}; {}", self.cause, self.remedy)
    }
}
