//! Unfinished background work (`docs/adr/0095`).

use super::Number;

/// The values of the label `kind`.
pub const KINDS: [&str; 5] = ["tables", "index_files", "merges", "compaction", "checkpoints"];

/// How far one kind of background work is behind.
#[derive(Clone, Copy, Debug)]
pub struct Debt {
    pub amount: u64,
    /// The amount up to which producers run at full speed.
    pub allowed: u64,
    /// The work is in progress and has not failed, so slower producers help it.
    pub is_being_paid: bool,
}

impl Debt {
    pub fn limit(self) -> u64 {
        self.allowed.saturating_add(self.allowed / 2)
    }

    /// Rises from 0 at the allowed amount to 100 at the limit, and on to at most 200.
    pub fn pressure(self) -> u64 {
        let excess = if self.is_being_paid { self.amount.saturating_sub(self.allowed) } else { 0 };
        (excess.saturating_mul(200) / self.allowed.max(1)).min(200)
    }
}

#[derive(Debug, Default)]
pub struct DebtMeters {
    /// The amount and the limit of each of `KINDS`.
    pub kinds: [(Number, Number); KINDS.len()],
    /// The sum of the times for which pushes were held.
    pub delay_us: Number,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_rises_gradually_and_only_while_the_debt_is_being_paid() {
        let debt = |amount| Debt { amount, allowed: 100, is_being_paid: true };
        assert_eq!(
            [0, 100, 101, debt(0).limit(), u64::MAX].map(|it| debt(it).pressure()),
            [0, 0, 2, 100, 200]
        );
        assert_eq!(Debt { is_being_paid: false, ..debt(1000) }.pressure(), 0);
    }
}
