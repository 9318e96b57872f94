//! Rules for the dependencies between crates and between modules, and for the size of types and stacks.

mod core_types;
mod dependencies;
mod levels;
mod licences;
mod module_cycles;
mod stack_depth;
