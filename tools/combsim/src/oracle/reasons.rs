//! The reasons that clients give for dead letters. Each follows from its first words, so a row can be checked alone.

use comb_broker::query::DeadLetterRow;

use crate::failure::{Failure, Invariant, check};

/// Ends a long reason, beyond the part that the daemon keeps in memory.
pub(crate) const LONG_END: &str = " (end of trace)";

/// The reason for giving up a message. Three in four are long.
pub(crate) fn of(transaction: &str) -> String {
    let number = transaction.bytes().map(usize::from).sum::<usize>();
    match number % 4 {
        0 => format!("gave {transaction} up"),
        _ => format!(
            "gave {transaction} up:{}{LONG_END}",
            format!(" é{number:03}").repeat(45 + number % 13 * 20)
        ),
    }
}

/// Checks that a reason from a client is whole. While reads can fail, the daemon may say that it is unreadable instead.
pub(crate) fn judge(row: &DeadLetterRow, may_be_unreadable: bool) -> Result<(), Failure> {
    let Some((transaction, _)) = row.error.strip_prefix("gave ").and_then(|rest| rest.split_once(" up"))
    else {
        return Ok(());
    };
    let given = of(transaction);
    let prefix = row.error.split_once(" [the rest of this reason is unreadable").map(|(prefix, _)| prefix);
    let is_excused = may_be_unreadable && prefix.is_some_and(|prefix| given.starts_with(prefix));
    check(*row.error == given || is_excused, Invariant::DeadLetter, || {
        format!("dead letter {} has the reason {:?}, and the client gave {given:?}", row.id, row.error)
    })
}
