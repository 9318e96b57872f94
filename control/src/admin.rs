//! Commands that administer the mesh.

pub(crate) mod as_lead;
pub(crate) mod authority;
pub(crate) mod backup;
pub(crate) mod clusters;
pub(crate) mod leads;
pub(crate) mod quota;
pub(crate) mod rights;
pub(crate) mod security;
