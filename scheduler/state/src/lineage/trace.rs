//! Follows the edges from some windows, in both directions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use berth_types::model::{Made, Window};

use crate::State;

/// The most vertices that are asked about, and the most in each direction. The nearest are kept.
const VERTICES_MAX: usize = 2_500;
const EDGES_MAX: usize = 50_000;

/// A window as one run has made it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vertex {
    pub window: Window,
    /// A position in [`State::times_made`]. `None` if no run is known.
    pub time: Option<usize>,
}

impl Vertex {
    pub fn latest(state: &State, window: Window) -> Vertex {
        Vertex { window, time: state.times_made(window).len().checked_sub(1) }
    }

    pub fn made(self, state: &State) -> Option<&Made> {
        state.times_made(self.window).get(self.time?)
    }

    pub fn is_replaced(self, state: &State) -> bool {
        self != Vertex::latest(state, self.window)
    }

    pub fn recipe(self, state: &State) -> u16 {
        self.made(state).map_or(state.stage(self.window.stage).recipe, |made| made.recipe)
    }

    /// What a run has read of an input.
    fn read_by(state: &State, input: Window, made: &Made) -> Vertex {
        Vertex {
            window: input,
            time: state.times_made(input).iter().rposition(|earlier| earlier.ended < made.begun),
        }
    }

    /// What it was made from, or will be made from.
    fn inputs(self, state: &State) -> Vec<Vertex> {
        let inputs = state.inputs_of(self.window, self.recipe(state)).map(|(input, _)| input);
        match self.made(state) {
            Some(made) => inputs.map(|input| Vertex::read_by(state, input, made)).collect(),
            None if self.is_replaced(state) => Vec::new(),
            None => inputs.map(|input| Vertex::latest(state, input)).collect(),
        }
    }

    /// For the latest run, all that stands on the window now. For an earlier one, the runs that have read it.
    fn results(self, state: &State) -> Vec<Vertex> {
        let windows = state.built_on(self.window, |_| true).map(|(window, _)| window);
        if !self.is_replaced(state) {
            return windows.map(|window| Vertex::latest(state, window)).collect();
        }
        let readers = |window| {
            let times = state.times_made(window).iter().enumerate();
            let times = times.filter(|(_, made)| Vertex::read_by(state, self.window, made) == self);
            times.map(move |(time, _)| Vertex { window, time: Some(time) })
        };
        windows.flat_map(readers).collect()
    }
}

#[derive(Debug, Default)]
pub struct Graph {
    /// Each with its distance from what was asked about. It is negative for inputs.
    pub vertices: BTreeMap<Vertex, i32>,
    /// From an input to a result.
    pub edges: BTreeSet<(Vertex, Vertex)>,
    pub truncated: bool,
}

impl Graph {
    pub fn around(state: &State, asked: &[Vertex]) -> Graph {
        let kept = &asked[..asked.len().min(VERTICES_MAX)];
        let vertices = kept.iter().map(|vertex| (*vertex, 0)).collect();
        let mut graph = Graph { vertices, edges: BTreeSet::new(), truncated: kept.len() < asked.len() };
        graph.walk(kept, 1, |vertex| vertex.results(state));
        graph.walk(kept, -1, |vertex| vertex.inputs(state));
        graph
    }

    fn walk(&mut self, from: &[Vertex], direction: i32, next: impl Fn(Vertex) -> Vec<Vertex>) {
        let most = self.vertices.len() + VERTICES_MAX;
        let mut left: VecDeque<(Vertex, i32)> = from.iter().map(|vertex| (*vertex, direction)).collect();
        while let Some((vertex, depth)) = left.pop_front() {
            for other in next(vertex) {
                if self.vertices.len() == most || self.edges.len() == EDGES_MAX {
                    self.truncated = true;
                    return;
                }
                self.vertices.entry(other).or_insert_with(|| {
                    left.push_back((other, depth + direction));
                    depth
                });
                self.edges.insert(if direction > 0 { (vertex, other) } else { (other, vertex) });
            }
        }
    }
}
