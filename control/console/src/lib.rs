//! The server side of the web console, shared by `weft ui` and a lead's token listener.
//!
//! ```text
//!  /ui/...        Host check --> assets
//!  /auth/session  Host, Origin, X-Weft-Console --> log in, log out
//!  /v1/...        Host, Origin, X-Weft-Console --> cookie --> the control API
//! ```
//!
//! This crate knows nothing of the control API, and authorises nothing. The page's source is in `web/`.
#![forbid(unsafe_code)]

mod assets;
mod cookie;
pub mod local;
mod session;
mod site;

pub use crate::{
    assets::{Assets, HOME, redirect_from_root},
    cookie::Cookie,
    session::{Denied, SESSION_PATH, Session, digest, posted_token, random_secret},
    site::{CONSOLE_HEADER, Site, harden},
};
