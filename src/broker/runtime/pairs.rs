//! Pairs each `Command` with its `Reply` by type.
//!
//! One row generates both the encoding that the storage thread uses and the decoding that the handle uses, so they
//! cannot disagree. The list is closed: a new command is a task.

use super::command::{Command, Reply};
use crate::broker::protocol::evidence::{
    Admit, Admitted, ContractQuery, ContractRefusal, ContractView, DifferingPush, LedgerCall, LedgerReply,
    OperationPage, OperationQuery, OperationView, StepRequest, StepVerdict,
};
use crate::broker::protocol::pop::{Pop, PopReply};
use crate::broker::protocol::{
    AckCall, AckVerdict, BrokerError, Configure, ConfigureReply, ExtendReply, GroupChange, GroupReply,
    PushGroup, PushVerdict, Reference, Transaction, TransactionReply,
};
use crate::broker::query::browse::message::Message;
use crate::broker::query::browse::{BrowseQuery, MessagePage};
use crate::broker::query::dead_letters::LetterFilter;
use crate::broker::query::dead_letters::list::{DeadLetterPage, DeadLetterQuery};
use crate::broker::query::reads::changed::{Changed, ChangedQuery};
use crate::broker::query::reads::fetch::{Fetch, Fetched};
use crate::broker::query::reads::times::{TimeFound, TimeQuery};
use crate::broker::query::reads::{Read, ReadReply};
use crate::broker::query::survey::{Survey, SurveyQuery};
use crate::broker::queue::dead_letters::removal::{Replay, Replayed};
use crate::broker::traces::{NamesPage, NamesWork, NewTrace, TracePage, TraceQuery};
use crate::format::contract::Contract;
use crate::types::{IdHash, LeaseId, OperationId, PartitionId};

/// A request that is sent as a `Command`.
pub(super) trait Paired {
    type Output;

    fn command(self) -> Command;

    fn reply(output: Self::Output) -> Reply;

    /// Fails only if a custom broker, attached with `Handle::new`, sent the reply of another command.
    fn output(reply: Reply) -> Result<Self::Output, BrokerError>;
}

fn unexpected_reply(request: &str) -> BrokerError {
    BrokerError::OutcomeUnknown(format!("{request} received the reply of another command"))
}

macro_rules! pairs {
    ($($name:ident($($field:ident: $input:ty),*) -> $output:ty { $command:expr, $value:tt in $($reply:tt)* })*) => {$(
        pub(super) struct $name {
            $(pub(super) $field: $input,)*
        }

        impl Paired for $name {
            type Output = $output;

            fn command(self) -> Command {
                let $name { $($field),* } = self;
                $command
            }

            fn reply($value: $output) -> Reply {
                $($reply)*
            }

            fn output(reply: Reply) -> Result<$output, BrokerError> {
                match reply {
                    $($reply)* => Ok($value),
                    _ => Err(unexpected_reply(stringify!($name))),
                }
            }
        }
    )*};
}

