//! Lists the namespaces that the caller may see.

use comb_storage::format::row::Space;

use super::LOCK_NAMESPACE;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::rows::Usage;

/// Maximum namespaces examined in one step.
const SLICE: usize = 2048;

pub struct ListNamespaces {
    after: Vec<u8>,
    limit: usize,
    found: Vec<(String, Usage)>,
}

impl ListNamespaces {
    pub fn new(after: &str, limit: usize) -> ListNamespaces {
        ListNamespaces { after: after.into(), limit, found: Vec::new() }
    }
}

impl Task for ListNamespaces {
    type Output = Vec<(String, Usage)>;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        let after = std::mem::take(&mut self.after);
        for (examined, (name, usage)) in cx.state.rows(Space::KeyValue).namespaces(&after).enumerate() {
            let text = String::from_utf8_lossy(name);
            if cx.scope().is_none() || (text != LOCK_NAMESPACE && cx.sees(&text)) {
                self.found.push((text.into_owned(), usage));
            }
            if self.found.len() >= self.limit {
                break;
            }
            if examined == SLICE {
                self.after = name.into();
                return Err(Wait::Yield.into());
            }
        }
        Ok(std::mem::take(&mut self.found))
    }
}
