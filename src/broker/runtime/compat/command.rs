//! The released envelope of commands and replies. A new command is a task instead.

use crate::broker::protocol::evidence::{LedgerCall, LedgerReply};
use crate::broker::protocol::pop::{Pop, PopReply, PopTicket};
use crate::broker::protocol::{
    AckCall, AckVerdict, BrokerError, Configure, ConfigureReply, ExtendReply, GroupChange, GroupReply,
    PushGroup, PushVerdict, Reference, Transaction, TransactionReply,
};
use crate::broker::query::browse::message::Message;
use crate::broker::query::browse::{BrowseQuery, MessagePage};
use crate::broker::query::dead_letters::LetterFilter;
use crate::broker::query::dead_letters::list::{DeadLetterPage, DeadLetterQuery};
use crate::broker::query::reads::{Read, ReadReply};
use crate::broker::query::survey::{Survey, SurveyQuery};
use crate::broker::queue::dead_letters::removal::{Replay, Replayed};
use crate::broker::traces::{NamesPage, NamesWork, NewTrace, TracePage, TraceQuery};
use crate::types::{IdHash, LeaseId, PartitionId};

/// Everything the broker executes.
#[derive(Debug)]
pub enum Command {
    /// Store messages. Answer: `Reply::Push`.
    Push(Vec<PushGroup>),
    /// Deliver messages. Answer: `Reply::Pop`.
    Pop(Pop),
    /// The client of a parked pop or fetch left. No answer.
    Gone(PopTicket),
    /// Nobody received the claims of a lease: hand them back without costing an attempt. No answer.
    Return {
        /// The lease.
        lease: LeaseId,
        /// Those in these partitions alone.
        only: Option<Vec<PartitionId>>,
    },
    /// Acknowledge. Answer: `Reply::Ack`.
    Ack(AckCall),
    /// Extend a lease. Answer: `Reply::Extend`.
    Extend {
        /// The lease.
        lease: Reference<LeaseId>,
        /// Seconds from now, at least 1.
        seconds: u32,
    },
    /// Acks and pushes as one. Answer: `Reply::Transaction`.
    Transaction(Transaction),
    /// Create or change a queue. Answer: `Reply::Configure`.
    Configure(Configure),
    /// Delete a queue. Answer: `Reply::DeleteQueue`.
    DeleteQueue {
        /// Its name.
        queue: String,
        /// Operations of its groups' contracts that are open are given up. Otherwise they keep it from going.
        force: bool,
    },
    /// List dead letters. Answer: `Reply::DeadLetters`.
    DeadLetters(DeadLetterQuery),
    /// Remove dead letters. Answer: `Reply::LettersRemoved`.
    RemoveLetters(LetterFilter),
    /// Move a dead letter back to a queue. Answer: `Reply::Replay`.
    Replay(Replay),
    /// List messages. Answer: `Reply::Messages`.
    Browse(BrowseQuery),
    /// Find a message by its transaction id. Answer: `Reply::Message`.
    Message(PartitionId, IdHash),
    /// Change a consumer group. Answer: `Reply::Group`.
    Group(GroupChange),
    /// Count what there is. Answer: `Reply::Survey`.
    Survey(SurveyQuery),
    /// Read by offset or time, or what changed. Answer: `Reply::Read`.
    Read(Read),
    /// Keep a trace. Answer: `Reply::Trace`.
    Trace(NewTrace),
    /// List traces. Answer: `Reply::Traces`.
    Traces(TraceQuery),
    /// List names of traces. Answer: `Reply::TraceNames`.
    TraceNames(NamesWork),
    /// Contracts and operations. Answer: `Reply::Ledger`.
    Ledger(LedgerCall),
}

impl Command {
    /// How much the storage thread has to do for it, in messages. What is not known to be little is a lot.
    #[must_use]
    pub fn work(&self) -> u32 {
        let messages = match self {
            Command::Push(groups) => groups.iter().map(|group| group.items.len()).sum(),
            Command::Ack(call) => call.items.len(),
            Command::Pop(_) => 1,
            _ => return u32::MAX,
        };
        u32::try_from(messages).unwrap_or(u32::MAX).max(1)
    }
}

/// Answers, in the order of `Command`.
#[derive(Clone, Debug)]
pub enum Reply {
    /// Verdicts per group and item.
    Push(Vec<Vec<PushVerdict>>),
    /// Claims.
    Pop(PopReply),
    /// Verdicts per item.
    Ack(Vec<AckVerdict>),
    /// The extension.
    Extend(ExtendReply),
    /// The outcome.
    Transaction(TransactionReply),
    /// The queue.
    Configure(ConfigureReply),
    /// Whether it existed.
    DeleteQueue(bool),
    /// The page.
    DeadLetters(DeadLetterPage),
    /// How many there were.
    LettersRemoved(u64),
    /// What became of the move.
    Replay(Replayed),
    /// The page.
    Messages(MessagePage),
    /// The message, if it is there.
    Message(Option<Box<Message>>),
    /// What was changed.
    Group(GroupReply),
    /// What was counted.
    Survey(Box<Survey>),
    /// What was read.
    Read(ReadReply),
    /// It is kept.
    Trace,
    /// The page.
    Traces(TracePage),
    /// The page.
    TraceNames(NamesPage),
    /// What the ledger says.
    Ledger(LedgerReply),
    /// It was not executed, or its outcome is unknown.
    Failed(BrokerError),
}
