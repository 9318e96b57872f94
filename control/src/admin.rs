//! Commands that administer the mesh.

pub(crate) mod authority;
pub(crate) mod backup;
pub(crate) mod clusters;
pub(crate) mod leads;
pub(crate) mod namespaces;
pub(crate) mod nodes;
pub(crate) mod privileges;
pub(crate) mod publish;
pub(crate) mod quota;
pub(crate) mod security;
