//! Measurements of a world: broadcast delivery, the overlay graph and memory.

mod delivery;
mod graph;
pub mod heap;
mod spread;

pub use delivery::{Delivery, broadcast};
pub use graph::{Graph, Paths};
pub use spread::Spread;
