//! Remembers the mounts of each stack, which is a group of Swarm's services or a project of Compose. This
//! file does no I/O: the daemon asks Docker once a minute (a *round*), and keeps the result in its store.
//!
//! **Problem.** A restore of a stack must know the stack's volumes and directories. But Docker forgets a
//! stack that is removed, and that is when the administrator wants it back.
//!
//! **Method.** Each node notes the stacks that its Docker shows, and keeps the notes of those that have gone.
//!
//! **Invariant.** The removal of a stack never shrinks its note. Docker removes the containers one after the
//! other, so one round can see half a stack. A note therefore gains mounts at once, but loses one only if two
//! rounds in a row have seen the same mounts.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::path_users::DockerMount;

/// Beyond this, the removed stack that has changed longest ago is forgotten.
const STACKS_MAX: usize = 256;

/// The mounts that Docker shows at one time, by the name of the stack.
pub type StackMounts = BTreeMap<String, BTreeSet<DockerMount>>;

/// The note about one stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownStack {
    pub name: String,
    pub mounts: BTreeSet<DockerMount>,
    /// The mounts that the note lost when it last shrank. They can still matter, because somebody may have
    /// removed only the container of the stack's database.
    pub dropped: BTreeSet<DockerMount>,
}

#[derive(Debug, Default)]
pub struct StackMemory {
    /// Ordered by the time at which each last gained a mount, the latest last.
    known: Vec<KnownStack>,
    last_round: StackMounts,
}

impl StackMemory {
    #[must_use]
    pub fn new(known: Vec<KnownStack>) -> Self {
        Self {
            known,
            last_round: StackMounts::new(),
        }
    }

    #[must_use]
    pub fn known(&self) -> &[KnownStack] {
        &self.known
    }

    /// Notes what a regular round has seen. The interval of the rounds must be longer than the removal of a
    /// stack takes, or two of them could see the same half of it.
    pub fn note_round(&mut self, seen: StackMounts) {
        for stack in &mut self.known {
            if let Some(mounts) = seen.get(&stack.name)
                && self.last_round.get(&stack.name) == Some(mounts)
                && !stack.mounts.is_subset(mounts)
            {
                stack.dropped = &stack.mounts - mounts;
                stack.mounts.clone_from(mounts);
            }
        }

        self.add(&seen);
        self.last_round = seen;
    }

    /// Adds the mounts in `seen` to the notes. It takes no mount from a note, so it can be called at any
    /// time.
    pub fn add(&mut self, seen: &StackMounts) {
        for (name, mounts) in seen {
            let index = self.known.iter().position(|stack| stack.name == *name);
            if mounts.is_empty() || index.is_some_and(|index| self.known[index].mounts.is_superset(mounts)) {
                continue;
            }

            let mut stack = index.map(|index| self.known.remove(index)).unwrap_or_default();
            stack.name.clone_from(name);
            stack.mounts.extend(mounts.iter().cloned());
            self.known.push(stack);
        }

        while self.known.len() > STACKS_MAX
            && let Some(index) = self
                .known
                .iter()
                .position(|stack| !seen.contains_key(&stack.name))
        {
            self.known.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(stack: &str, volumes: &str) -> StackMounts {
        let mounts = volumes.split(' ').map(|name| DockerMount {
            name: name.into(),
            ..DockerMount::default()
        });
        [(stack.into(), mounts.collect())].into()
    }

    #[test]
    fn a_stack_that_is_half_removed_keeps_its_mounts_and_an_update_changes_them() {
        let mut memory = StackMemory::default();
        let mut after_round = |stacks| {
            memory.note_round(stacks);
            let names = memory.known()[0].mounts.iter().map(|mount| mount.name.as_str());
            Vec::from_iter(names).join(" ")
        };

        assert_eq!(after_round(seen("blog", "db html")), "db html");
        assert_eq!(after_round(seen("blog", "db")), "db html");
        assert_eq!(after_round(StackMounts::new()), "db html");
        assert_eq!(after_round(seen("blog", "db www")), "db html www");
        assert_eq!(after_round(seen("blog", "db www")), "db www");
        assert_eq!(memory.known()[0].dropped, seen("blog", "html")["blog"]);
    }

    #[test]
    fn the_oldest_removed_stack_gives_way() {
        let mut memory = StackMemory::default();
        for number in 0..=STACKS_MAX {
            let mut stacks = seen("first", "db");
            stacks.extend(seen(&format!("test{number}"), "db"));
            memory.add(&stacks);
        }

        let names = Vec::from_iter(memory.known().iter().map(|stack| stack.name.as_str()));
        assert_eq!(names.len(), STACKS_MAX);
        assert_eq!(names[..2], ["first", "test2"]);
    }
}
