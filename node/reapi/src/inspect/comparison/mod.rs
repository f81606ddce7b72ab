//! Explains why an element was rebuilt, by comparing two of its artifacts and then, recursively,
//! the artifacts of their changed dependencies.
//!
//! A cause is an element whose own inputs changed. Artifacts record few of those inputs, but the
//! weak key covers all of them. It also covers two things that an element only inherits:
//!
//! - the names of all its dependencies, including those that a dependency has added;
//! - the weak keys of its dependencies, if it is a composition, a filter or a script. These kinds
//!   have no sources, which tells them from the others.

mod changed;
mod rebuilds;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    sync::Arc,
};

use futures::{StreamExt, TryStreamExt, stream};
use weir_core::blocking;

pub(super) use self::changed::ignore_jobs;
pub use self::changed::{Changed, ChangedDependency, Difference, UNRECORDED_CHANGE};
use super::{Artifact, Error, Source};

/// Maximum number of changed dependencies that are followed, and maximum size of what is kept of
/// them. A system of 800 elements takes about 1 MiB.
const MAX_FOLLOWED: usize = 30_000;
const MAX_BYTES: usize = 32 << 20;

/// Maximum number of dependencies that are compared concurrently.
const MAX_CONCURRENT_READS: usize = 16;

#[derive(Debug)]
pub struct Comparison {
    /// The compared element, then its changed dependencies, nearest first.
    pub elements: Vec<Changed>,
    /// `true` if more dependencies changed than were followed.
    pub is_partial: bool,
    /// The position in `elements` and the number of rebuilds of each cause, in display order.
    causes: Vec<(usize, usize)>,
}

/// An element in which a change originated.
pub struct Cause<'a> {
    pub changed: &'a Changed,
    /// The number of compared elements that it would have rebuilt on its own, including itself.
    pub rebuilds: usize,
}

/// The state of the breadth-first search for changed dependencies.
#[derive(Default)]
struct Search {
    elements: Vec<Changed>,
    /// For each element, the positions that its changed dependencies have or will get.
    edges: Vec<Vec<u32>>,
    /// The position of each changed dependency. All its dependents share the key, because a large
    /// system has a hundred times as many edges as elements.
    positions: HashMap<Arc<ChangedDependency>, u32>,
    /// The dependencies that are still to be compared, in the order of their positions.
    next_level: Vec<Changed>,
    bytes: usize,
}

impl Comparison {
    /// Compares two artifacts, each given with its name.
    pub async fn of(
        source: &dyn Source,
        old: (&str, &Artifact),
        new: (&str, &Artifact),
    ) -> Result<Self, Error> {
        let mut root = Changed::between(Vec::new(), &strong_name(old), &strong_name(new));
        root.compare(source, old.1, new.1).await?;
        let mut search = Search::default();
        search.add(root);
        while !search.next_level.is_empty() && !search.is_full() {
            let level = std::mem::take(&mut search.next_level);
            let level = Vec::from_iter(level.into_iter().map(|changed| changed.follow(source)));
            let mut level = stream::iter(level).buffered(MAX_CONCURRENT_READS);
            while !search.is_full()
                && let Some(changed) = level.try_next().await?
            {
                search.add(changed);
            }
        }
        let ranked = blocking::compute(move || search.finish()).await;
        ranked.map_err(|error| Error::Unavailable(error.to_string()))
    }

    /// Returns the causes, beginning with the one that rebuilt the most. Elements that could not be
    /// compared come last.
    pub fn causes(&self) -> impl ExactSizeIterator<Item = Cause<'_>> {
        self.causes.iter().map(|&(position, rebuilds)| Cause {
            changed: &self.elements[position],
            rebuilds,
        })
    }

    /// Returns the causes that have no known changed dependencies, nearest first.
    pub fn first_causes(&self) -> impl Iterator<Item = &Changed> {
        let elements = self.elements.iter();
        elements.filter(|changed| changed.changed_dependencies.is_empty())
    }
}

impl Search {
    /// Adds a compared element, and queues those of its changed dependencies that are new.
    fn add(&mut self, mut changed: Changed) {
        let mut edges = Vec::with_capacity(changed.changed_dependencies.len());
        for dependency in &mut changed.changed_dependencies {
            if let Some((known, position)) = self.positions.get_key_value(&*dependency) {
                edges.push(*position);
                *dependency = Arc::clone(known);
                continue;
            }
            let position = self.positions.len() as u32 + 1;
            self.positions.insert(Arc::clone(dependency), position);
            edges.push(position);
            let path = [&changed.path[..], std::slice::from_ref(&dependency.element)].concat();
            let next = Changed::between(path, &dependency.old, &dependency.new);
            // The names are stored both here and in the shared dependency.
            self.bytes += 2 * next.name_bytes();
            self.next_level.push(next);
        }
        self.bytes += edges.len() * (size_of::<u32>() + size_of::<Arc<()>>());
        self.bytes += changed.difference_bytes();
        self.edges.push(edges);
        self.elements.push(changed);
    }

    fn is_full(&self) -> bool {
        self.elements.len() > MAX_FOLLOWED || self.bytes > MAX_BYTES
    }

    fn finish(mut self) -> Comparison {
        let count = self.elements.len();
        for edges in &mut self.edges {
            edges.retain(|position| (*position as usize) < count);
        }
        let causes = Vec::from_iter((0..count).filter(|position| self.is_cause(*position)));
        let rebuilds = rebuilds::count(&self.edges, &causes);
        let mut causes = Vec::from_iter(causes.into_iter().zip(rebuilds));
        causes.sort_by_key(|&(position, rebuilds)| {
            let changed = &self.elements[position];
            (
                changed.error.is_some(),
                Reverse(rebuilds),
                changed.element(),
            )
        });
        Comparison {
            is_partial: count <= self.positions.len(),
            elements: self.elements,
            causes,
        }
    }

    fn is_cause(&self, position: usize) -> bool {
        let changed = &self.elements[position];
        if changed.changed_dependencies.is_empty() {
            return true;
        }
        let below = self.edges[position].iter();
        let mut below = below.map(|position| &self.elements[*position as usize]);
        if changed.differences.is_empty() {
            return changed.weak_key_differs
                && (changed.has_sources || !below.any(|changed| changed.weak_key_differs));
        }
        let inherited = HashSet::<_>::from_iter(below.flat_map(Changed::added_or_removed));
        let own = changed
            .added_or_removed()
            .filter(|text| inherited.contains(text));
        // An inherited dependency hides whether anything else in the weak key has changed. New files
        // are then the only sign of new sources.
        own.count() < changed.differences.len() || (changed.has_sources && changed.files_differ)
    }
}

/// Replaces the weak key in an artifact's name with its strong key. Only strong keys tell whether
/// two builds had the same inputs.
fn strong_name((name, artifact): (&str, &Artifact)) -> String {
    match name.rsplit_once('/') {
        Some((element, key)) if key == artifact.weak_key => {
            format!("{element}/{}", artifact.strong_key)
        }
        _ => name.to_owned(),
    }
}
