//! A command in progress. It keeps its progress while it waits, and continues against the state as it is then.

use super::command::{Command, Reply};
use crate::broker::delivery::ack::AckWork;
use crate::broker::delivery::groups::GroupWork;
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::protocol::evidence::{Admitted, LedgerCall, OperationPage};
use crate::broker::protocol::step::Block;
use crate::broker::query::browse::BrowseWork;
use crate::broker::query::browse::message::MessageWork;
use crate::broker::query::dead_letters::list::ListWork;
use crate::broker::query::reads::ReadWork;
use crate::broker::query::survey::SurveyWork;
use crate::broker::queue::dead_letters::removal::RemovalWork;
use crate::broker::queue::push::PushWork;
use crate::broker::queue::transaction::TransactionWork;
use crate::broker::staging::task::{LIGHT_ITEMS, Task};
use crate::broker::state::cursors::CursorKey;
use crate::types::Offset;

/// The result of running one step of a command.
#[derive(Debug)]
pub enum Step {
    /// The command has finished. Its reply must not be sent before the staged changes are durable.
    Done(Reply),
    /// The command has finished, and has no reply.
    Silent,
    /// A long poll is waiting. The reply to a pop arrives in `Core::answers`, and a fetch continues through
    /// `Core::resumed`.
    Parked,
    /// The command must wait. Call `execute` again with the same `Work` afterwards.
    Blocked(Block),
}

/// A command together with its progress.
#[derive(Debug)]
pub enum Work {
    /// A push.
    Push(PushWork),
    /// A batch of acks.
    Ack(AckWork),
    /// A transaction.
    Transaction(TransactionWork),
    /// A change of a consumer group.
    Group(GroupWork),
    /// A count of messages.
    Survey(Box<SurveyWork>),
    /// A read by offset or time, or a listing of changed partitions.
    Read(Box<ReadWork>),
    /// A listing of dead letters.
    Letters(Box<ListWork>),
    /// A removal of dead letters.
    Removal(Box<RemovalWork>),
    /// A call about contracts and operations.
    Ledger(Box<LedgerWork>),
    /// A move of a message to the review queue of its consumer group.
    Park(CursorKey, Offset),
    /// A listing of messages.
    Browse(Box<BrowseWork>),
    /// A search for a message.
    Message(Box<MessageWork>),
    /// Any command that needs no progress between steps.
    Plain(Command),
}

impl Work {
    /// Prepares a command for its first step.
    #[must_use]
    pub fn new(command: Command) -> Work {
        match command {
            Command::Push(groups) => Work::Push(PushWork::new(groups)),
            Command::Ack(call) => Work::Ack(AckWork::new(call)),
            Command::Transaction(transaction) => Work::Transaction(TransactionWork::new(transaction)),
            Command::Group(change) => Work::Group(GroupWork::new(change)),
            Command::Survey(query) => Work::Survey(Box::new(SurveyWork::new(query))),
            Command::Read(read) => Work::Read(Box::new(ReadWork::new(read))),
            Command::DeadLetters(query) => Work::Letters(Box::new(ListWork::new(query))),
            Command::RemoveLetters(filter) => Work::Removal(Box::new(RemovalWork::new(filter))),
            Command::Ledger(call) => Work::Ledger(Box::new(LedgerWork::new(call))),
            Command::Browse(query) => Work::Browse(Box::new(BrowseWork::new(query))),
            Command::Message(partition, hash) => Work::Message(Box::new(MessageWork::new(partition, hash))),
            other => Work::Plain(other),
        }
    }

    /// Whether the finished command is small enough to keep in memory until its reply is sent.
    #[must_use]
    pub fn is_light(&self) -> bool {
        match self {
            Work::Push(work) => work.is_light(),
            Work::Ack(work) => work.is_light(),
            Work::Ledger(work) => match &work.call {
                LedgerCall::Admit(admit) => admit.messages.len() <= LIGHT_ITEMS,
                LedgerCall::Steps(steps) => steps.len() <= LIGHT_ITEMS,
                _ => true,
            },
            _ => false,
        }
    }

    /// Whether the command is a read-only query, which has lower priority than other commands.
    #[must_use]
    pub fn only_looks(&self) -> bool {
        matches!(self, Work::Survey(_) | Work::Letters(_) | Work::Browse(_) | Work::Message(_))
    }
}

/// A request about contracts or operations, together with its progress.
#[derive(Debug)]
pub struct LedgerWork {
    pub(super) call: LedgerCall,
    pub(super) admitted: Vec<Admitted>,
    pub(super) steps: Option<TakeSteps>,
    pub(super) page: OperationPage,
}

impl LedgerWork {
    /// Prepares a request for its first step.
    #[must_use]
    pub fn new(call: LedgerCall) -> LedgerWork {
        LedgerWork { call, admitted: Vec::new(), steps: None, page: OperationPage::default() }
    }
}
