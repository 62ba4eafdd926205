//! Counters of failure handling and backpressure.

use super::Number;
use super::quotas::PolicyReports;

#[derive(Debug, Default)]
pub struct PolicyMeters {
    pub delayed_retries: Number,
    pub isolated_deliveries: Number,
    pub poison_messages: Number,
    pub repeated_deliveries: Number,
    pub backlog_rejections: Number,
    pub replayed_letters: Number,
    pub unknown_statuses: Number,
    pub policies: PolicyReports,
}

impl PolicyMeters {
    /// Name, help text and value of each exported counter.
    pub fn counters(&self) -> [(&'static str, &'static str, &Number); 7] {
        [
            ("queen_delayed_retries", "Nacks that delayed their redelivery.", &self.delayed_retries),
            (
                "queen_isolated_deliveries",
                "Messages delivered alone to find the one that fails.",
                &self.isolated_deliveries,
            ),
            (
                "queen_poison_messages",
                "Unacknowledged messages removed at maxDeliveries.",
                &self.poison_messages,
            ),
            (
                "queen_repeated_deliveries",
                "Fifth and later deliveries without an ack or failure that maxDeliveries does not count.",
                &self.repeated_deliveries,
            ),
            ("queen_backlog_rejections", "Requests rejected by maxBacklog.", &self.backlog_rejections),
            ("queen_replayed_dead_letters", "Dead letters moved back to a queue.", &self.replayed_letters),
            (
                "queen_ack_unknown_status",
                "Acks with an unknown status, treated as failed.",
                &self.unknown_statuses,
            ),
        ]
    }
}
