//! Rules for the dependencies between crates and between modules, and for the size of types.

mod core_types;
mod dependencies;
mod licences;
mod module_cycles;
