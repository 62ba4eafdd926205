//! The state machine of an operation. It is pure: it reads no broker state and stages nothing.

mod annotation;
pub(super) mod budget;
pub(crate) mod decisions;
pub mod failure_step;
pub mod held;
pub mod history;
pub mod local_commit;
pub mod lookup;
pub mod no_effect;
pub(crate) mod rejection;
pub(crate) mod result_id;
pub mod revision;
pub(super) mod stale_commit;
pub(crate) mod step;
pub mod steps;
pub(super) mod unproven;
pub mod unresolved;
pub(crate) mod verdict;

pub use self::decisions::Subject;
pub use self::rejection::Rejection;
pub use self::result_id::{UNUSABLE_RESULT_PATTERN, is_unusable_result};
pub use self::step::{Report, Step, StepKind};
pub use self::verdict::{Verdict, result_ids};
