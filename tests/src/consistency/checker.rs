//! Looks for an order of concurrent calls that a model allows.
//!
//! The checker goes through the events by time. It keeps every configuration that explains all events so far:
//! a state of the object, and which of the unfinished calls have taken effect in it. When a call returns, it
//! must have taken effect. If no configuration is left, no order explains what the call returned.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;

/// Most calls that may be unfinished at the same time.
const OPEN_MAX: usize = 64;
/// The checker gives up when there are more configurations than this.
const CONFIGURATIONS_MAX: usize = 300_000;

/// Something that takes effect at one moment between `start_us` and `end_us`.
#[derive(Debug, Clone)]
pub struct Event<E> {
    /// Earliest time of the effect.
    pub start_us: u64,
    /// Latest time of the effect, or `u64::MAX` if there is no limit.
    pub end_us: u64,
    /// False if it possibly never takes effect.
    pub is_certain: bool,
    pub what: E,
}

/// The result of [`check`].
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict<S> {
    /// The model allows at least one order.
    Explained,
    /// No order includes the event with this index. The states were possible before it.
    Impossible(usize, Vec<S>),
    /// There are too many configurations or unfinished calls to decide.
    TooMany,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Configuration<S> {
    /// The unfinished events that have taken effect, as a bit set.
    done: u64,
    state: S,
}

/// A set of configurations. Of two that differ only in optional events, it keeps the one that has used fewer of them,
/// because that one allows all that the other allows.
struct Frontier<S> {
    optional: u64,
    /// The optional events that are done, by the rest of the configuration.
    used: HashMap<Configuration<S>, Vec<u64>>,
    inserted: usize,
}

impl<S: Clone + Eq + Hash> Frontier<S> {
    fn new(optional: u64) -> Self {
        Self {
            optional,
            used: HashMap::new(),
            inserted: 0,
        }
    }

    /// Returns false if the configuration allows nothing new.
    fn insert(&mut self, mut configuration: Configuration<S>) -> bool {
        let used = configuration.done & self.optional;
        configuration.done ^= used;
        let known = self.used.entry(configuration).or_default();
        if known.iter().any(|known| known & !used == 0) {
            return false;
        }
        known.retain(|known| used & !known != 0);
        known.push(used);
        self.inserted += 1;
        true
    }

    fn into_vec(self) -> Vec<Configuration<S>> {
        let join = |(rest, used): (Configuration<S>, Vec<u64>)| {
            used.into_iter().map(move |used| Configuration {
                done: rest.done | used,
                state: rest.state.clone(),
            })
        };
        self.used.into_iter().flat_map(join).collect()
    }
}

/// Looks for an order of `events` that starts in the state `initial`. `step` returns the states that an event
/// can lead to.
///
/// `is_passive` marks events, such as reads, that allow nothing new. They take effect as soon as they leave
/// the state unchanged. This keeps the number of configurations small.
pub fn check<S, E>(
    initial: S,
    events: &[Event<E>],
    step: impl Fn(&S, &E) -> Vec<S>,
    is_passive: impl Fn(&E) -> bool,
) -> Verdict<S>
where
    S: Clone + Eq + Hash,
{
    // Starts come before ends at the same time.
    let mut times: Vec<(u64, bool, usize)> = Vec::new();
    for (index, event) in events.iter().enumerate() {
        times.push((event.start_us, false, index));
        if event.end_us != u64::MAX {
            times.push((event.end_us.max(event.start_us), true, index));
        }
    }
    times.sort_unstable();
    let mut open: [Option<usize>; OPEN_MAX] = [None; OPEN_MAX];
    let mut all = Vec::from([Configuration {
        done: 0,
        state: initial,
    }]);
    for (_, ends, index) in times {
        if !ends {
            let Some(place) = open.iter().position(Option::is_none) else {
                return Verdict::TooMany;
            };
            open[place] = Some(index);
            continue;
        }
        let place = open
            .iter()
            .position(|open| *open == Some(index))
            .expect("it has begun");
        let Some(next) = close(&all, &open, place, events, (&step, &is_passive)) else {
            return Verdict::TooMany;
        };
        if next.is_empty() {
            let states: HashSet<S> = all.into_iter().map(|configuration| configuration.state).collect();
            return Verdict::Impossible(index, states.into_iter().collect());
        }
        open[place] = None;
        all = next;
    }
    Verdict::Explained
}

/// Returns the configurations in which the event at `place` has ended, or `None` if there are too many.
fn close<S, E>(
    all: &[Configuration<S>],
    open: &[Option<usize>; OPEN_MAX],
    place: usize,
    events: &[Event<E>],
    (step, is_passive): (&impl Fn(&S, &E) -> Vec<S>, &impl Fn(&E) -> bool),
) -> Option<Vec<Configuration<S>>>
where
    S: Clone + Eq + Hash,
{
    let bit = 1 << place;
    let open: Vec<(u64, &Event<E>)> = (0..OPEN_MAX)
        .filter_map(|at| Some((1 << at, &events[open[at]?])))
        .collect();
    let settle = |mut configuration: Configuration<S>| {
        for (bit, event) in &open {
            if configuration.done & bit == 0 && event.is_certain && is_passive(&event.what) {
                let states = step(&configuration.state, &event.what);
                if states.len() == 1 && states[0] == configuration.state {
                    configuration.done |= bit;
                }
            }
        }
        configuration
    };
    let is_certain = open
        .iter()
        .any(|(other, event)| *other == bit && event.is_certain);
    let optional = open
        .iter()
        .filter(|(_, event)| !event.is_certain)
        .fold(0, |bits, (other, _)| bits | other);
    let (mut next, mut seen) = (Frontier::new(optional & !bit), Frontier::new(optional & !bit));
    let mut queue = VecDeque::new();
    for configuration in all {
        if !is_certain {
            let mut configuration = configuration.clone();
            configuration.done &= !bit;
            next.insert(configuration);
        }
        queue.push_back(configuration.clone());
    }
    while let Some(configuration) = queue.pop_front() {
        let mut configuration = settle(configuration);
        if configuration.done & bit != 0 {
            configuration.done &= !bit;
            next.insert(configuration);
            continue;
        }
        if next.inserted + seen.inserted > CONFIGURATIONS_MAX {
            return None;
        }
        for (other, event) in &open {
            if configuration.done & other != 0 {
                continue;
            }
            for state in step(&configuration.state, &event.what) {
                // An optional event that changes nothing leads to nothing new.
                if !event.is_certain && state == configuration.state {
                    continue;
                }
                let following = Configuration {
                    done: configuration.done | other,
                    state,
                };
                if seen.insert(following.clone()) {
                    queue.push_back(following);
                }
            }
        }
    }
    Some(next.into_vec())
}
