//! Consumer groups in the state: registered, changed, renamed, retired, forgotten.
//!
//! Must not: decide anything.

use std::sync::Arc;

use super::graveyard::Grave;
use super::{Group, State, Touched, impossible};
use crate::engine::machine::Impossible;
use crate::format::attribute::Owner;
use crate::format::delta::{GroupDef, StartPolicy};
use crate::types::GroupId;

impl State {
    pub(in crate::broker) fn apply_group(&mut self, def: &GroupDef<'_>) -> Result<(), Impossible> {
        self.note_stamp(def.created);
        if let StartPolicy::From(time) = def.start
            && time <= def.created
        {
            self.note_stamp(time);
        }
        self.next_group = self.next_group.max(GroupId(def.group.0 + 1));
        let Some(queue) = self.queues.get_mut(&def.queue) else {
            if self.catching_up {
                return Ok(());
            }
            return Err(impossible(format!("group {} belongs to unknown queue {}", def.group, def.queue)));
        };
        if let Some(group) = self.retired.get_mut(&def.group) {
            if def.retired {
                group.name = def.name.into();
            }
            if def.retired || self.catching_up {
                return Ok(()); // what was deleted stays so
            }
            return Err(impossible(format!("group {} was deleted", def.group)));
        }
        if def.retired {
            let mut group = self.take_group(def.group).unwrap_or_else(|| self.new_group(def));
            // The record is absolute: who meets the group in it only must come to the same.
            (group.name, group.start, group.conflating) = (def.name.into(), def.start, def.conflating);
            self.retired.insert(def.group, group);
            return Ok(());
        }
        let (name, queue_name): (Arc<str>, _) = (def.name.into(), Arc::clone(&queue.name));
        if let Some(other) = queue.groups.insert(Arc::clone(&name), def.group)
            && other != def.group
            && !self.catching_up
        {
            return Err(impossible(format!("group {} has the same name as group {other}", def.group)));
        }
        if let Some(group) = self.groups.get_mut(&def.group).filter(|group| group.name != name) {
            let old = std::mem::replace(&mut group.name, Arc::clone(&name));
            if queue.groups.get(&old) == Some(&def.group) {
                queue.groups.remove(&old);
            }
            // Indexes and long polls know a group by its name, so they see one group go and another appear.
            let touched = [
                Touched::GroupGone(def.group),
                Touched::Queue(def.queue),
                Touched::Group(def.queue, def.group),
            ];
            self.touched.extend(touched);
        }
        self.fulfil_subscription(&name, &queue_name);
        match self.groups.get_mut(&def.group) {
            None => {
                self.groups.insert(def.group, self.new_group(def));
            }
            Some(group) => {
                if group.start != def.start {
                    group.start = def.start;
                    self.seeds.retain(|(_, known), _| *known != def.group);
                    self.touched.push(Touched::Group(def.queue, def.group));
                }
                group.conflating = def.conflating;
            }
        }
        Ok(())
    }

    /// In recovery, the manifest and its dead letters precede the group.
    fn new_group(&self, def: &GroupDef<'_>) -> Group {
        let stored = self.store.letters.of_group(def.queue, def.group).map_or(0, |copies| copies.rows.len());
        Group { letters: u32::try_from(stored).unwrap_or(u32::MAX), ..Group::new(def) }
    }

    /// A group is gone that has no dead letters.
    pub(super) fn apply_group_deleted(&mut self, id: GroupId) -> Result<(), Impossible> {
        let Some(group) = self.retired.swap_remove(&id).or_else(|| self.take_group(id)) else {
            return Ok(());
        };
        if group.letters > 0 && !self.catching_up {
            return Err(impossible(format!("a record deletes group {id}, which still has dead letters")));
        }
        if let Some(internal) = group.dead_letter_partition {
            self.take_partition(internal);
            self.attributes.release_partition(internal);
        }
        Ok(())
    }

    /// Takes a group out of sight. Its cursors go a bounded number at a time.
    fn take_group(&mut self, id: GroupId) -> Option<Group> {
        let group = self.groups.swap_remove(&id)?;
        self.attributes.release(Owner::Group(id));
        if let Some(queue) = self.queues.get_mut(&group.queue) {
            if queue.groups.get(&group.name) == Some(&id) {
                queue.groups.remove(&group.name);
            }
            self.graveyard.push(Grave::of_group(queue.partitions.resident_ids(), id));
            self.graveyard.push(Grave::of_lanes(self.ledger.forget_group(id), id));
        }
        self.touched.push(Touched::GroupGone(id));
        // Whoever waits with its name registers it anew.
        self.touched.push(Touched::Queue(group.queue));
        Some(group)
    }

    /// The group that dead letters name: it may be deleted.
    #[must_use]
    pub fn group_of_letters(&self, id: GroupId) -> Option<&Group> {
        self.groups.get(&id).or_else(|| self.retired.get(&id))
    }

    pub(super) fn group_mut(&mut self, id: GroupId) -> Option<&mut Group> {
        self.groups.get_mut(&id).or_else(|| self.retired.get_mut(&id))
    }
}
