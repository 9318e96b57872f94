//! Rules for the dependencies between crates and between modules.

mod dependencies;
mod module_cycles;
