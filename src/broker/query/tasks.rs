//! The tasks that find and list messages.

use super::browse::message::{Message, MessageWork, read_message};
use super::browse::{BrowseWork, MessagePage, browse};
use super::dead_letters::list::{DeadLetterPage, ListWork, dead_letters};
use super::reads::changed::{Changed, ChangedWork, changed};
use super::reads::times::{TimeFound, TimesWork, times};
use crate::staging::task::tasks;

tasks! {
    impl Task for BrowseWork => MessagePage {
        |work, cx| browse(cx, work);
        const READ_ONLY: bool = true;
    }
    impl Task for MessageWork => Option<Message> {
        |work, cx| read_message(cx, work);
        const READ_ONLY: bool = true;
    }
    impl Task for ListWork => DeadLetterPage {
        |work, cx| dead_letters(cx, work);
        const READ_ONLY: bool = true;
    }
    impl Task for TimesWork => Vec<TimeFound> {
        |work, cx| times(cx.state, work);
    }
    impl Task for ChangedWork => Changed {
        |work, cx| changed(cx.state, work);
    }
}
