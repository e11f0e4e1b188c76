//! Builds the lineage graph around a set of windows by breadth-first search, upstream and downstream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use berth_types::model::{Materialization, RevisionId, Window};

use super::edges::{count_readers, dependents_of_window, inputs_of, revisions_reading};
use super::materializations;
use crate::State;

/// Maximum number of starting vertices in a graph. The upstream and the downstream vertices are each limited
/// to the same number, keeping those nearest to the start.
const VERTICES_MAX: usize = 2_500;
const EDGES_MAX: usize = 50_000;
/// Maximum number of downstream windows that are examined. Most of them may never have been built.
const EXAMINED_MAX: usize = 1_000_000;

/// The change in distance per step of a search in each direction.
const DOWNSTREAM: i32 = 1;
const UPSTREAM: i32 = -1;

/// One materialization of a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vertex {
    pub window: Window,
    /// An index into `materializations`, or `None` if no run is recorded.
    pub time: Option<usize>,
}

impl Vertex {
    pub fn latest(state: &State, window: Window) -> Vertex {
        Vertex { window, time: materializations(state, window).len().checked_sub(1) }
    }

    pub fn record(self, state: &State) -> Option<&Materialization> {
        materializations(state, self.window).get(self.time?)
    }

    pub fn is_replaced(self, state: &State) -> bool {
        self != Vertex::latest(state, self.window)
    }

    pub fn revision(self, state: &State) -> u16 {
        self.record(state).map_or(state.dataset(self.window.dataset).revision, |record| record.revision)
    }

    /// Returns the materialization of `input` that a run read.
    fn read_by(state: &State, input: Window, record: &Materialization) -> Vertex {
        Vertex {
            window: input,
            time: materializations(state, input).iter().rposition(|earlier| earlier.ended < record.started),
        }
    }

    /// Returns the vertices that this one was built from, or will be built from.
    fn inputs(self, state: &State) -> Vec<Vertex> {
        let inputs = inputs_of(state, self.window, self.revision(state)).map(|(input, _)| input);
        match self.record(state) {
            Some(record) => inputs.map(|input| Vertex::read_by(state, input, record)).collect(),
            None if self.is_replaced(state) => Vec::new(),
            None => inputs.map(|input| Vertex::latest(state, input)).collect(),
        }
    }

    /// Returns the downstream vertices. For a window's latest materialization, these are all of its current
    /// dependents. For an earlier materialization, they are the runs that read it.
    fn dependents(self, state: &State, revisions: &[RevisionId]) -> Vec<Vertex> {
        let windows = dependents_of_window(state, self.window, revisions).map(|(window, _)| window);
        if !self.is_replaced(state) {
            return windows.map(|window| Vertex::latest(state, window)).collect();
        }

        let readers = |window| {
            let times = materializations(state, window).iter().enumerate();
            let times = times.filter(|(_, record)| Vertex::read_by(state, self.window, record) == self);
            times.map(move |(time, _)| Vertex { window, time: Some(time) })
        };
        windows.flat_map(readers).collect()
    }
}

#[derive(Debug, Default)]
pub struct Graph {
    /// Each vertex with its distance from the starting vertices. Upstream vertices have negative distances.
    pub vertices: BTreeMap<Vertex, i32>,
    /// The edges, each directed from an input to the output built from it.
    pub edges: BTreeSet<(Vertex, Vertex)>,
    pub truncated: bool,
}

impl Graph {
    pub fn around(state: &State, roots: &[Vertex]) -> Graph {
        let kept = &roots[..roots.len().min(VERTICES_MAX)];
        let vertices = kept.iter().map(|vertex| (*vertex, 0)).collect();
        let mut graph = Graph { vertices, edges: BTreeSet::new(), truncated: kept.len() < roots.len() };

        let mut examined = 0;
        graph.walk(kept, DOWNSTREAM, |vertex| {
            let readers: Vec<_> =
                revisions_reading(state, vertex.window.dataset, RevisionId::FIRST).collect();
            examined += count_readers(state, vertex.window, &readers);
            if examined > EXAMINED_MAX {
                return None;
            }

            Some(vertex.dependents(state, &readers))
        });

        graph.walk(kept, UPSTREAM, |vertex| Some(vertex.inputs(state)));
        graph
    }

    /// Adds the vertices that `next` leads to. It returns `None` to end the search early.
    fn walk(&mut self, from: &[Vertex], direction: i32, mut next: impl FnMut(Vertex) -> Option<Vec<Vertex>>) {
        let limit = self.vertices.len() + VERTICES_MAX;
        let mut queue: VecDeque<(Vertex, i32)> = from.iter().map(|vertex| (*vertex, direction)).collect();
        while let Some((vertex, depth)) = queue.pop_front() {
            let Some(neighbors) = next(vertex) else {
                self.truncated = true;
                return;
            };

            for other in neighbors {
                if self.vertices.len() == limit || self.edges.len() == EDGES_MAX {
                    self.truncated = true;
                    return;
                }

                // A vertex is queued only when it is first reached, which is by a shortest path.
                self.vertices.entry(other).or_insert_with(|| {
                    queue.push_back((other, depth + direction));
                    depth
                });
                let edge = if direction == DOWNSTREAM { (vertex, other) } else { (other, vertex) };
                self.edges.insert(edge);
            }
        }
    }
}