pairs! {
    PushRequest(groups: Vec<PushGroup>) -> Vec<Vec<PushVerdict>> {
        Command::Push(groups),
        output in Reply::Push(output)
    }
    PopRequest(pop: Pop) -> PopReply {
        Command::Pop(pop),
        output in Reply::Pop(output)
    }
    AckRequest(call: AckCall) -> Vec<AckVerdict> {
        Command::Ack(call),
        output in Reply::Ack(output)
    }
    ExtendRequest(lease: Reference<LeaseId>, seconds: u32) -> ExtendReply {
        Command::Extend { lease, seconds },
        output in Reply::Extend(output)
    }
    TransactionRequest(transaction: Transaction) -> TransactionReply {
        Command::Transaction(transaction),
        output in Reply::Transaction(output)
    }
    ConfigureRequest(configure: Configure) -> ConfigureReply {
        Command::Configure(configure),
        output in Reply::Configure(output)
    }
    DeleteQueueRequest(queue: String, force: bool) -> bool {
        Command::DeleteQueue { queue, force },
        output in Reply::DeleteQueue(output)
    }
    GroupRequest(change: GroupChange) -> GroupReply {
        Command::Group(change),
        output in Reply::Group(output)
    }
    SurveyRequest(query: SurveyQuery) -> Box<Survey> {
        Command::Survey(query),
        output in Reply::Survey(output)
    }
    TraceRequest(trace: NewTrace) -> () {
        Command::Trace(trace),
        () in Reply::Trace
    }
    TracesRequest(query: TraceQuery) -> TracePage {
        Command::Traces(query),
        output in Reply::Traces(output)
    }
    TraceNamesRequest(page: NamesWork) -> NamesPage {
        Command::TraceNames(page),
        output in Reply::TraceNames(output)
    }
    FetchRequest(fetch: Fetch) -> Vec<Fetched> {
        Command::Read(Read::Fetch(fetch)),
        output in Reply::Read(ReadReply::Fetch(output))
    }
    TimesRequest(queries: Vec<TimeQuery>) -> Vec<TimeFound> {
        Command::Read(Read::Times(queries)),
        output in Reply::Read(ReadReply::Times(output))
    }
    ChangedRequest(query: ChangedQuery) -> Changed {
        Command::Read(Read::Changed(query)),
        output in Reply::Read(ReadReply::Changed(output))
    }
    DeadLettersRequest(query: DeadLetterQuery) -> DeadLetterPage {
        Command::DeadLetters(query),
        output in Reply::DeadLetters(output)
    }
    RemoveLettersRequest(filter: LetterFilter) -> u64 {
        Command::RemoveLetters(filter),
        output in Reply::LettersRemoved(output)
    }
    ReplayRequest(replay: Replay) -> Replayed {
        Command::Replay(replay),
        output in Reply::Replay(output)
    }
    BrowseRequest(query: BrowseQuery) -> MessagePage {
        Command::Browse(query),
        output in Reply::Messages(output)
    }
    MessageRequest(partition: PartitionId, hash: IdHash) -> Option<Box<Message>> {
        Command::Message(partition, hash),
        output in Reply::Message(output)
    }
    PutContractRequest(queue: String, group: String, contract: Box<Contract>)
        -> Result<Box<ContractView>, ContractRefusal> {
        Command::Ledger(LedgerCall::PutContract { queue, group, contract }),
        output in Reply::Ledger(LedgerReply::Contract(output))
    }
    ContractsRequest(query: ContractQuery) -> Vec<ContractView> {
        Command::Ledger(LedgerCall::Contracts(query)),
        output in Reply::Ledger(LedgerReply::Contracts(output))
    }
    DeleteContractRequest(queue: String, group: String) -> Result<bool, ContractRefusal> {
        Command::Ledger(LedgerCall::DeleteContract { queue, group }),
        output in Reply::Ledger(LedgerReply::ContractDeleted(output))
    }
    AdmitRequest(admit: Admit) -> Option<Vec<Admitted>> {
        Command::Ledger(LedgerCall::Admit(admit)),
        output in Reply::Ledger(LedgerReply::Admitted(output))
    }
    StepsRequest(steps: Vec<StepRequest>) -> Vec<StepVerdict> {
        Command::Ledger(LedgerCall::Steps(steps)),
        output in Reply::Ledger(LedgerReply::Steps(output))
    }
    OperationRequest(id: OperationId) -> Option<Box<OperationView>> {
        Command::Ledger(LedgerCall::Operation(id)),
        output in Reply::Ledger(LedgerReply::Operation(output))
    }
    OperationsRequest(query: OperationQuery) -> OperationPage {
        Command::Ledger(LedgerCall::Operations(query)),
        output in Reply::Ledger(LedgerReply::Operations(output))
    }
    DifferingRequest(pushes: Vec<DifferingPush>) -> () {
        Command::Ledger(LedgerCall::Differing(pushes)),
        () in Reply::Ledger(LedgerReply::Noted)
    }
}
