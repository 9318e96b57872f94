//! Copies directory trees that are in use, in passes that send only changed blocks.
//!
//! ```text
//!  Sender                                Receiver
//!    Hello ------------------------------->
//!    <-- the hashes of its own files, Sync       so a new connection resumes
//!    the differences, Sync --------------->      one pass; the sender remembers each block as sent
//!    <------------------------------- Sync       all is on disk
//! ```
//!
//! A copy is whole only after a [`Pass::Final`], during which nothing may write. It has the numeric owners, modes, modification
//! times, extended attributes, ACLs, links, holes and FIFOs. Sockets are left out; devices and inner mounts are errors.

#![forbid(unsafe_code)]

mod blocks;
mod error;
mod metadata;
mod receiver;
mod scanner;
mod sender;
mod space;
mod survey;
#[cfg(test)]
mod tests;
mod wire;

pub use self::{
    error::CopyError,
    receiver::{Receiver, apply_messages},
    scanner::{Pass, Progress, Root, measure},
    sender::{Sender, copy_locally},
    space::Space,
    survey::{Survey, dig_holes, survey},
    wire::{Channel, Size},
};
