//! Finds the streams and consumer groups that use a queue, and could create it again after its deletion.

use comb_storage::format::row::Space;
use comb_storage::format::stream::{QUERIES, Query};

use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::task::Task;

/// Maximum number of names in each list.
const NAMES_MAX: usize = 20;

/// The streams and consumer groups that refer to a queue by name.
/// The lists are sorted, and have at most `NAMES_MAX` entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct QueueUsers {
    /// The streams that read the queue or write to it.
    pub streams: Vec<String>,
    pub groups: Vec<String>,
}

/// Finds the users of the queue with this name, which need not exist.
pub struct FindQueueUsers(pub String);

impl Task for FindQueueUsers {
    type Output = QueueUsers;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<QueueUsers, Interrupt> {
        let name = self.0.as_str();
        let streams = cx.state.rows(Space::Streams).scan(QUERIES, None).filter(|row| {
            Query::decode(row.value())
                .is_ok_and(|query| (query.source == name || query.sink == name) && cx.sees(query.source))
        });
        let streams = streams.map(|row| String::from_utf8_lossy(row.key().split_at(QUERIES.len()).1).into());
        let mut groups: Vec<&str> = cx
            .state
            .queue_named(name)
            .iter()
            .flat_map(|queue| queue.groups.keys())
            .map(|name| &**name)
            .collect();
        if groups.len() > NAMES_MAX {
            groups.select_nth_unstable(NAMES_MAX);
            groups.truncate(NAMES_MAX);
        }
        groups.sort_unstable();
        Ok(QueueUsers {
            streams: streams.take(NAMES_MAX).collect(),
            groups: groups.into_iter().map(str::to_owned).collect(),
        })
    }
}
