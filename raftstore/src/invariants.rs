//! Checks the invariants of a whole data structure after its changes, in the simulation (which runs a cluster
//! in one process) and in unit tests. Without that, a broken invariant would show only by some later effect.
//!
//! A structure implements [`Invariants`], and its owner keeps it in a [`Checked`]. That gives mutable access
//! only through a guard, whose drop runs the check and panics if it fails.
//!
//! A check walks through the whole structure, which no daemon can afford, not even with debug assertions. So
//! the checks are off until a binary calls [`turn_on`].

use std::fmt::Debug;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The argument of [`turn_on`]. 0 while the checks are off.
static PARTS_PER_CHANGE: AtomicUsize = AtomicUsize::new(0);

/// Turns the checks on for all structures that this process creates from now on.
///
/// `parts_per_change` limits their average cost. A structure of up to that many *parts*, the elements that a
/// check visits, is checked after each change, and one of ten times that size after each tenth change.
/// Otherwise the time to fill a structure would grow with the square of its size. So in a large structure, a
/// failure may come from any change since the last check, and a fault that a later change repairs can go
/// unnoticed.
pub fn turn_on(parts_per_change: usize) {
    PARTS_PER_CHANGE.store(parts_per_change, Ordering::Relaxed);
}

/// A structure whose parts must agree.
pub trait Invariants {
    /// Finds the first broken invariant. It must not wait, read a clock or draw a random number, so that a seed of the
    /// simulation gives the same run with and without checks.
    fn check(&self) -> Result<(), BrokenInvariant>;

    /// About how many rows, leases or chunks a check visits.
    fn parts(&self) -> usize;
}

/// The parts of a structure disagree.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("broken invariant: {rule} Found: {found}")]
pub struct BrokenInvariant {
    /// The broken rule, in the words of the structure's documentation.
    pub rule: &'static str,
    /// The parts that break it.
    pub found: String,
}

/// Fails unless the `rule` holds. `found` shows the parts that it is about.
#[inline]
pub fn require(holds: bool, rule: &'static str, found: impl Debug) -> Result<(), BrokenInvariant> {
    if holds {
        return Ok(());
    }
    Err(broken(rule, &found))
}

/// The error for a `rule` that is known to be broken.
#[cold]
#[must_use]
pub fn broken(rule: &'static str, found: &dyn Debug) -> BrokenInvariant {
    let found = format!("{found:?}");
    BrokenInvariant { rule, found }
}

/// Owns a structure. [`Checked::change`] is the only way to change it, so a new method cannot forget the check.
#[derive(Debug)]
pub struct Checked<T> {
    structure: T,
    parts_per_change: usize,
    unchecked_changes: usize,
}

impl<T: Invariants> Checked<T> {
    /// Wraps `structure`. Its creation counts as a change, so its first state is checked, too.
    pub fn new(structure: T) -> Self {
        Self::at_rate(structure, PARTS_PER_CHANGE.load(Ordering::Relaxed))
    }

    fn at_rate(structure: T, parts_per_change: usize) -> Self {
        let mut checked = Self {
            structure,
            parts_per_change,
            unchecked_changes: 0,
        };
        checked.end_change();
        checked
    }

    /// Begins a change. The invariants may be broken during it, and must hold again when the guard is
    /// dropped.
    pub fn change(&mut self) -> ChangeGuard<'_, T> {
        ChangeGuard(self)
    }

    /// Unwraps the structure, whose later changes are not checked.
    pub fn into_inner(self) -> T {
        self.structure
    }

    #[expect(clippy::panic, reason = "only the simulation and tests turn the checks on")]
    fn end_change(&mut self) {
        // No check during a panic: the change is only half done, and a second panic would hide the first.
        if self.parts_per_change == 0 || std::thread::panicking() {
            return;
        }

        self.unchecked_changes += 1;
        if self.unchecked_changes.saturating_mul(self.parts_per_change) < self.structure.parts() {
            return;
        }

        let changes = std::mem::take(&mut self.unchecked_changes);
        if let Err(error) = self.structure.check() {
            let name = std::any::type_name::<T>();
            panic!("{error}\nin {name}; changes since its last check: {changes}");
        }
    }
}

impl<T> Deref for Checked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.structure
    }
}

/// One change of a [`Checked`] structure.
pub struct ChangeGuard<'a, T: Invariants>(&'a mut Checked<T>);

impl<T: Invariants> Deref for ChangeGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.structure
    }
}

impl<T: Invariants> DerefMut for ChangeGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0.structure
    }
}

impl<T: Invariants> Drop for ChangeGuard<'_, T> {
    fn drop(&mut self) {
        self.0.end_change();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Invariants for Vec<u8> {
        fn check(&self) -> Result<(), BrokenInvariant> {
            require(self.is_sorted(), "The numbers rise.", self)
        }

        fn parts(&self) -> usize {
            self.len()
        }
    }

    #[test]
    #[should_panic(expected = "broken invariant: The numbers rise. Found: [1, 2, 0]")]
    fn the_check_follows_the_end_of_a_change() {
        let mut numbers = Checked::at_rate(vec![2], 3);
        let mut change = numbers.change();
        change.push(1);
        change.swap(0, 1);
        drop(change);

        numbers.change().push(0);
    }

    #[test]
    #[should_panic(expected = "changes since its last check: 10")]
    fn a_large_structure_is_checked_less_often() {
        let mut numbers = Checked::at_rate(vec![1; 30], 3);
        for _ in 0..9 {
            numbers.change()[0] = 2;
        }
    }

    #[test]
    fn the_checks_are_off_by_default() {
        Checked::new(vec![1]).change().push(0);
    }
}
