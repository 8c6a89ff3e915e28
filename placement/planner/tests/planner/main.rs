//! The planner through its public interface: single plans, and a simulated cluster that executes them.

mod bounds;
mod changed;
mod damage;
mod decisions;
mod jobs;
mod large_ranges;
mod simulation;
